"""Parses ``MQ_PEERS`` and ``MQ_CLUSTER_SIZE``: where to look for the machines of the cluster."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.hosts import MAX_PORT, canonical_host, host_and_port, is_ip_address
from brokers.system.environment import MAX_NODES, Environment

FORMATION_STATUS_FILE: Final = "formation-status"
"""In the cluster directory of a machine that has not joined yet: the reason why it waits."""

_ENTRY: Final = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<host>[^:]+))(?::(?P<port>[0-9]{1,5}))?")


class Peer(NamedTuple):
    """An entry of ``MQ_PEERS``. Without a ``port``, the peer has the same cluster port as this machine."""

    host: str
    port: int | None = None

    def __str__(self) -> str:
        return self.host if self.port is None else host_and_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class PeerList:
    """The entries of ``MQ_PEERS`` in their given order, and the expected number of machines."""

    peers: tuple[Peer, ...]
    size: int
    is_partial: bool = False
    """True if the list may omit machines, including this one. The lists of the peers then complete it."""

    @property
    def is_discovery_name(self) -> bool:
        """True if the only entry is a DNS name that resolves to the addresses of all machines."""
        return len(self.peers) < self.size


def configured_peers(environment: Mapping[str, str] = os.environ) -> PeerList | None:
    """Return the peer list, or None if ``MQ_PEERS`` is unset. Raise ``ConfigError`` if it is invalid."""
    env = Environment(environment)
    peers = tuple(map(parse_peer, env.MQ_PEERS))
    size = env.MQ_CLUSTER_SIZE
    if not peers:
        if size:
            raise ConfigError("MQ_CLUSTER_SIZE requires MQ_PEERS; set it to the DNS name of the machines")
        return None
    if repeated := [peer for peer in peers if peers.count(peer) > 1]:
        raise ConfigError(f"MQ_PEERS lists {repeated[0]} more than once; list each machine once")
    if len(peers) > MAX_NODES:
        raise ConfigError(f"MQ_PEERS lists {len(peers)} machines, but a cluster has at most {MAX_NODES}")
    size = size or len(peers)
    if size != len(peers) and (len(peers) > 1 or is_ip_address(peers[0].host)):
        raise ConfigError(
            f"MQ_CLUSTER_SIZE is {size}, but MQ_PEERS lists {len(peers)}; list every machine, or one DNS "
            "name that resolves to all of them"
        )
    return PeerList(peers, size, env.MQ_MERGE_PEER_LISTS)


def parse_peer(entry: str) -> Peer:
    """Parse ``host[:port]``. Raise ``ConfigError`` if it is invalid."""
    host, port = entry, None
    if match := _ENTRY.fullmatch(entry):  # An IPv6 address without brackets does not match.
        host, port = match["ipv6"] or match["host"], int(match["port"]) if match["port"] else None
    canonical = canonical_host(host)
    if canonical is None or (port is not None and not 1 <= port <= MAX_PORT):
        raise ConfigError(
            "MQ_PEERS must list DNS names or IP addresses, each with an optional cluster port, such as "
            f"mq1,10.0.0.2:25672,[fd00::3]:25672, not {entry!r}"
        )
    return Peer(canonical, port)
