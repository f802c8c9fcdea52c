"""The addresses at which clients reach the nodes: ``MQ_AMQP_LISTEN`` and ``MQ_AMQP_HOST``.

By default, AMQP is served on loopback and, in a cluster of several machines, on the address in ``MQ_HOST``, or on
all addresses if that is a name. ``MQ_AMQP_LISTEN`` is a comma-separated list of addresses to serve in addition to
loopback: ``0.0.0.0,::`` for all, ``10.0.0.5`` for one, or ``amqps://10.0.0.5`` for TLS only. ``MQ_AMQP_PLAIN=no``
makes every address TLS only.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_address

from brokers.embedded.engine.config import LOOPBACK, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.hosts import default_bind_addresses, is_ip_address, with_loopback
from brokers.embedded.engine.node.listeners import tls
from brokers.system.environment import Environment

_TLS_SCHEME = "amqps://"
_PROBE_ADDRESSES = {4: "192.0.2.1", 6: "2001:db8::1"}
"""Documentation addresses (RFC 5737, RFC 3849), which are reached through the default route."""


@dataclass(frozen=True, slots=True)
class ListenAddresses:
    """The addresses to listen on, and the host that is advertised to remote clients."""

    plain: tuple[str, ...] = (LOOPBACK,)
    tls: tuple[str, ...] = (LOOPBACK,)
    host: str = LOOPBACK
    requires_tls: bool = False
    """True if the plain port, which is then on loopback only, is reserved for the console."""

    @property
    def is_tls_only(self) -> bool:
        """True if remote clients can connect only over TLS."""
        return self.requires_tls or (self.tls != (LOOPBACK,) and self.plain == (LOOPBACK,))

    def address(self, port: int, tls_port: int | None) -> str:
        """Return the advertised address of a node that listens on these ports."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{_TLS_SCHEME}{host}:{tls_port}" if self.is_tls_only else f"{host}:{port}"


def parse_listen_addresses(environment: Mapping[str, str], host: str = LOOPBACK) -> ListenAddresses:
    """Parse the settings of the machine ``host``. Raise ``ConfigError``."""
    env = Environment(environment)
    requires_tls = not env.MQ_AMQP_PLAIN
    if requires_tls and not env.MQ_TLS_CERT:
        raise ConfigError(
            "MQ_AMQP_PLAIN=no (listeners.tcp = none) leaves no port for clients; configure a TLS listener"
        )
    entries = env.MQ_AMQP_LISTEN or [(ip_address(text), False) for text in default_bind_addresses(host)]
    plain = [address for address, is_tls_only in entries if not (is_tls_only or requires_tls)]
    tls_only = [address for address, is_tls_only in entries if is_tls_only or requires_tls]
    if tls_only and not env.MQ_TLS_CERT:
        raise ConfigError(
            f"MQ_AMQP_LISTEN has amqps://{tls_only[0]}, which requires MQ_TLS_CERT and MQ_TLS_KEY"
        )
    advertised_host = env.MQ_AMQP_HOST or _advertised_host(plain + tls_only, host)
    return ListenAddresses(
        with_loopback(plain),
        with_loopback(env.MQ_AMQPS_LISTEN or plain + tls_only),
        advertised_host,
        requires_tls,
    )


@cache
def from_environment(host: str) -> ListenAddresses:
    """Return this process's listen addresses. Cached, because every node report includes the address."""
    return parse_listen_addresses(os.environ, host)


def client_address(config: ClusterConfig, node: NodeConfig) -> str:
    """Return the address at which clients reach ``node``."""
    if node.host != config.host:
        # The listen settings of another machine are not known here.
        return ListenAddresses(host=node.host).address(node.amqp, None)
    tls_settings = tls.from_environment(config, node)
    return from_environment(node.host).address(node.amqp, None if tls_settings is None else tls_settings.port)


def _advertised_host(addresses: list[IPv4Address | IPv6Address], host: str) -> str:
    """Return the first address that is not loopback.

    For a wildcard, use ``host`` if it is a name, or else the address of the default route.
    """
    for address in addresses:
        if address.is_unspecified and not is_ip_address(host):
            return host
        if address.is_unspecified:
            family = socket.AF_INET if address.version == 4 else socket.AF_INET6
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                try:
                    # Connecting a UDP socket sends nothing and only selects the route.
                    probe.connect((_PROBE_ADDRESSES[address.version], 9))
                except OSError:
                    continue
                return str(probe.getsockname()[0])
        if not address.is_loopback:
            return str(address)
    return LOOPBACK
