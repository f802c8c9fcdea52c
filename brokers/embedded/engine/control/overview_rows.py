"""Control API rows for the listeners and the client traffic of nodes. See ``rows``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Listener:
    """An open port. ``protocol`` is RabbitMQ's name, such as ``amqp/ssl``, ``clustering`` or ``https``."""

    protocol: str
    ip_address: str
    port: int
    tls: bool = False
    certificate_file: str | None = None
    certificate_expires_at: float | None = None
    """The expiry time of the TLS certificate in Unix seconds."""


@dataclass(frozen=True, slots=True)
class NodeDetails:
    """The properties of a node that rarely change, and are therefore not part of its periodic reports."""

    node: str
    listeners: Sequence[Listener]
    connections_limit: int
    processors: int
    data_dir: str
    auth_mechanisms: Sequence[str]
    """The SASL mechanisms that AMQP clients may use."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """The client counters of one node since it started. Each counter is ``[total, rate per second]``."""

    node: str
    churn: Mapping[str, tuple[int, float]]
    """The opened and closed connections and channels, and the declared, created and deleted queues."""
    vhosts: Mapping[str, Mapping[str, tuple[int, float]]]
    """The message and byte counters of each virtual host that has had clients, named as in ``Node.totals``."""
    clients: Mapping[str, Mapping[str, int]]
    """The current numbers of ``connections``, ``channels`` and ``consumers`` in each virtual host."""


@dataclass(frozen=True, slots=True)
class RaftMember:
    """The log of one node's member of a Raft group. ``vhost`` and ``queue`` are empty for the metadata group."""

    vhost: str
    queue: str
    term: int
    last_index: int
    commit_index: int
    last_applied: int
    snapshot_index: int
    commit_latency_s: float | None
    """None unless the member leads, and has committed a proposal since its election."""
