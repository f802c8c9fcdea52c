"""Sends ``stop_app``, ``reset``, ``join_cluster`` and ``start_app`` to a container's supervisor.

The supervisor serves them, because it outlives the node. Like Erlang's port mapper, whose port it uses, it also
reports the node's cluster port to a client that knows only the host.

See docs/design/deployment.md#cluster-formation.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, ClassVar, Final, Literal

import msgspec

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.protocol import APP_METHOD, unavailable, validate
from brokers.embedded.engine.hosts import MAX_PORT
from brokers.system.environment import env

DEFAULT_PORT: Final = 4369
STOP_TIMEOUT_S: Final = 30.0
"""The time for stopping the processes, which a request may take in addition to its own timeout."""

Action = Literal["locate", "stop_app", "reset", "join_cluster", "start_app"]


class AppRequest(msgspec.Struct, frozen=True):
    SINCE_FORMAT: ClassVar[int] = 17
    action: Action
    target: str = ""
    """The host of the node whose cluster to join."""
    timeout_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0


class AppResponse(msgspec.Struct, frozen=True):
    SINCE_FORMAT: ClassVar[int] = 17
    cluster_port: int
    notes: list[str]
    """The outcomes that the user must know about, such as where data was moved."""


class LocalAccess(msgspec.Struct, frozen=True):
    """The address and the secret of the running supervisor, for tools that can read the data directory."""

    SINCE_FORMAT: ClassVar[int] = 17
    host: str
    port: int
    secret: bytes
    has_tls: bool

    @staticmethod
    def path(home: Path) -> Path:
        return home / "app-control" / "access.json"


def configured_port() -> int:
    """Return the port on which the supervisors of all machines listen. Raises ``ConfigError``."""
    text = env.values.get("ERL_EPMD_PORT") or str(DEFAULT_PORT)
    if not (text.isdecimal() and 1 <= int(text) <= MAX_PORT):
        raise ConfigError(f"ERL_EPMD_PORT must be a port number, not {text!r}")
    return int(text)


def local_client(home: Path) -> ControlClient:
    """Return a client for the supervisor of ``home``. Raise ``ControlError`` if none has started yet."""
    try:
        access = msgspec.json.decode(LocalAccess.path(home).read_bytes(), type=LocalAccess)
    except (OSError, msgspec.DecodeError) as error:
        raise unavailable(f"no server is running for {home}: {error}") from error
    tls = machine_keys.unverified_client() if access.has_tls else None
    return ControlClient([Endpoint("the server", access.host, access.port)], access.secret, tls)


def remote_client(host: str, key: bytes) -> ControlClient:
    """Return a client for the supervisor at ``host``, which authenticates with the join ``key``."""
    return ControlClient.for_applicant(Endpoint("the server", host, configured_port()), key)


def send(client: ControlClient, request: AppRequest) -> AppResponse:
    """Run ``request`` on a supervisor. Raises ``ControlError``."""
    params = msgspec.to_builtins(request)
    timeout_s = request.timeout_s + STOP_TIMEOUT_S
    return validate(client.call(APP_METHOD, params, timeout=timeout_s), AppResponse)


def locate_node(host: str, key: bytes) -> Endpoint:
    """Return the cluster port of the first node at ``host``. Raises ``ControlError``."""
    return Endpoint(host, host, send(remote_client(host, key), AppRequest("locate")).cluster_port)
