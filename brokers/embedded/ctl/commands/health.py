"""Health checks, and commands that wait for the cluster to start."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from brokers.embedded.ctl.errors import CommandError, ExitCode, failure, invalid_arguments
from brokers.embedded.ctl.invocation import STARTUP_TIMEOUT_S, Invocation, Row, parse_positive_integer
from brokers.embedded.ctl.listeners import read_certificate_expiry, read_listeners
from brokers.embedded.ctl.output import Message
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api, app_requests
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.peer_list import FORMATION_STATUS_FILE
from brokers.embedded.http_api.rabbitmq_terms import DAYS_PER_UNIT, PROTOCOL_ALIASES

CONNECT_TIMEOUT_S: Final = 5.0
PEER_WAIT_GRACE_PERIOD_S: Final = 10.0
"""Machines that start together form a cluster within this time. Scripts that poll ``ping`` then find it ready."""
_ALARM_LABELS: Final = {"memory": "Memory", "disk": "Free disk space"}


def alarms_of(cli: Invocation, nodes: Iterable[Node]) -> list[Row]:
    return [
        {"type": "resource_limit", "resource": resource, "node": cli.names.public(node.name)}
        for node in nodes
        for resource in node.alarms
    ]


def alarm_lines(cli: Invocation, nodes: Iterable[Node]) -> list[str]:
    return [
        f"{_ALARM_LABELS.get(resource, resource)} alarm on node {cli.names.public(node.name)}"
        for node in nodes
        for resource in node.alarms
    ]


def check_passed(cli: Invocation, text: str) -> Message:
    return Message(None if cli.is_silent else text, {"result": "ok"})


def check_failed(cli: Invocation, text: str, **details: object) -> CommandError:
    return CommandError(ExitCode.UNAVAILABLE, "" if cli.is_silent else text, {"result": "error", **details})


def _running_message(cli: Invocation) -> tuple[bool, str]:
    if cli.cluster_status().own_node.is_serving:
        return True, f"RabbitMQ on node {cli.node_name} is fully booted and running"
    return (
        False,
        f"RabbitMQ on node {cli.node_name} is not running or has not fully booted yet (check with is_booting)",
    )


def require_running(cli: Invocation) -> str:
    is_serving, text = _running_message(cli)
    if not is_serving:
        raise failure(ExitCode.UNAVAILABLE, text)
    return text


def report_wait_for_peers(cli: Invocation) -> Message | None:
    """Return the reason why this container's server is stalled before a cluster has formed, or None if it is not.

    Compose files often start the other nodes only after the first one has passed ``ping`` or ``status``. Neither
    command requires a booted node in RabbitMQ.
    """
    path = ClusterConfig.path(cli.home).with_name(FORMATION_STATUS_FILE)
    try:
        reason = path.read_text().strip()
        age_s = time.time() - path.stat().st_mtime
        if (
            cli.remote_host is not None
            or age_s < PEER_WAIT_GRACE_PERIOD_S
            or not reason.startswith("waiting")
        ):
            return None
        app_requests.send(app_requests.local_client(cli.home), app_requests.AppRequest("locate"))
    except OSError, ControlError:
        return None  # The command's own call reports the failure.
    text = f"Node {cli.requested_node} is running, but does not serve clients yet: {reason}"
    return Message(text, {"result": "ok", "message": text})


@commands.add("ping")
def ping(cli: Invocation) -> Message:
    """Check that the node's process responds."""
    if waiting := report_wait_for_peers(cli):
        return waiting
    cli.announce(
        f"Will ping {cli.node_name}. This only checks if the OS process is running and accepts CLI connections. "
        f"Timeout: {cli.timeout_s * 1000} ms."
    )
    cli.call(api.Ping())
    return Message("Ping succeeded")


@commands.add("is_running")
def is_running(cli: Invocation) -> Message:
    """Report whether the node has booted and serves clients."""
    cli.announce(f"Asking node {cli.node_name} for its status ...")
    is_serving, text = _running_message(cli)
    return Message(text, {"result": is_serving, "message": text})


@commands.add("is_booting")
def is_booting(cli: Invocation) -> Message:
    """Report whether the node is still starting."""
    cli.announce(f"Asking node {cli.node_name} for its boot status ...")
    is_starting = cli.cluster_status().own_node.state == "starting"
    state = (
        "booting"
        if is_starting
        else "fully booted (check with is_running), stopped or has not started booting yet"
    )
    text = f"RabbitMQ on node {cli.node_name} is {state}"
    return Message(text, {"result": is_starting, "message": text})


@commands.add("check_running")
def check_running(cli: Invocation) -> Message:
    """Fail unless the node has booted and serves clients."""
    cli.announce(f"Checking if RabbitMQ is running on node {cli.node_name} ...")
    return Message(require_running(cli))


@commands.add("node_health_check")
def node_health_check(cli: Invocation) -> None:
    """Fail unless the node serves clients (deprecated; use check_running)."""
    cli.announce("This command is DEPRECATED. Use check_running and check_local_alarms instead.")
    require_running(cli)


@commands.add("check_virtual_hosts")
def check_virtual_hosts(cli: Invocation) -> Message:
    """Fail unless the node serves its virtual hosts."""
    cli.announce(f"Checking if all vhosts are running on node {cli.node_name} ...")
    # A virtual host has no process of its own: it runs whenever its node does.
    require_running(cli)
    return check_passed(cli, f"Node {cli.node_name} reported all vhosts as running")


@commands.add("check_local_alarms")
def check_local_alarms(cli: Invocation) -> Message:
    """Fail if the node has a resource alarm."""
    cli.announce(f"Asking node {cli.node_name} to report any local resource alarms ...")
    if lines := alarm_lines(cli, [cli.cluster_status().own_node]):
        message = f"Node {cli.node_name} reported local alarms"
        raise check_failed(cli, "\n".join(["Error:", *lines]), local=lines, message=message)
    return check_passed(cli, f"Node {cli.node_name} reported no local alarms")


def _read_alarms(cli: Invocation) -> tuple[str, Row]:
    """Return the alarms of all nodes as text, which is empty if there are none, and as JSON fields."""
    status = cli.cluster_status()
    local = alarm_lines(cli, [status.own_node])
    remote = alarm_lines(cli, (node for node in status.nodes if node.name != cli.node.name))
    if not (local or remote):
        cli.require_majority()
    details = {"local": local, "global": remote, "message": f"Node {cli.node_name} reported alarms"}
    return "\n".join(local + remote), details


@commands.add("check_alarms")
def check_alarms(cli: Invocation) -> Message:
    """Fail if any node has a resource alarm."""
    cli.announce(f"Asking node {cli.node_name} to report any local resource alarms ...")
    text, details = _read_alarms(cli)
    if text:
        raise check_failed(cli, text, **details)
    return check_passed(cli, f"Node {cli.node_name} reported no alarms, local or clusterwide")


@commands.add("alarms")
def alarms(cli: Invocation) -> Message:
    """List the resource alarms of all nodes."""
    cli.announce(f"Asking node {cli.node_name} to report any known resource alarms ...")
    text, details = _read_alarms(cli)
    if text:
        return Message(text, {"result": "ok", **details})
    return Message(
        f"Node {cli.node_name} reported no alarms, local or clusterwide",
        {"result": "ok", "node": cli.node_name, "alarms": []},
    )


@commands.add("listeners")
def list_listeners(cli: Invocation) -> Message:
    """List the ports on which the node listens."""
    cli.announce(f"Asking node {cli.node_name} to report its protocol listeners ...")
    listeners = read_listeners(cli)
    return Message(
        "\n".join(map(str, listeners)),
        {"result": "ok", "node": cli.node_name, "listeners": [listener.as_json() for listener in listeners]},
    )


@commands.add("check_port_connectivity", "[--address <address>]", timeout_s=30)
def check_port_connectivity(cli: Invocation) -> Message:
    """Fail unless all of the node's listeners accept TCP connections."""
    name = cli.node_name
    address = cli.options.get("address")
    method = f"{address} for node IP address" if address else "hostname resolution"
    cli.announce(f"Testing TCP connections to all active listeners on node {name} using {method} ...")
    listeners = read_listeners(cli)
    if not any(listener.protocol == "amqp" for listener in listeners):
        # Scripts use this check to wait until clients can connect.
        message = f"Node {name} is not accepting AMQP connections"
        raise failure(ExitCode.UNAVAILABLE, message, {"result": "error", "node": name, "message": message})
    failures = {}
    for listener in listeners:
        try:
            socket.create_connection((address or listener.host, listener.port), CONNECT_TIMEOUT_S).close()
        except OSError as error:
            failures[listener] = f"{listener} ({error})"
    if failures:
        raise failure(
            ExitCode.UNAVAILABLE,
            "\n".join(
                [
                    f"Connection to ports of the following listeners on node {name} failed: ",
                    *failures.values(),
                ]
            ),
            {"result": "error", "node": name, "failures": [listener.as_json() for listener in failures]},
        )
    ports = ", ".join(map(str, sorted({listener.port for listener in listeners})))
    method = f"{address} for target IP address" if address else "node hostname resolution"
    return Message(
        f"Successfully connected to ports {ports} on node {name} (using {method})",
        {"result": "ok", "node": name, "listeners": [listener.as_json() for listener in listeners]},
    )


@commands.add("check_port_listener", "<port>")
def check_port_listener(cli: Invocation) -> Message:
    """Fail unless the node listens on a port."""
    name = cli.node_name
    port = parse_positive_integer(cli.arguments[0])
    cli.announce(f"Asking node {name} if there's an active listener on port {port} ...")
    ports = sorted({listener.port for listener in read_listeners(cli)})
    if port not in ports:
        raise CommandError(
            ExitCode.UNAVAILABLE,
            f"No listener for port {port} is active on node {name}. "
            f"Found listeners that use the following ports: {', '.join(map(str, ports))}",
            {"result": "error", "missing": port, "ports": ports},
        )
    return Message(
        f"A listener for port {port} is running on node {name}.", {"result": "ok", "node": name, "port": port}
    )


@commands.add("check_protocol_listener", "<protocol>")
def check_protocol_listener(cli: Invocation) -> Message:
    """Fail unless the node has a listener for a protocol."""
    name = cli.node_name
    requested = cli.arguments[0]
    cli.announce(f"Asking node {name} if there's an active listener for protocol {requested} ...")
    protocol = PROTOCOL_ALIASES.get(requested.lower(), requested.lower())
    protocols = sorted({listener.protocol for listener in read_listeners(cli)})
    if protocol not in protocols:
        raise failure(
            ExitCode.UNAVAILABLE,
            f"No listener for protocol {protocol} is active on node {name}. "
            f"Found listeners for the following protocols: {', '.join(protocols)}",
            {"result": "error", "missing": protocol, "protocols": protocols},
        )
    return Message(
        f"A listener for protocol {protocol} is running on node {name}.",
        {"result": "ok", "node": name, "protocol": protocol},
    )


@commands.add("check_certificate_expiration", "[--unit <unit>] [--within <period>]")
def check_certificate_expiration(cli: Invocation) -> Message:
    """Fail if the certificate of a listener expires within a period, by default 4 weeks."""
    unit = cli.options.get("unit", "weeks").lower()
    within = cli.integer_option("within", 4)
    if unit not in DAYS_PER_UNIT:
        raise invalid_arguments(
            f"unit '{unit}' is not supported. Please use one of: {', '.join(DAYS_PER_UNIT)}"
        )
    cli.announce(f"Checking certificate expiration for all certificates on node {cli.node_name} ...")
    deadline = int(time.time()) + within * DAYS_PER_UNIT[unit] * 86_400
    expiring = [
        f"The certificate of protocol {protocol} expires on {time.strftime('%F %T', time.gmtime(expires_at))} UTC"
        for protocol, expires_at in read_certificate_expiry(cli).items()
        if expires_at <= deadline
    ]
    if expiring:
        raise check_failed(cli, "\n".join(expiring), expired=expiring)
    return check_passed(cli, f"No certificates are expiring within {within} {unit}.")


def _startup_timeout(cli: Invocation) -> CommandError:
    return CommandError(
        ExitCode.TEMPORARY_FAILURE,
        f"Error: timed out while waiting for the node to start. Timeout value used: {cli.timeout_s * 1000}",
    )


def _accepts_changes(cli: Invocation) -> bool:
    # Scripts create users right after waiting, which needs a metadata leader.
    status = cli.cluster_status()
    return status.own_node.is_serving and status.metadata.state == "running"


@commands.add("await_startup", timeout_s=STARTUP_TIMEOUT_S)
def await_startup(cli: Invocation) -> None:
    """Wait until the node serves clients and the cluster has a quorum."""
    cli.wait_until(lambda: _accepts_changes(cli), _startup_timeout(cli))


@commands.add("await_online_nodes", "<count>", timeout_s=STARTUP_TIMEOUT_S)
def await_online_nodes(cli: Invocation) -> None:
    """Wait until a number of nodes is running."""
    name = cli.node_name
    count = parse_positive_integer(cli.arguments[0])
    cli.announce(
        f"Will wait for at least {count} nodes to join the cluster of {name}. Timeout: {cli.timeout_s} seconds."
    )
    cli.wait_until(
        lambda: sum(node.running for node in cli.cluster_status().nodes) >= count,
        failure(
            ExitCode.SOFTWARE, f"Error: timed out while waiting. Not enough nodes joined {name}'s cluster."
        ),
    )


@commands.add("wait", "[<pidfile>] [--pid <pid>]", timeout_s=10)
def wait(cli: Invocation) -> None:
    """Wait like await_startup, but fail as soon as the given process has exited."""
    if bool(cli.arguments) == ("pid" in cli.options):
        raise invalid_arguments("specify either a pid file or --pid")

    def has_started() -> bool:
        pid = _read_pid(Path(cli.arguments[0])) if cli.arguments else cli.integer_option("pid", 0)
        if pid is not None and not os.path.exists(f"/proc/{pid}"):
            raise failure(ExitCode.UNAVAILABLE, f"process_not_running: there is no process {pid}")
        return _accepts_changes(cli)

    cli.wait_until(has_started, _startup_timeout(cli))
    cli.announce(f"Applications 'rabbit_and_plugins' are running on node '{cli.node_name}'")


def _read_pid(path: Path) -> int | None:
    """Return the process ID in a file, or None if there is none yet. The broker itself does not write the file."""
    try:
        text = path.read_text(encoding="ascii").strip()
        return int(text) if text else None
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise failure(ExitCode.SOFTWARE, f"Cannot read a process ID from {path}: {error}") from error
