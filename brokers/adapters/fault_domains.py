"""Computes a cluster's fault tolerance from the machines and zones of its nodes. Performs no I/O."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Sequence
from typing import Final

from brokers.domain.types import Node, Queue
from brokers.embedded.engine.core.metadata import placement
from brokers.embedded.engine.core.metadata.placement import FaultDomain, tolerated_failures

MIN_FAULT_DOMAINS: Final = 3
"""The number of machines or zones needed to tolerate the loss of any one."""


class FaultDomains:
    """The fault domains of a cluster's nodes, which all vote in the metadata group.

    Nodes are identified by name.
    """

    def __init__(self, nodes: Collection[Node]) -> None:
        self.by_node = {node.name: FaultDomain(node.zone or node.machine, node.machine) for node in nodes}
        self.machines = len({domain.machine for domain in self.by_node.values()})
        self.zones = (
            len({domain.zone for domain in self.by_node.values()}) if any(node.zone for node in nodes) else 0
        )
        """The number of availability zones, or 0 if no node has a zone."""
        self._risk_cache: dict[tuple[str, ...], bool] = {}
        """Results of ``is_at_risk`` by replica set. Thousands of queues share a few replica sets."""

    def tolerated_machine_failures(self, voters: Iterable[str] | None = None) -> int:
        """Return how many machines can fail while a majority of ``voters`` (default: all nodes) remains."""
        return tolerated_failures([domain.machine for domain in self._domains_of(voters)])

    def tolerated_zone_failures(self, voters: Iterable[str] | None = None) -> int:
        """Return how many zones can fail while a majority of ``voters`` (default: all nodes) remains."""
        return tolerated_failures([domain.zone for domain in self._domains_of(voters)])

    def _domains_of(self, voters: Iterable[str] | None) -> list[FaultDomain]:
        return [
            self.by_node.get(name, FaultDomain(name, name))
            for name in (self.by_node if voters is None else voters)
        ]

    def is_at_risk(self, replicas: tuple[str, ...]) -> bool:
        """Return whether a queue on the nodes ``replicas`` becomes unavailable when one machine fails.

        With at least ``MIN_FAULT_DOMAINS`` zones, the failure of one zone is tested instead. Returns False for
        a single-machine cluster or a single replica, which are not meant to survive that.
        """
        if self.machines < 2 or len(replicas) < 2:
            return False
        if replicas not in self._risk_cache:
            tolerated_failures = (
                self.tolerated_zone_failures
                if self.zones >= MIN_FAULT_DOMAINS
                else self.tolerated_machine_failures
            )
            self._risk_cache[replicas] = not (tolerated_failures(replicas) and tolerated_failures())
        return self._risk_cache[replicas]

    def spread(self, replicas: Sequence[str], size: int, nodes: Iterable[str]) -> tuple[str, ...]:
        """Choose nodes for a queue's replicas, spread over machines and zones as the broker would."""
        return placement.improve_spread(replicas, size, nodes, self.by_node)


def target_replica_count(queue: Queue, nodes: int) -> int:
    """Return the number of replicas that a queue should have in a cluster of ``nodes`` nodes."""
    return placement.group_size(placement.requested_group_size(queue.arguments), nodes)


def count_missing_replicas(queue: Queue, node_count: int, draining: Container[str] = ()) -> int | None:
    """Return how many running replicas a queue lacks, or None if it is not replicated.

    The replicas on the ``draining`` nodes are stopped on purpose, and are not missing.
    """
    if not queue.replicated:
        return None
    present = sum(replica.present or replica.node in draining for replica in queue.replicas)
    return max(0, max(len(queue.replicas), target_replica_count(queue, node_count)) - present)


def replica_nodes(queue: Queue) -> tuple[str, ...]:
    """Return the nodes that host a queue's replicas, or nothing if it is not replicated."""
    return tuple(replica.node for replica in queue.replicas) if queue.replicated else ()


def voting_nodes(queue: Queue) -> tuple[str, ...]:
    """Return the nodes of a queue's voters. Learners are still catching up and add no fault tolerance."""
    return tuple(replica.node for replica in queue.voters) if queue.replicated else ()
