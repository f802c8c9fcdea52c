"""Finds the ports on which a node and its HTTP server listen."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation, Row
from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.control import api

if TYPE_CHECKING:
    from brokers.embedded.http_api.server.settings import Settings

_PURPOSES: Final = {
    "amqp": "AMQP 0-9-1",
    "amqp/ssl": "AMQP 0-9-1 over TLS",
    **{name: name.upper() for name in ("mqtt", "stomp")},
    **{f"{name}/ssl": f"{name.upper()} over TLS" for name in ("mqtt", "stomp")},
    **{f"http/web-{name}": f"{name.upper()} over WebSockets" for name in ("mqtt", "stomp")},
    **{f"https/web-{name}": f"{name.upper()} over WebSockets and TLS" for name in ("mqtt", "stomp")},
    "clustering": "inter-node and CLI tool communication",
    "http": "HTTP API",
    "https": "HTTP API over TLS (HTTPS)",
    "http/prometheus": "Prometheus exporter API over HTTP",
}
_PROBE_TIMEOUT_S: Final = 1.0


class Listener(NamedTuple):
    """A port of ``node`` that is bound to ``interface``, and is reachable from this machine at ``host``."""

    node: str
    protocol: str
    interface: str
    port: int
    host: str

    def describe(self) -> str:
        purpose = _PURPOSES.get(self.protocol, self.protocol)
        return f"{self.interface}, port: {self.port}, protocol: {self.protocol}, purpose: {purpose}"

    def __str__(self) -> str:
        return f"Interface: {self.describe()}"

    def as_json(self) -> Row:
        fields = {
            "node": self.node,
            "protocol": self.protocol,
            "interface": self.interface,
            "port": self.port,
        }
        return {**fields, "purpose": _PURPOSES.get(self.protocol, self.protocol)}


def read_listeners(cli: Invocation) -> list[Listener]:
    """Return the open ports of the target node. Raise ``NodeDownError`` if it does not respond.

    The HTTP ports belong to another process, and are known only for the nodes of this machine.
    """
    node = cli.node
    rows = cli.call(api.GetOverview()).local.listeners
    sockets = [(row.protocol, row.ip_address, row.port) for row in rows]
    is_local = node in cli.config.local_nodes
    if is_local:
        try:
            sockets += _find_http_sockets(cli.config, node)
        except ConfigError as error:
            # The running broker is not affected by a mistake that was made after it started.
            print(f"Warning: the HTTP ports are omitted, because {error}", file=sys.stderr)
    listeners: dict[int, Listener] = {}
    for protocol, text, port in sockets:
        address = ip_address(text)
        # A port can have several sockets. As in RabbitMQ it is listed once, preferably with a public address.
        if port in listeners and address.is_loopback:
            continue
        is_specific = not (address.is_unspecified or address.is_loopback)
        host = text if is_specific else LOOPBACK if is_local else node.host
        interface = f"[{address}]" if address.version == 6 else text
        listeners[port] = Listener(cli.node_name, protocol, interface, port, host)
    return list(listeners.values())


def read_certificate_expiry(cli: Invocation) -> dict[str, float]:
    """Return when the certificate of each TLS listener expires, in Unix seconds by protocol.

    The HTTPS certificate is read from its file, and only for the nodes of this machine.
    """
    from brokers.embedded.engine.node.listeners.tls import (
        TlsCertificates,  # Imported on demand, because it is slow.
    )
    from brokers.embedded.http_api.server.settings import Service

    rows = cli.call(api.GetOverview()).local.listeners
    expiry = {row.protocol: row.certificate_expires_at for row in rows}
    if cli.node in cli.config.local_nodes:
        try:
            settings = _read_http_settings(cli.config)
            if settings.tls is not None and settings.port(cli.config, cli.node, Service.HTTPS) is not None:
                expiry[Service.HTTPS.protocol] = TlsCertificates(settings.tls).valid_until
        except ConfigError as error:
            raise failure(ExitCode.UNAVAILABLE, f"Cannot check the HTTPS certificate: {error}") from error
    return {protocol: expires_at for protocol, expires_at in expiry.items() if expires_at is not None}


def _read_http_settings(config: ClusterConfig) -> Settings:
    # Imported on demand, so that the health checks that need no ports start faster.
    from brokers.embedded.engine import rabbitmq_conf
    from brokers.embedded.http_api.server.settings import Settings

    environment = dict(os.environ)
    if errors := rabbitmq_conf.apply(config.home, environment).errors:
        raise ConfigError(errors[0])
    return Settings.parse(environment, config.host)


def _find_http_sockets(config: ClusterConfig, node: NodeConfig) -> Iterator[tuple[str, str, int]]:
    """Yield the protocol, address and port of each configured HTTP socket that is open. Raises ``ConfigError``."""
    for listener in _read_http_settings(config).listeners(config):
        if listener.node == node.name and _accepts_connections(listener.host, listener.port):
            yield listener.service.protocol, listener.host, listener.port


def _accepts_connections(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), _PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True
