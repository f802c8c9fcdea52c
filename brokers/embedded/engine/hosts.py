"""The three kinds of address of a machine in a cluster.

The *host* (``MQ_HOST``, ``NodeConfig.host``) is the DNS name or IP address by which other machines reach it. The
*bind addresses* are the IP addresses on which it listens. The *local address* is the IP address by which its own
processes reach its nodes. Only the host is shared with other machines, and only other machines resolve it.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

LOOPBACK: Final = "127.0.0.1"
MAX_PORT: Final = 65_535
UNKNOWN_SUFFIX: Final = ".invalid"
"""The suffix of the placeholder name for an unknown host. Such names never resolve (RFC 6761)."""

_MAX_NAME_LENGTH: Final = 253
# Container names may contain underscores. The last label is not a number, because the resolver
# reads "10.1" and "0x7f" as IP addresses.
_LABEL: Final = r"(?!-)[a-z0-9_-]{1,63}(?<!-)"
_NAME: Final = re.compile(rf"(?:{_LABEL}\.)*(?!(?:\d+|0x[0-9a-f]*)\.?$){_LABEL}\.?")


def is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def canonical_host(text: str) -> str | None:
    """Return the canonical form of an IP address or DNS name, or None if ``text`` is neither."""
    if is_ip_address(text):
        return str(ip_address(text))
    name = text.lower()
    if name.removesuffix(".") == "localhost":
        return LOOPBACK
    return name if len(name) <= _MAX_NAME_LENGTH and _NAME.fullmatch(name) else None


def host_and_port(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def default_bind_addresses(host: str) -> tuple[str, ...]:
    """Return the addresses on which the machine ``host`` listens unless a setting lists others.

    A name stands for all addresses, because it may not resolve yet when the machine starts.
    """
    return (host,) if is_ip_address(host) else wildcard_addresses()


@cache
def wildcard_addresses() -> tuple[str, ...]:
    """Return the wildcard addresses, without that of IPv6 if the machine has none."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::", 0))
    except OSError:
        return ("0.0.0.0",)  # noqa: S104  The kernel has no IPv6.
    return ("0.0.0.0", "::")  # noqa: S104


def with_loopback(addresses: Iterable[IPv4Address | IPv6Address]) -> tuple[str, ...]:
    """Add loopback, so that local processes such as the console can always reach the nodes.

    Specific addresses are dropped if the wildcard of their family is present, because both cannot be bound.
    """
    requested = [ip_address(LOOPBACK), *addresses]
    wildcard_versions = {address.version for address in requested if address.is_unspecified}
    served = (
        address for address in requested if address.is_unspecified or address.version not in wildcard_versions
    )
    return tuple(dict.fromkeys(map(str, served)))


def is_same_host(first: str, second: str) -> bool:
    """Return whether two hosts are equal, or one is the other's name without a domain."""
    shorter, longer = sorted((f"{first.lower()}.", f"{second.lower()}."), key=len)
    return longer.startswith(shorter)


def is_own_host(host: str) -> bool:
    """Return whether ``host`` resolves to an IPv4 address of this machine. This blocks during the lookup."""
    try:
        with socket.socket() as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True
