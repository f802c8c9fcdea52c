"""``python -m brokers.embedded.supervisor.daemon``: the daemon that keeps a cluster's nodes running.

``mqconsole cluster start`` starts it and passes the MQ_HOME lock as an open file descriptor. It needs no
Django settings or database. It exits with 0 after a clean stop, or logs the reason and exits with 1 if no
quorum forms.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from brokers.embedded.engine import machine_keys, resolver
from brokers.embedded.engine.config import (
    DEFAULT_AMQP_PORT,
    LOOPBACK,
    ClusterConfig,
    ConfigError,
    NodeConfig,
    cluster_bind_addresses,
    normalize_host,
)
from brokers.embedded.engine.control.client import CallTimeoutError, Endpoint
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.supervisor import http_api
from brokers.embedded.supervisor.admission import check_node_ports, request_admission
from brokers.embedded.supervisor.archiver import supervise_archiver
from brokers.embedded.supervisor.formation import run_machine
from brokers.embedded.supervisor.home import HomeLock, Layout, check_ports, terminate_orphaned_nodes
from brokers.embedded.supervisor.nodes import broker_ports, maintain_nodes, start_broker
from brokers.embedded.supervisor.supervisor import StartFailed, StopRequested, Supervisor

_INVITATION: Final = re.compile(r"\[?(?P<host>[\w.:-]+)\]?:(?P<port>\d+)/(?P<name>\w+)\.(?P<secret>[\w-]+)")


def join(home: Path, invitation: str, host: str | None = None, amqp_port: int | None = None) -> ClusterConfig:
    """Add this machine to an existing cluster by ``invitation``, as one new node that listens on ``host``.

    ``host`` defaults to the local address that routes to the inviting machine. The caller must hold the lock
    on ``home``, which must not contain a cluster yet. Raises ConfigError or HomeError.
    """
    match = _INVITATION.fullmatch(invitation.strip())
    if match is None:
        raise ConfigError(
            f"{invitation!r} is not a valid invitation; create one on a cluster machine with: mqconsole "
            "cluster invite"
        )
    if ClusterConfig.path(home).exists():
        raise ConfigError(f"{home} already belongs to a cluster; choose another MQ_HOME")
    inviter = Endpoint("the cluster", match["host"], int(match["port"]))
    local_address = normalize_host(host) if host else _local_address_for(inviter)
    if local_address == LOOPBACK:
        raise ConfigError("the invitation was created on this machine; use MQ_NODES to add nodes here")
    certificate = machine_keys.certificate(home / "cluster")
    new_node = NodeConfig.from_amqp_port(
        amqp_port or DEFAULT_AMQP_PORT, 1, "the new node", local_address, certificate
    )
    check_node_ports(home, new_node)
    try:
        with ExitStack() as listening:
            # The cluster tests that it can reach the cluster port.
            for address in cluster_bind_addresses(local_address):
                listening.enter_context(_listen(address, new_node.peer))
            response = request_admission(inviter, new_node, match["secret"].encode(), match["name"])
    except ControlError as error:
        hint = (
            f"; check that it is running and that its port {inviter.port} is open"
            if isinstance(error, CallTimeoutError)
            else ""
        )
        raise ConfigError(f"this machine could not join: {error.text}{hint}") from error
    except OSError as error:
        raise ConfigError(f"cannot use port {new_node.peer} on {local_address}: {error}") from error
    return ClusterConfig.join(home, response)


def _listen(host: str, port: int) -> socket.socket:
    return socket.create_server((host, port), family=_family(host))


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _local_address_for(inviter: Endpoint) -> str:
    try:
        addresses = resolver.resolve_blocking(inviter.host)
    except resolver.ResolutionError as error:
        raise ConfigError(f"this machine could not join: {error}") from error
    for address in addresses:
        try:
            with socket.socket(_family(address), socket.SOCK_DGRAM) as probe:
                probe.connect((address, inviter.port))  # sends nothing; it only selects a route
                return str(probe.getsockname()[0])
        except OSError as error:
            reason = error.strerror
    raise ConfigError(f"no route to {inviter.host}: {reason}")


def run_nodes(
    home: Path,
    nodes: int | None,
    amqp_port: int | None,
    host: str | None,
    invitation: str | None,
    report: Callable[[str], None],
) -> None:
    """Run this machine's nodes in the foreground until a signal arrives.

    With ``invitation``, join an existing cluster first. Raises ConfigError, HomeError or StartFailed.
    """
    lock = HomeLock.acquire(home, "cluster run")
    try:
        if invitation is not None:
            config = join(home, invitation, host, amqp_port)
            report(f"joined the cluster; starting {', '.join(node.name for node in config.local_nodes)}")
            nodes = None
            host = config.host
        asyncio.run(run_machine(Layout(home, nodes, amqp_port, host), _print, _check_and_serve))
    finally:
        lock.release()


def _print(text: str) -> None:
    print(text, flush=True)


async def _check_and_serve(supervisor: Supervisor, config: ClusterConfig) -> None:
    await terminate_orphaned_nodes(config)
    check_ports(broker_ports(config))
    if await _serve(supervisor, config):
        raise StartFailed("the nodes failed to start")


async def supervise_nodes(config: ClusterConfig) -> int:
    """Run the nodes until a signal arrives, then stop them. Return the exit code."""
    supervisor = Supervisor(log_dir(config.home), _print)
    supervisor.handle_signals()
    try:
        return await _serve(supervisor, config)
    finally:
        supervisor.close()


async def _serve(supervisor: Supervisor, config: ClusterConfig) -> int:
    code = 0
    try:
        build = await supervisor.until_stopped(start_broker(supervisor, config))
        if (url := http_api.url(config)) is not None:
            supervisor.report(f"the management API is at {url}")
        supervisor.report(f"the engine is {build}")
        supervisor.report("the cluster is ready")
        async with supervise_archiver(supervisor, config.home):
            await maintain_nodes(supervisor, config)
    except StopRequested:
        supervisor.report("stopped before the cluster was ready")
    except StartFailed as failure:
        supervisor.report(str(failure))
        code = 1
    finally:
        await supervisor.stop()
    return code


def main() -> int:
    """Run the daemon: take over the MQ_HOME lock from the parent process, and supervise the nodes."""
    parser = argparse.ArgumentParser(prog="keeper", description="Keeps a cluster's nodes running.")
    parser.add_argument("--home", type=Path, required=True)
    parser.add_argument("--lock", type=int, required=True, help="file descriptor of the held MQ_HOME lock")
    options = parser.parse_args()
    os.environ.pop("MQ_LOG_CONSOLE", None)  # The standard output is keeper.log, which is not rotated.
    os.set_inheritable(options.lock, False)
    HomeLock(options.lock).claim("cluster")
    return asyncio.run(supervise_nodes(ClusterConfig.load(options.home)))


if __name__ == "__main__":
    sys.exit(main())
