"""Replica placement, leader rebalancing and slow disk detection.

The placement functions are pure and deterministic, so all nodes with the same inputs make the same choice.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import ceil
from typing import Final, NamedTuple

DEFAULT_REPLICAS = 3
MAX_LEADER_SURPLUS: Final = 8
"""The max difference in leader counts that concurrent declarations may create between two nodes."""
MIN_WINDOW_MESSAGES: Final = 10
"""A queue with fewer publishes in a sampling window prefers no node."""
PREFERENCE_MARGIN: Final = 0.3
"""A node is as good as the busiest one if their traffic differs by less than this share of the queue's traffic."""
MAX_BUSY_SHARE: Final = 1.25
"""The multiple of an even share of the busy queues that may follow their traffic to one node."""


class FaultDomain(NamedTuple):
    """The zone and machine of a node. A machine without a configured zone is its own zone."""

    zone: str
    machine: str


def requested_group_size(arguments: Mapping[str, object]) -> object:
    """Return the replica count requested in a queue's ``arguments``, or None."""
    return arguments.get("x-quorum-initial-group-size", arguments.get("x-initial-cluster-size"))


def group_size(requested: object, nodes: int) -> int:
    """Return a new queue's replica count: ``requested`` or ``DEFAULT_REPLICAS``, clamped to [1, nodes]."""
    size = requested if isinstance(requested, int) and not isinstance(requested, bool) else DEFAULT_REPLICAS
    return max(1, min(size, nodes))


def tolerated_failures(voters: Collection[str]) -> int:
    """Return how many fault domains can fail in the worst case without losing quorum.

    ``voters`` holds the machine or zone of each voter.
    """
    remaining = len(voters)
    for lost, (_, count) in enumerate(Counter(voters).most_common()):
        remaining -= count
        if 2 * remaining <= len(voters):
            return lost
    return 0


def count_colocated[NodeKey: int | str](
    node: NodeKey, others: Iterable[NodeKey], domains: Mapping[NodeKey, FaultDomain]
) -> tuple[int, int]:
    """Return how many of ``others`` share the zone of ``node``, and how many share its machine."""
    if node not in domains:
        return 0, 0
    zone, machine = domains[node]
    other_domains = [domains[other] for other in others if other != node and other in domains]
    return sum(domain.zone == zone for domain in other_domains), sum(
        domain.machine == machine for domain in other_domains
    )


def improve_spread[NodeKey: int | str](
    replicas: Sequence[NodeKey], size: int, nodes: Iterable[NodeKey], domains: Mapping[NodeKey, FaultDomain]
) -> tuple[NodeKey, ...]:
    """Return the replica list after one step toward ``size`` well-spread replicas.

    The step adds a missing replica, or else moves one that shares a fault domain with others. Ties go to the
    first of ``nodes``. The list is unchanged if no step improves it.
    """
    candidates = [node for node in nodes if node not in replicas]
    if not candidates:
        return tuple(replicas)
    if len(replicas) < size:
        return (*replicas, min(candidates, key=lambda node: count_colocated(node, replicas, domains)))
    # On a tie, move the last replica, because the first is the preferred leader.
    for source in sorted(replicas, key=lambda node: count_colocated(node, replicas, domains))[::-1]:
        rest = [node for node in replicas if node != source]
        target = min(candidates, key=lambda node: count_colocated(node, rest, domains))
        if count_colocated(target, rest, domains) < count_colocated(source, rest, domains):
            return tuple(target if node == source else node for node in replicas)
    return tuple(replicas)


def choose_replicas(
    size: int,
    nodes: Collection[int],
    replicas: Mapping[int, int],
    leaders: Mapping[int, int],
    local: int | None = None,
    avoid: Collection[int] = (),
    down: Collection[int] = (),
    domains: Mapping[int, FaultDomain] | None = None,
    prefers_local: bool = False,
) -> tuple[int, ...]:
    """Choose ``size`` of ``nodes`` for a new Raft group, with the preferred leader first.

    ``replicas`` and ``leaders`` hold the current counts per node. The choice covers as many fault ``domains``
    as possible, then prefers nodes with the fewest replicas. The chosen node that leads the fewest groups
    becomes the leader. Ties go to ``local`` (the client's node), then to the lower ID. With ``prefers_local``,
    that node also leads while its surplus of leaders is below ``MAX_LEADER_SURPLUS``.

    Nodes in ``avoid`` or ``down`` are used only as a last resort. A down node catches up when it returns, so
    a queue declared during an outage still gets full redundancy.

    Raises:
        ValueError: If all nodes are down.
    """
    if not set(nodes) - set(down):
        raise ValueError("no node can host a replica: all nodes are down")

    chosen: list[int] = []

    def by_load(node: int) -> tuple[int, ...]:
        return (
            node in down,
            node in avoid,
            *count_colocated(node, chosen, domains or {}),
            replicas.get(node, 0),
            leaders.get(node, 0),
            node != local,
            node,
        )

    def by_leaders(node: int) -> tuple[bool, bool, int, bool, int]:
        allowance = MAX_LEADER_SURPLUS - 1 if prefers_local and node == local else 0
        return (node in down, node in avoid, leaders.get(node, 0) - allowance, node != local, node)

    for _ in range(min(max(1, size), len(nodes))):
        chosen.append(min(set(nodes).difference(chosen), key=by_load))
    leader = min(chosen, key=by_leaders)
    return (leader, *(node for node in sorted(chosen) if node != leader))


class LeaderTransfer(NamedTuple):
    """A planned transfer of the leadership of ``group`` from node ``source`` to node ``target``."""

    group: int
    source: int
    target: int


def leaders_by_node(leaders: Mapping[int, int], eligible: Collection[int]) -> dict[int, int]:
    """Return the number of groups that each eligible node leads. ``leaders`` maps group to node."""
    counts = Counter(leaders.values())
    return {node: counts[node] for node in sorted(eligible)}


def is_balanced(leaders: Mapping[int, int], eligible: Collection[int]) -> bool:
    """Return whether only ``eligible`` nodes lead groups, and none leads two more than another."""
    counts = leaders_by_node(leaders, eligible).values()
    return sum(counts) == len(leaders) and max(counts, default=0) - min(counts, default=0) <= 1


def plan_rebalance(
    leaders: Mapping[int, int],
    replicas: Mapping[int, Collection[int]],
    eligible: Collection[int],
    excluded: Collection[int] = (),
) -> list[LeaderTransfer]:
    """Plan leadership transfers until each leader's node leads at most one group more than its followers' nodes.

    ``leaders`` and ``replicas`` are keyed by group. Only ``eligible`` nodes receive leadership, and groups
    led by other nodes are moved first. Groups in ``excluded`` are not moved, and no group is moved twice.
    """
    counts = leaders_by_node(leaders, eligible)
    transfers: dict[int, LeaderTransfer] = {}
    movable = [group for group in sorted(leaders) if group not in excluded]
    ineligible_groups = [group for group in movable if leaders[group] not in counts]
    _plan_transfers(ineligible_groups, leaders, replicas, counts, transfers)
    # One pass can enable further transfers. Two passes are usually enough.
    while _plan_transfers(movable, leaders, replicas, counts, transfers):
        continue
    return list(transfers.values())


def find_preferred_nodes(windows: Iterable[Mapping[int, int]]) -> set[int]:
    """Return the nodes with most of a queue's publishes, or none if the queue is not steadily busy.

    Each window has the number of messages that the clients on each node have published. A node needs to be among
    the busiest in only one window, so that a burst elsewhere does not move the leader.
    """
    preferred: set[int] = set()
    for messages in windows:
        total = sum(messages.values())
        if total < MIN_WINDOW_MESSAGES:
            return set()
        threshold = max(messages.values()) - PREFERENCE_MARGIN * total
        preferred.update(node for node, count in messages.items() if count > threshold)
    return preferred


def plan_placement(
    leaders: Mapping[int, int],
    replicas: Mapping[int, Collection[int]],
    eligible: Collection[int],
    preferences: Mapping[int, Collection[int]],
    excluded: Collection[int] = (),
    held: Collection[int] = (),
) -> list[LeaderTransfer]:
    """Plan transfers that move leaders to the nodes in their ``preferences``, and keep all leaders balanced.

    The result is as balanced as that of ``plan_rebalance``, whose arguments this function shares. Groups in
    ``held`` move only for that balance. Planning again after all transfers returns none.
    """
    choices = {
        group: [node for node in preferences[group] if node in eligible and node in replicas[group]]
        for group in sorted(preferences.keys() & leaders.keys())
    }
    placed = _place_busy_groups(leaders, eligible, choices, {*excluded, *held})
    targets = {**leaders, **placed}
    # An idle queue's transfer delays no client. A placed queue moves only if nothing else restores the balance.
    for fixed in ({*choices, *held}, placed, set()):
        if is_balanced(targets, eligible):
            break
        moves = plan_rebalance(targets, replicas, eligible, {*excluded, *fixed})
        targets |= {move.group: move.target for move in moves}
    if not is_balanced(targets, eligible) and any(leaders[group] != node for group, node in placed.items()):
        return plan_placement(leaders, replicas, eligible, preferences, excluded, {*held, *choices})
    return [
        LeaderTransfer(group, leaders[group], target)
        for group, target in targets.items()
        if target != leaders[group]
    ]


def _place_busy_groups(
    leaders: Mapping[int, int],
    eligible: Collection[int],
    choices: Mapping[int, Sequence[int]],
    immovable: Collection[int],
) -> dict[int, int]:
    """Return a preferred node for as many groups as fit. Leaders that are on one already have priority."""
    if not eligible:
        return {}
    even_share, remainder = divmod(len(leaders), len(eligible))
    max_busy = ceil(MAX_BUSY_SHARE * len(choices) / len(eligible))
    counts = dict.fromkeys(eligible, 0)
    placed: dict[int, int] = {}

    def place(group: int, nodes: Iterable[int]) -> None:
        has_remainder = sum(count > even_share for count in counts.values()) < remainder
        node = min(nodes, key=lambda node: (counts[node], node))
        if counts[node] < min(max_busy, even_share + 1 if has_remainder else even_share):
            counts[node] += 1
            placed[group] = node

    selective = [group for group, nodes in choices.items() if 0 < len(nodes) < len(eligible)]
    for group in selective:
        if leaders[group] in choices[group]:
            place(group, [leaders[group]])
    for group in selective:
        if group not in placed and group not in immovable:
            place(group, choices[group])
    return placed


def _plan_transfers(
    groups: Iterable[int],
    leaders: Mapping[int, int],
    replicas: Mapping[int, Collection[int]],
    counts: dict[int, int],
    transfers: dict[int, LeaderTransfer],
) -> bool:
    has_moved = False
    for group in groups:
        source = leaders[group]
        others = [node for node in replicas.get(group, ()) if node in counts and node != source]
        if group in transfers or not others:
            continue
        target = min(others, key=lambda node: (counts[node], node))
        if source in counts:
            if counts[source] - counts[target] < 2:
                continue
            counts[source] -= 1
        counts[target] += 1
        transfers[group] = LeaderTransfer(group, source, target)
        has_moved = True
    return has_moved


SAMPLE_COUNT: Final = 10
"""The number of recent samples considered. Samples are taken every half second."""
SLOW_WRITE_S: Final = 1.0
"""A disk is slow only if its median write latency is at least this long."""
SLOW_FACTOR: Final = 8
"""A disk is slow only if its median latency is at least this multiple of the best node's maximum latency."""
BUSY_NODE_WRITE_LATENCY_S: Final = 0.5
"""A node with a longer recent write latency is busy. An election needs several sequential writes."""
MIN_EXCLUSION_S: Final = 60.0
"""The time for which a node with a slow disk may not lead. It doubles each time the disk is slow again."""
MAX_EXCLUSION_S: Final = 3600.0

WriteLatency = tuple[float, float]
"""The (median, maximum) age in seconds of the oldest pending write."""


class SlowDiskDetector:
    """One node's view of which disks are so slow that their nodes should not lead queues.

    A publish commits once a majority has it on disk, but a leader with a slow disk accumulates a growing
    write backlog, so another leader performs better. If all disks are slow, transfers only cause pauses.
    Disks are therefore compared with each other, not only with a fixed threshold.
    """

    def __init__(self) -> None:
        self._samples: deque[float] = deque([0.0] * SAMPLE_COUNT, SAMPLE_COUNT)
        self.local_latency: WriteLatency = (0.0, 0.0)
        self._latencies: dict[int, WriteLatency] = {}
        self._exclusions: dict[int, tuple[float, float]] = {}
        """Maps each node found slow to the end time and duration of its exclusion."""

    def record_sample(self, local_node: int, wait: float) -> None:
        """Record the current age in seconds of this node's oldest pending write."""
        self._samples.append(wait)
        self.local_latency = self._latencies[local_node] = (
            sorted(self._samples)[len(self._samples) // 2],
            max(self._samples),
        )

    def record_peer(self, node: int, latency: WriteLatency) -> None:
        """Record the latency reported by a peer."""
        self._latencies[node] = latency

    def busy_nodes(self, nodes: Iterable[int]) -> set[int]:
        """Return the nodes whose disks are too busy to persist an election quickly."""
        return {
            node for node in nodes if self._latencies.get(node, (0.0, 0.0))[1] > BUSY_NODE_WRITE_LATENCY_S
        }

    def slow_nodes(self, nodes: Iterable[int], now: float) -> set[int]:
        """Return the nodes that are excluded from leadership, starting new exclusions as needed."""
        latencies = {node: self._latencies[node] for node in nodes if node in self._latencies}
        best = min((max_latency for _, max_latency in latencies.values()), default=0.0)
        for node, (median, _) in latencies.items():
            until, duration = self._exclusions.get(node, (0.0, 0.0))
            if now >= until and median >= max(SLOW_WRITE_S, SLOW_FACTOR * best):
                duration = min(2 * duration, MAX_EXCLUSION_S) if now < until + MAX_EXCLUSION_S else 0.0
                duration = max(duration, MIN_EXCLUSION_S)
                self._exclusions[node] = now + duration, duration
        return {node for node in latencies if now < self._exclusions.get(node, (0.0, 0.0))[0]}
