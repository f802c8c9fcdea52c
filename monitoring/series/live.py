"""A cluster's figures now, from what it says of its nodes and queues. Pure: no clock, no database.

The collector keeps what this makes; whoever must know without the collector makes it from a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from typing import Final

from brokers.adapters.base import Node, Queue
from brokers.adapters.fault_domains import FaultDomains, voting_nodes, wanted_replicas
from monitoring.series.subject import Subject, subject_of_queue

Values = dict[str, float]

CLUSTER: Final = Subject("cluster", "")
SUMMED: Final = (
    "ready", "unacked", "depth", "publish_rate", "confirm_rate", "deliver_rate", "ack_rate", "redeliver_rate",
    "dead_letter_rate", "expire_rate", "drop_rate", "consumers", "replicas_missing",
)  # fmt: skip
"""Of a queue's figures, those whose sum is the cluster's."""
LARGEST: Final = ("oldest_age", "replica_lag", "replica_lag_bytes", "replica_lag_seconds")
"""Those whose largest is the cluster's."""
LONGEST: Final = 86_400.0
"""Seconds that a message waits at most, as told: where nobody takes any, it waits for ever."""
_TOLD_OR_NOT: Final = ("confirm_rate", "dead_letter_rate", "expire_rate", "drop_rate")
"""Rates that some kinds of clusters don't tell."""
APPLICATION_METRIC: Final = "publish_rate"
"""A metric that every queue has, except the console's own."""


def values(
    nodes: Sequence[Node], queues: Collection[Queue], lost: str | None = None
) -> dict[Subject, Values]:
    """All subjects' figures. A figure that is not known is absent, and so is all but ``answers`` when ``lost``."""
    if lost is not None:
        return {CLUSTER: {"answers": 0.0}}
    found = {Subject("node", node.name): node_values(node) for node in nodes}
    size, drained = len(nodes), drained_of(nodes)
    of_queues = {
        Subject("queue", subject_of_queue(queue.vhost, queue.name)): queue_values(queue, size, drained)
        for queue in queues
    }
    at_risk = float(sum(map(FaultDomains(nodes).at_risk, map(voting_nodes, queues))))
    return {
        CLUSTER: {**cluster_values(nodes, of_queues.values()), "queues_at_risk": at_risk},
        **found,
        **of_queues,
    }


def drained_of(nodes: Iterable[Node]) -> frozenset[str]:
    """Nodes in maintenance. RabbitMQ stops the copies on them: that is told once, of the node."""
    return frozenset(node.name for node in nodes if node.state == "draining")


def queue_values(queue: Queue, nodes: int, drained: Container[str] = ()) -> Values:
    """One queue's figures, in a cluster of so many ``nodes``."""
    health = {"led": float(queue.led), "quorum": float(queue.state != "no-quorum")}
    if queue.replicated:
        health |= _replica_values(queue, nodes, drained)
    if queue.is_internal:
        return health  # Its traffic must not count toward the cluster's totals.
    found = {
        "publish_rate": queue.publish_rate,
        "deliver_rate": queue.deliver_rate,
        "ack_rate": queue.ack_rate,
        "redeliver_rate": queue.redeliver_rate,
        "consumers": float(queue.consumers),
        **health,
    }
    if queue.type == "stream" and not queue.consumers:
        # It is kept to be read at any time: that nobody does just now is not to be alerted of.
        del found["consumers"]
    found["redeliver_share"] = repeated(found)
    counts = {"ready": queue.ready, "unacked": queue.unacked, "depth": queue.messages}
    found |= {name: float(count) for name, count in counts.items() if count is not None}
    found |= {name: rate for name in _TOLD_OR_NOT if (rate := getattr(queue, name)) is not None}
    if queue.oldest_age is not None:
        found["oldest_age"] = queue.oldest_age
    if queue.consumer_utilisation is not None:
        found["utilisation"] = queue.consumer_utilisation
    if (full := limit_share(queue)) is not None:
        found["limit_share"] = full
    if (seconds := wait(queue)) is not None:
        found["wait"] = seconds
    return found


def wait(queue: Queue) -> float | None:
    """Seconds for which a message that comes now waits, at the pace at which others leave the queue.

    None for a stream, where they wait for nobody, and where that is not told.
    """
    if queue.ready is None:
        return None
    # Consumers that acknowledge nothing are told by deliveries alone.
    taken = max(queue.ack_rate, queue.deliver_rate - queue.redeliver_rate) + (queue.expire_rate or 0.0)
    if not queue.ready:
        return 0.0
    return min(LONGEST, queue.ready / taken) if taken > 0 else LONGEST


def limit_share(queue: Queue) -> float | None:
    """How full a queue is of its limit, the nearer one where there are two; None where there is none."""
    limits = (
        (queue.ready, queue.max_length, "x-max-length"),
        (queue.bytes, queue.max_bytes, "x-max-length-bytes"),
    )
    shares = []
    for have, in_force, name in limits:
        # Where the cluster does not say what is in force, there are the arguments.
        most = queue.arguments.get(name) if in_force is None else in_force
        if have is not None and isinstance(most, int) and most > 0:
            shares.append(have / most)
    return max(shares, default=None)


def _replica_values(queue: Queue, nodes: int, drained: Container[str]) -> Values:
    followers = [replica for replica in queue.replicas if replica.role != "leader"]
    there = sum(replica.present or replica.node in drained for replica in queue.replicas)
    missing = max(0, max(len(queue.replicas), wanted_replicas(queue, nodes)) - there)
    found = {"replicas_missing": float(missing)}
    if queue.worst_lag is None and any(replica.role != "down" for replica in followers):
        return found  # this kind of cluster does not tell how far copies are behind
    found |= {
        "replica_lag": float(max((replica.lag or 0 for replica in followers), default=0)),
        "replica_lag_bytes": float(max((replica.lag_bytes or 0 for replica in followers), default=0)),
    }
    behind = [replica.lag_seconds for replica in followers if replica.lag_seconds is not None]
    if behind:
        found["replica_lag_seconds"] = max(behind)
    return found


def node_values(node: Node) -> Values:
    """One node's figures. Not the rate of elections, which takes two looks (``monitoring.collector``)."""
    found = {} if node.joining else {"up": float(node.running)}
    if not node.running:
        return found
    plain = {
        "leaders": node.leaders,
        "replicas": node.replicas,
        "connections": node.connections,
        "memory": node.memory,
        "disk_used": node.disk_used,
        "disk_free": node.disk_free,
        "fsync_ms": node.fsync_ms,
        "loop_delay_ms": node.loop_delay_ms,
        "cpu": node.cpu,
        "broken_links": len(node.relayed),
        "certificate_days": node.certificate_days,
        "clock_skew": None if node.clock_skew is None else abs(node.clock_skew),
    }
    found |= {name: float(value) for name, value in plain.items() if value is not None}
    found["alarm"] = float(bool(node.alarms))
    if node.memory is not None and node.memory_limit:
        found["memory_share"] = node.memory / node.memory_limit
    if node.files is not None and node.files_limit:
        found["files_share"] = node.files / node.files_limit
    if node.disk_free is not None and node.disk_limit is not None:
        # 0 at the limit, at which publishing stops; one half when twice the limit is free.
        found["disk_left_share"] = max(0.0, 1 - node.disk_limit / node.disk_free) if node.disk_free else 0.0
    return found


def cluster_values(nodes: Sequence[Node], queues: Iterable[Mapping[str, float]]) -> Values:
    """The whole cluster's figures, from its nodes and its queues' figures."""
    all_of = list(queues)
    found = {
        **nodes_values(nodes),
        "queues": float(sum(APPLICATION_METRIC in one for one in all_of)),
        "queues_stuck": float(sum(1 for one in all_of if not one["led"])),
    }
    found |= summed(lambda name: [one[name] for one in all_of if name in one])
    found["redeliver_share"] = repeated(found)
    return found


def summed(known: Callable[[str], Sequence[float]]) -> Values:
    """The cluster's figures that are its queues' sum or largest. ``known`` gives a figure of all that have it.

    What the queues would tell, if this kind of cluster did, is absent rather than 0.
    """
    some, found = bool(known("depth")), {}
    for name in SUMMED:
        values = known(name)
        if values or not some or name not in _TOLD_OR_NOT:
            found[name] = float(sum(values))
    copies = bool(known("replicas_missing"))
    for name in LARGEST:
        values = known(name)
        if values or not copies or name == "oldest_age":
            found[name] = max(values, default=0.0)
    return found


def repeated(values: Mapping[str, float]) -> float:
    """The share of deliveries that repeat others and come to nothing again.

    What is acknowledged when it is delivered once more is progress: so it is after a change of leader.
    """
    delivered = values["deliver_rate"]
    in_vain = min(values["redeliver_rate"], delivered - values["ack_rate"])
    return min(1.0, max(0.0, in_vain / delivered)) if delivered else 0.0


def nodes_values(nodes: Sequence[Node]) -> Values:
    """What the cluster's figures say of its nodes."""
    running = [node for node in nodes if node.running]
    return {
        "answers": 1.0,
        "nodes": float(len(nodes)),
        "nodes_running": float(len(running)),
        "quorum": float(2 * len(running) > sum(not node.joining for node in nodes)),
        "connections": float(sum(node.connections or 0 for node in running)),
    }
