"""Links alerts to their causes, so that a node outage is one alert rather than one per queue.

Grouping depends on a rule's metric, not on its identity, so it also applies to custom rules. The root cause
is chosen: a queue without a leader in a cluster without a quorum is attributed to the lost quorum.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

CAUSE_GRACE_S: Final = 60.0
"""After a root cause alert resolves, its related alerts have this long to resolve before they notify.

Also the maximum time between a node failure and an election problem that is attributed to it.
"""

_REPLICA_METRICS: Final = ("replicas_missing", "replica_lag", "replica_lag_bytes", "replica_lag_seconds")
_MEMBERSHIP_METRICS: Final = (
    *_REPLICA_METRICS,
    "has_leader",
    "quorum",
    "queues_without_leader",
    "nodes_running",
)
"""Metrics that a missing node affects."""
_ELECTION_METRICS: Final = ("has_leader", "quorum")
"""Metrics that a node failure affects only immediately: either an election follows or the quorum is lost."""
_STALL_METRICS: Final = (
    "oldest_age",
    "ready",
    "depth",
    "consumers",
    "deliver_rate",
    "ack_rate",
    "limit_share",
)
"""Metrics that change when a queue stops delivering."""
_BACKLOG_METRICS: Final = ("ready", "oldest_age", "depth", "limit_share", "wait")
"""Metrics that change when consumers fall behind publishers."""


@dataclass(frozen=True, slots=True)
class GroupMember:
    """The fields of a new or existing alert that are needed to find its root cause.

    ``is_home`` is True in the cluster that carries the console's tasks. ``ended`` is None while the alert is
    open.
    """

    key: int
    cluster: int
    subject_kind: str
    subject: str
    metric: str
    rule_kind: str = "threshold"
    is_home: bool = False
    started: float = 0.0
    ended: float | None = None


def find_causes(members: Sequence[GroupMember], now: float) -> dict[int, int]:
    """Map the key of each open alert that has a cause to the key of that cause.

    A cause is an alert that is open or was resolved less than ``CAUSE_GRACE_S`` ago.
    """
    candidates = [
        member
        for member in members
        if _cause_rank(member) is not None
        and (member.ended is None or abs(now - member.ended) < CAUSE_GRACE_S)
    ]
    candidates.sort(
        key=lambda member: (_cause_rank(member), member.ended is not None, member.started, member.key)
    )
    by_cluster: dict[int, list[GroupMember]] = {}
    for member in candidates:
        by_cluster.setdefault(member.cluster, []).append(member)
    cause_keys = {}
    for member in members:
        if member.ended is not None:
            continue
        for cause in by_cluster.get(member.cluster, ()):
            if cause.key != member.key and is_cause_of(cause, member):
                cause_keys[member.key] = cause.key
                break
    return cause_keys


def _cause_rank(member: GroupMember) -> int | None:
    """Return the alert's rank as a root cause (0 is the most fundamental), or None if it cannot be one."""
    if member.metric == "ready" and member.rule_kind != "rate":
        return None  # A queue's length alone explains no other alert.
    return _CAUSE_RANKS.get((member.subject_kind, member.metric))


_CAUSE_RANKS: Final[Mapping[tuple[str, str], int]] = {
    ("cluster", "reachable"): 0,
    ("cluster", "quorum"): 1,
    ("node", "up"): 2,
    ("node", "memory_share"): 3,
    ("node", "disk_left_share"): 3,
    ("console", "heartbeat_age"): 4,
    ("queue", "has_leader"): 5,
    ("queue", "redeliver_share"): 6,
    ("queue", "ready"): 7,
}


def is_cause_of(cause: GroupMember, effect: GroupMember) -> bool:
    """Return True if the alert ``effect`` is a consequence of the alert ``cause``. Both are in one cluster."""
    effect_rank = _cause_rank(effect)
    rank = _cause_rank(cause)
    if rank is None or (effect_rank is not None and effect_rank < rank):
        return False
    match cause.subject_kind, cause.metric:
        case "cluster", "reachable":
            return (
                _depends_on_home_cluster(effect)
                if effect.subject_kind == "console"
                else effect.metric != "reachable"
            )
        case "cluster", "quorum":
            if effect.subject_kind == "console":
                return _depends_on_home_cluster(effect)
            return effect.subject_kind == "queue" or (
                effect.subject_kind == "cluster"
                and effect.metric not in ("reachable", "quorum", "partitioned_nodes")
            )
        case "node", "up":
            if effect.subject_kind == "node":
                return effect.subject == cause.subject and effect.metric not in ("up", "data_loss")
            if effect.metric in _ELECTION_METRICS and abs(effect.started - cause.started) >= CAUSE_GRACE_S:
                return False
            return effect.subject_kind in ("queue", "cluster") and effect.metric in _MEMBERSHIP_METRICS
        case "console", "heartbeat_age":
            return _is_caused_by_service(cause.subject, effect)
        case "node", "memory_share" | "disk_left_share" if effect.subject_kind == "console":
            return _depends_on_home_cluster(
                effect
            )  # A resource alarm blocks all publishers, including Celery.
        case "node", "disk_left_share":
            return effect.subject == cause.subject and effect.metric == "disk_free"
        case "queue", "has_leader":
            return (
                effect.subject_kind == "queue"
                and effect.subject == cause.subject
                and effect.metric in (*_STALL_METRICS, *_REPLICA_METRICS, "quorum")
            )
        case "queue", "redeliver_share" | "ready":
            return (
                effect.subject_kind == "queue"
                and effect.subject == cause.subject
                and effect.metric in _BACKLOG_METRICS
                and (effect.metric, effect.rule_kind) != (cause.metric, cause.rule_kind)
            )
    return False


def _depends_on_home_cluster(effect: GroupMember) -> bool:
    """Return True if ``effect`` is about a Celery service that uses this cluster as its broker."""
    return effect.is_home and effect.subject in ("beat", "worker", "checks")


def _is_caused_by_service(service: str, effect: GroupMember) -> bool:
    if service in ("beat", "worker"):
        return effect.subject_kind == "console" and effect.subject == "checks"
    if service == "collector":
        return effect.rule_kind == "absence"
    return False
