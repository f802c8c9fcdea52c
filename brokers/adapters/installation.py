"""The plugins, listeners and limits of a cluster, which decide whether a client can use it."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from django.conf import settings

from brokers.embedded import engine
from brokers.embedded.engine.config import ConfigError, check_home_format
from brokers.embedded.engine.core.amqp.constants import (
    RABBITMQ_MAX_MESSAGE_BYTES as RABBITMQ_MAX_MESSAGE_BYTES,
)
from brokers.embedded.engine.core.metadata.handlers.topology import MAX_QUEUES as MAX_QUEUES
from brokers.embedded.engine.hosts import is_ip_address
from brokers.embedded.engine.plugins import BUILT_IN_PLUGINS, PROTOCOL_PLUGINS
from brokers.embedded.supervisor.engine_builds import node_build as node_build
from brokers.system.environment import env

SUPPORTED_PLUGINS: Final = frozenset((*BUILT_IN_PLUGINS, *PROTOCOL_PLUGINS))
DEFAULT_MAX_CONNECTIONS: Final = 25_000
"""The default limit of one embedded node."""


@dataclass(frozen=True, slots=True)
class Installation:
    """A cluster's enabled plugins, by RabbitMQ's names. Only the embedded cluster reports the other fields."""

    plugins: frozenset[str]
    has_tls: bool = False
    accepts_remote_clients: bool = True
    max_connections_per_node: int = DEFAULT_MAX_CONNECTIONS


def configured_installation() -> Installation:
    """Return the installation that the embedded cluster will have if it starts with this process's settings."""
    hosts = [str(address) for address, _is_tls_only in env.MQ_AMQP_LISTEN] or [env.MQ_HOST or "localhost"]
    return Installation(
        frozenset((*BUILT_IN_PLUGINS, *(f"rabbitmq_{protocol}" for protocol in env.MQ_PROTOCOLS))),
        has_tls=bool(env.MQ_TLS_CERT),
        accepts_remote_clients=not all(map(is_loopback, hosts)),
        max_connections_per_node=env.MQ_MAX_CONNECTIONS or DEFAULT_MAX_CONNECTIONS,
    )


def is_process_outdated() -> bool:
    """Return whether a newer release has raised the cluster's format since this process started."""
    try:
        check_home_format(settings.MQ_HOME)
    except ConfigError:
        return True
    return False


def is_release_replaced() -> bool:
    """Return whether another release has been installed over the code that this process has loaded."""
    return f'RELEASE = "{engine.RELEASE}"' not in Path(engine.__file__).read_text(encoding="utf-8")


def is_loopback(host: str) -> bool:
    return ip_address(host).is_loopback if is_ip_address(host) else host == "localhost"
