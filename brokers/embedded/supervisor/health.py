"""``mqconsole cluster health``: liveness and readiness probes for container runtimes and service managers."""

from __future__ import annotations

from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import CallTimeoutError, ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.control.waits import SITE_HELD
from brokers.embedded.engine.peer_list import FORMATION_STATUS_FILE
from brokers.embedded.supervisor.home import HomeLock, LockHolder
from brokers.system.environment import env

RESPONSE_TIMEOUT_S: Final = 4.0
CONSOLE_COMMAND: Final = "console run"
_WILDCARD_TARGETS: Final = {"0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104  not bound


class Unhealthy(Exception):
    """A probe failed. The message gives the reason."""


def check_live(home: Path) -> str:
    """Return a status line, or raise ``Unhealthy`` if the supervisor is gone or one of its servers hangs.

    A server whose port is closed is live: it is starting, or the supervisor restarts it. The result never depends
    on other machines, because restarting a node that waits for its peers would prevent a full restart.
    """
    holder = _require_supervisor(home)
    try:
        if holder.command == CONSOLE_COMMAND:
            _request_console_status()
        else:
            config = ClusterConfig.load(home)
            for node in config.local_nodes:
                ControlClient.from_config(config).send(api.Ping(), node=node.name, timeout=RESPONSE_TIMEOUT_S)
    except CallTimeoutError as error:
        raise Unhealthy(error.text) from error
    except TimeoutError as error:
        raise Unhealthy(f"the console did not respond within {RESPONSE_TIMEOUT_S:g} s") from error
    except ConfigError, ControlError, HTTPException, OSError:
        return f"mqconsole {holder.command} is starting"
    return f"mqconsole {holder.command} is running"


def check_ready(home: Path, *, is_serving_enough: bool = False) -> str:
    """Return a status line, or raise ``Unhealthy`` unless this machine's nodes serve clients and vote.

    Data loss or a wait for the standby on any node also fails the check. Orchestrators pass ``is_serving_enough``,
    because a failed probe takes a node's working queues out of service, too.

    For a console without nodes, check its web server instead. It stays ready while the cluster is down, when
    operators need it most.
    """
    if _require_supervisor(home).command == CONSOLE_COMMAND:
        return _check_console_ready()
    try:
        config = ClusterConfig.load(home)
        control = ControlClient.from_config(config)
        for node in config.local_nodes:
            status = control.send(api.GetSnapshot(queues=False), node=node.name, timeout=RESPONSE_TIMEOUT_S)
            own_row = status.find_node(node.name)
            if own_row is None:
                raise Unhealthy(f"{node.name} is not a member of the cluster")
            if not is_serving_enough and (losses := describe_data_loss(status)):
                raise Unhealthy("\n".join(losses))
            _require_serving(own_row)
            if not is_serving_enough and any(row.awaits_standby for row in status.nodes):
                raise Unhealthy(SITE_HELD)
    except ConfigError as error:
        raise Unhealthy(_read_formation_status(home) or str(error)) from error
    except ControlError as error:
        raise Unhealthy(error.text) from error
    return f"serving clients: {', '.join(node.name for node in config.local_nodes)}"


def describe_data_loss(snapshot: api.ClusterStatus) -> list[str]:
    """Return a line of text for each replica that has a damaged log record of which no intact copy exists."""
    return [
        f"data loss on {node.name}: {description}"
        for node in snapshot.nodes
        for description in node.data_loss.values()
    ]


def _require_supervisor(home: Path) -> LockHolder:
    try:
        holder = HomeLock.holder(home)
    except OSError as error:
        raise Unhealthy(f"cannot read {home}: {error.strerror}; run this as the broker's user") from error
    if holder is None:
        raise Unhealthy(f"mqconsole is not running in {home}")
    return holder


def _read_formation_status(home: Path) -> str:
    try:
        return ClusterConfig.path(home).with_name(FORMATION_STATUS_FILE).read_text().strip()
    except FileNotFoundError:
        return ""


def _require_serving(node: Node) -> None:
    if node.announced_shutdown or not node.running:
        raise Unhealthy(f"{node.name} is {node.status}")
    if node.isolated:
        raise Unhealthy(f"{node.name} cannot reach a majority of the cluster")
    if node.catching_up:
        # An orchestrator stops the next machine as soon as this one is ready.
        raise Unhealthy(f"{node.name} is catching up: some of its replicas do not vote yet")


def _check_console_ready() -> str:
    try:
        status = _request_console_status()
    except (HTTPException, OSError) as error:
        raise Unhealthy(f"the console does not respond: {error}") from error
    # MQ_ALLOWED_HOSTS may exclude the probe's host name, so a client error also shows a working server.
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        raise Unhealthy(f"the console responded with status {status}")
    return "the console is serving"


def _request_console_status() -> int:
    host, port = env.MQ_HTTP_HOST, env.MQ_HTTP_PORT
    with closing(HTTPConnection(_WILDCARD_TARGETS.get(host, host), port, RESPONSE_TIMEOUT_S)) as connection:
        connection.request("GET", "/healthz", headers={"Host": "localhost"})
        return connection.getresponse().status
