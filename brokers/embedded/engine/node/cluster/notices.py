"""The JSON messages between nodes that have no reply. For calls, see ``rpc``."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from typing import Annotated, ClassVar, Literal

import msgspec

from brokers.embedded.engine.cluster_format import FIRST_FORMAT
from brokers.embedded.engine.config import NodeConfig
from brokers.embedded.engine.control.protocol import dump_status, to_builtins
from brokers.embedded.engine.control.rows import Node, WireQueue
from brokers.embedded.engine.core.formats import Since, check_format
from brokers.embedded.engine.core.histograms import Measure
from brokers.embedded.engine.node.cluster.peers import JSON, Peers

Resource = Literal["memory", "disk", "max-bytes"]


class SharesReport(msgspec.Struct):
    """The resource usage that a node reports to its peers, so that all nodes restrict the same publishers."""

    queues: dict[int, Resource] = {}
    """The replicas that are over their share, by Raft group ID."""
    stored: dict[str, int] = {}
    """The bytes in the queues that the node leads, for each virtual host that has the limit ``max-bytes``."""
    disk_vhosts: dict[str, bool] = {}
    """The virtual hosts that may store nothing more. True if that includes copies of internal messages."""
    max_delivery_bytes: dict[str, int] = {}
    """The virtual hosts whose consumers on this node cannot take a message of every size now.

    Each has its value of ``VhostUsage.max_delivery_bytes``.
    """


class StatisticsReport(msgspec.Struct):
    """A node's row, its client counts, whether a console watches it, and rows of queues that it leads."""

    node: Node
    clients: dict[str, dict[str, int]]
    is_watched: bool
    queues: list[WireQueue] = []


class Notice(msgspec.Struct, omit_defaults=True):
    """A one-way message between nodes. Exactly one field is set, and each kind of notice has its own field."""

    SINCE_FORMAT: ClassVar[int] = FIRST_FORMAT

    members: tuple[NodeConfig, ...] = ()
    """All nodes that the sender knows."""
    is_removed: bool = False
    """True if the receiver was removed from the cluster."""
    statistics: StatisticsReport | None = None
    measurements: list[tuple[int, Measure, Collection[tuple[int, Sequence[float]]]]] = []
    """Latencies for the leaders of queues, by Raft group ID."""
    shares: SharesReport | None = None
    transfer: tuple[int, float] | None = None
    """The Raft group whose leadership the receiver has taken over, and its downtime in milliseconds."""
    preferences: Annotated[dict[int, list[int]], Since(17)] = {}
    """The preferred nodes of the busy queues that the sender leads, by Raft group ID. See ``Balancer``."""
    held: Annotated[int, Since(17)] = 0
    """The Raft group whose leader must not follow its traffic for a while."""
    pinned: Annotated[list[tuple[int, int]], Since(18)] = []
    """The Raft group and the node of each leader that an operator has chosen."""


def send_notice(peers: Peers, nodes: Iterable[int], notice: Notice) -> None:
    """Queue ``notice`` for ``nodes``. Raise ``FormatTooOld`` if the cluster's format does not allow it."""
    check_format(notice, peers.format)
    if notice.statistics is not None:
        data = dump_status(notice)
    else:
        # msgspec's encoder rejects the surrogates in names that are not UTF-8.
        data = json.dumps(to_builtins(notice), separators=(",", ":")).encode()
    for node in nodes:
        peers.send(node, JSON, [data], JSON)
