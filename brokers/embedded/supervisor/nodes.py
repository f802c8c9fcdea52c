"""Run a cluster's nodes as supervised processes, and wait for the cluster to be ready."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from brokers.embedded.engine import ENGINE_VARIABLE
from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient, client_tls, endpoints_of
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.supervisor import http_api
from brokers.embedded.supervisor.child import (
    WITHOUT_CONSOLE_SECRETS,
    Process,
    ProcessSpec,
    execute,
    python_command,
)
from brokers.embedded.supervisor.diagnosis import diagnose
from brokers.embedded.supervisor.engine_builder import build_in_background
from brokers.embedded.supervisor.engine_builds import EngineBuilds
from brokers.embedded.supervisor.home import Port, cluster_ports
from brokers.embedded.supervisor.node_exits import ExitRecorder
from brokers.embedded.supervisor.remote_guest import warn_about_remote_guest
from brokers.embedded.supervisor.startup_log import format_startup_lines
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor, last_lines
from brokers.system.environment import env

QUORUM_TIMEOUT_S: Final = 60.0
"""Time limit for electing a metadata leader. Reading a long log takes a while."""
STRAGGLER_TIMEOUT_S: Final = 5.0
"""The time to wait for the other nodes after a quorum has formed, before reporting success."""
MAX_STARTUP_CRASHES: Final = 3
"""Startup fails if one node crashes this many times before the cluster is ready."""
NODE_GRACE_PERIOD_S: Final = 15.0

_STARTUP_POLL_INTERVAL_S: Final = 0.1


def node_process_spec(config: ClusterConfig, name: str) -> ProcessSpec:
    """Return the process spec for node ``name``, with the console's secrets removed."""
    return ProcessSpec(
        name=name,
        argv=python_command(
            "-m", "brokers.embedded.engine.node_main", "--home", str(config.home), "--name", name
        ),
        env=WITHOUT_CONSOLE_SECRETS,
        grace_period_s=NODE_GRACE_PERIOD_S,
        spawn=_execute_current_build,
        observer=ExitRecorder(config.home, name),
    )


def _execute_current_build(spec: ProcessSpec) -> Process:
    # Each restart selects the build again, because the checkout may have been edited, or compiled.
    if (build := EngineBuilds().select()) is not None:
        spec = replace(spec, env={**spec.env, ENGINE_VARIABLE: str(build)})
    return execute(spec)


def has_quorum(snapshot: api.Snapshot) -> bool:
    """Return whether the metadata group has a leader and a majority of the nodes is running."""
    return snapshot.metadata.leader is not None and snapshot.has_running_majority


def are_all_nodes_ready(snapshot: api.Snapshot) -> bool:
    """Return whether there is a quorum and every node is serving."""
    return has_quorum(snapshot) and all(node.running for node in snapshot.nodes)


def broker_ports(config: ClusterConfig) -> list[Port]:
    """Return the ports that ``start_broker`` needs. Raises ConfigError."""
    return [*cluster_ports(config), *http_api.required_ports(config)]


async def start_broker(supervisor: Supervisor, config: ClusterConfig, console: Port | None = None) -> str:
    """Start this machine's nodes and their management API, and wait until both serve.

    Returns the build that the nodes report, such as "compiled". Raises StartFailed.
    """
    api = await http_api.start(supervisor, config, console)
    snapshot = await start_nodes(supervisor, config)
    await http_api.wait_until_listening(api, config)
    await warn_about_remote_guest(supervisor, config)
    if env.MQ_CONTAINER:
        for line in format_startup_lines(config):
            supervisor.report(line)
    local_names = {node.name for node in config.local_nodes}
    builds = {node.build for node in snapshot.nodes if node.build and node.name in local_names}
    return " and ".join(sorted(builds)) or "unknown"


async def start_nodes(supervisor: Supervisor, config: ClusterConfig) -> api.Snapshot:
    """Start this machine's nodes, wait for a quorum and briefly for the other nodes, and return their state.

    Raises StartFailed, with log excerpts, if a node keeps crashing or no quorum forms within
    ``QUORUM_TIMEOUT_S``. If the cluster spans several machines, this waits indefinitely, because the other
    machines are started independently.
    """
    children = [await supervisor.start(node_process_spec(config, node.name)) for node in config.local_nodes]
    loop = asyncio.get_running_loop()
    has_remote_nodes = len(config.local_nodes) < len(config.nodes)
    local_names = {node.name for node in config.local_nodes}
    deadline = loop.time() + (3 * STRAGGLER_TIMEOUT_S if has_remote_nodes else QUORUM_TIMEOUT_S)
    straggler_deadline = None
    status = "no node responded"
    control = ControlClient.from_config(config)
    # Other machines cannot tell whether it is this process that serves, or another copy of its volume.
    local_endpoints = [endpoint for endpoint in endpoints_of(config) if endpoint.name in local_names]
    local_control = ControlClient(local_endpoints, config.secret(), client_tls(config))
    while straggler_deadline is None or loop.time() < straggler_deadline:
        reasons: list[str] = []
        is_overdue = loop.time() > deadline
        try:
            snapshot = await asyncio.to_thread(local_control.send, api.GetSnapshot(), timeout=2.0)
        except ControlError as error:
            status = error.text
        else:
            if are_all_nodes_ready(snapshot):
                return snapshot
            is_serving_locally = any(node.running and node.name in local_names for node in snapshot.nodes)
            if straggler_deadline is None and has_quorum(snapshot) and is_serving_locally:
                straggler_deadline = loop.time() + STRAGGLER_TIMEOUT_S
            states = ", ".join(f"{node.name} {node.state}" for node in snapshot.nodes)
            status = f"{states}; the metadata leader is {snapshot.metadata.leader or 'unknown'}"
            if straggler_deadline is None and is_overdue:
                reasons = await asyncio.to_thread(diagnose, control, snapshot)
        if straggler_deadline is None:
            for child in children:
                if child.crash_count >= MAX_STARTUP_CRASHES:
                    raise StartFailed(f"{child.spec.name} keeps crashing:{last_lines(child)}")
            advice = "".join(f"\n{reason}" for reason in reasons)
            if is_overdue and has_remote_nodes:
                supervisor.report(
                    f"waiting for the cluster's other machines: {status}{last_lines(children[0], 2)}{advice}"
                )
                deadline += QUORUM_TIMEOUT_S
            elif is_overdue:
                log_excerpts = "".join(f"\n  {child.spec.name}:{last_lines(child, 5)}" for child in children)
                raise StartFailed(
                    f"no quorum within {QUORUM_TIMEOUT_S:g} s ({status}).{log_excerpts}{advice}"
                )
        await asyncio.sleep(_STARTUP_POLL_INTERVAL_S)
    unready_names = {node.name for node in snapshot.nodes if not node.running}
    missing = [child for child in children if child.spec.name in unready_names]
    log_excerpts = "".join(f"\n  {child.spec.name}:{last_lines(child, 1)}" for child in missing)
    supervisor.report(f"the cluster has a quorum, but not all nodes are ready: {status}{log_excerpts}")
    return snapshot


_MEMBERSHIP_POLL_INTERVAL_S: Final = 0.5


async def maintain_nodes(supervisor: Supervisor, config: ClusterConfig) -> None:
    """Follow the membership until a stop signal arrives, and meanwhile compile a checkout's engine."""
    compilation = supervisor.watch("compiling the engine", build_in_background(supervisor))
    try:
        await follow_membership(supervisor, config)
    finally:
        compilation.cancel()
        await asyncio.wait([compilation])


async def follow_membership(supervisor: Supervisor, config: ClusterConfig) -> None:
    """Start and stop local nodes as the membership changes, until a stop signal arrives.

    ``config`` is the configuration that the running nodes were started from.
    """
    running = {node.name for node in config.local_nodes}
    while not supervisor.stop_requested.is_set():
        phase_s = asyncio.get_running_loop().time() % _MEMBERSHIP_POLL_INTERVAL_S  # The children's wakeup.
        try:
            async with asyncio.timeout(_MEMBERSHIP_POLL_INTERVAL_S - phase_s):
                await supervisor.stop_requested.wait()
            return
        except TimeoutError:
            running = await _reconcile(supervisor, config, running)


async def _reconcile(supervisor: Supervisor, config: ClusterConfig, running: set[str]) -> set[str]:
    """Start and stop nodes to match the configuration file. Return the running nodes' names."""
    try:
        current_config = ClusterConfig.load(config.home)
    except ConfigError as error:
        # The file may be under repair, and running nodes do not need it.
        supervisor.report(str(error))
        return running
    names = {node.name for node in current_config.local_nodes}
    for name in sorted(running - names):
        supervisor.report(f"stopping {name}, which was removed from the cluster; its data is kept")
        await supervisor.stop(name)
        running = running - {name}
    for node in current_config.local_nodes:
        if node.name in running:
            continue
        try:
            await supervisor.start(node_process_spec(current_config, node.name))
        except StartFailed as failure:
            supervisor.report(str(failure))
            continue
        supervisor.report(f"started {node.name}, which was added to the cluster")
        running = running | {node.name}
    return running
