"""The nodes of a cluster as programs, and when a cluster counts as serving."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

from brokers.engine.config import ClusterConfig, ConfigError
from brokers.engine.control.client import ControlClient
from brokers.engine.control.protocol import ControlError
from brokers.supervisor.child import Program, python
from brokers.supervisor.diagnosis import diagnose
from brokers.supervisor.supervisor import StartFailed, Supervisor, last_lines

QUORUM_TIMEOUT: Final = 60.0
"""Seconds a cluster has to elect a leader of its metadata; a long log takes some to be read."""
STRAGGLERS: Final = 5.0
"""Seconds the other nodes have after that, before the start is reported without them."""
STARTING_DEATHS: Final = 3
"""Deaths of one node before the cluster serves that make the start a failure."""
NODE_GRACE: Final = 15.0

_PAUSE: Final = 0.1
_CONSOLE_SECRETS: Final = (
    *("MQ_ADMIN_PASSWORD", "MQ_SECRET_KEY", "MQ_OLD_SECRET_KEYS", "MQ_BACKUP_KEY", "MQ_OIDC_SECRET"),
    *("DATABASE_URL", "REDIS_URL", "MQ_CELERY_BROKER", "MQ_SMTP_URL", "MQ_HEARTBEAT_URL"),
    *("AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"),
)


def node_program(config: ClusterConfig, name: str) -> Program:
    """The program that is the node called ``name``; it gets none of the console's secrets."""
    return Program(
        name=name,
        argv=python("-m", "brokers.engine.node", "--home", str(config.home), "--name", name),
        env=dict.fromkeys(_CONSOLE_SECRETS),
        grace=NODE_GRACE,
    )


def log_dir(home: Path) -> Path:
    """Where the logs of everything that runs from ``home`` lie."""
    return home / "logs"


def has_quorum(snapshot: dict[str, Any]) -> bool:
    """Whether the topology's group has a leader and a majority of the nodes runs."""
    nodes = snapshot["nodes"]
    running = sum(_serves(node) for node in nodes)
    return snapshot["metadata"]["leader"] is not None and 2 * running > len(nodes)


def is_complete(snapshot: dict[str, Any]) -> bool:
    """Whether there is a quorum and no node is missing."""
    return has_quorum(snapshot) and all(_serves(node) for node in snapshot["nodes"])


def _serves(node: dict[str, Any]) -> bool:
    return node["state"] in ("running", "draining")


async def start_nodes(supervisor: Supervisor, config: ClusterConfig) -> None:
    """Start all nodes and wait until a quorum serves (and a little longer for the others).

    Raises StartFailed with last lines of logs when nodes die, or no quorum serves in QUORUM_TIMEOUT seconds. For
    nodes on other machines it waits as long as it takes: who starts these is not known here.
    """
    children = [await supervisor.start(node_program(config, node.name)) for node in config.here]
    loop = asyncio.get_running_loop()
    elsewhere, here = len(config.here) < len(config.nodes), {node.name for node in config.here}
    deadline = loop.time() + (3 * STRAGGLERS if elsewhere else QUORUM_TIMEOUT)
    patience = None
    answer = "no node answered"
    control = ControlClient.from_config(config)
    while patience is None or loop.time() < patience:
        reasons: list[str] = []
        is_overdue = loop.time() > deadline
        try:
            snapshot = await asyncio.to_thread(control.call, "snapshot", timeout=2.0)
        except ControlError as error:
            answer = error.text
        else:
            if is_complete(snapshot):
                return
            served_here = any(_serves(node) and node["name"] in here for node in snapshot["nodes"])
            if patience is None and has_quorum(snapshot) and served_here:
                patience = loop.time() + STRAGGLERS
            states = ", ".join(f"{node['name']} {node['state']}" for node in snapshot["nodes"])
            answer = f"{states}; the leader of the topology is {snapshot['metadata']['leader'] or 'unknown'}"
            if patience is None and is_overdue:
                reasons = await asyncio.to_thread(diagnose, control, snapshot)
        if patience is None:
            for child in children:
                if child.deaths >= STARTING_DEATHS:
                    raise StartFailed(f"{child.program.name} does not stay up:{last_lines(child)}")
            advice = "".join(f"\n{reason}" for reason in reasons)
            if is_overdue and elsewhere:
                supervisor.say(
                    f"waiting for the cluster's other machines: {answer}{last_lines(children[0], 2)}{advice}"
                )
                deadline += QUORUM_TIMEOUT
            elif is_overdue:
                shown = "".join(f"\n  {child.program.name}:{last_lines(child, 5)}" for child in children)
                raise StartFailed(f"no quorum within {QUORUM_TIMEOUT:g} s ({answer}).{shown}{advice}")
        await asyncio.sleep(_PAUSE)
    away = {node["name"] for node in snapshot["nodes"] if not _serves(node)}
    missing = [child for child in children if child.program.name in away]
    shown = "".join(f"\n  {child.program.name}:{last_lines(child, 1)}" for child in missing)
    supervisor.say(f"a quorum serves, but not all nodes: {answer}{shown}")


_LOOK: Final = 0.5


async def follow_members(supervisor: Supervisor, config: ClusterConfig) -> None:
    """Do so until a signal asks to stop; ``config`` is what the nodes were started from."""
    running = {node.name for node in config.here}
    while not supervisor.stop_asked.is_set():
        try:
            async with asyncio.timeout(_LOOK):
                await supervisor.stop_asked.wait()
            return
        except TimeoutError:
            running = await _follow(supervisor, config, running)


async def _follow(supervisor: Supervisor, config: ClusterConfig, running: set[str]) -> set[str]:
    """One look; the names of the nodes that are kept running after it."""
    try:
        wanted = ClusterConfig.load(config.home)
    except ConfigError as error:
        # Whoever damaged it may be mending it; the nodes that run need it no more.
        supervisor.say(str(error))
        return running
    names = {node.name for node in wanted.here}
    for name in sorted(running - names):
        supervisor.say(f"{name} was taken out of the cluster and is stopped; its data stays")
        await supervisor.stop(name)
        running = running - {name}
    for node in wanted.here:
        if node.name in running:
            continue
        try:
            await supervisor.start(node_program(wanted, node.name))
        except StartFailed as failure:
            supervisor.say(str(failure))
            continue
        supervisor.say(f"{node.name} was added to the cluster and is started")
        running = running | {node.name}
    return running
