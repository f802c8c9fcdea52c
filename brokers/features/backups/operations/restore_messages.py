"""Checks that the destination queues of a restore can hold the messages, and counts them afterward."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import replace
from typing import Final

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.queue_behavior import Priorities, QueueBehavior, behavior_of
from brokers.backup_storage.parts import clip_blocks
from brokers.backup_storage.reader import BackupReader
from brokers.domain.content import MAX_POSITION, SourceKey
from brokers.domain.definition_items import (
    Definitions,
    Item,
    extract_policies,
    items_of,
    queue_from_definition,
)
from brokers.domain.entries import collect_priorities
from brokers.domain.types import Queue, QueueKey
from brokers.features.backups.message_loader import BatchResult, RestoreTarget
from brokers.features.backups.required_definitions import saved_arguments
from brokers.framework.operations.conservation import (
    Baseline,
    CountComparison,
    Transfer,
    baseline_of,
    compare_destination_depth,
    recount_length_limited_queues,
)
from brokers.framework.operations.results import OmitIfNone, StoredModel
from brokers.text.naming import queue_name

MAX_SCANNED_BYTES: Final = 128 << 20
"""Unpacked bytes that one plan reads to find the priorities of messages. Beyond that they count as unknown."""
_POLICY_FREE_VHOST_PREFIX: Final = "\0"
"""A prefix that no real virtual host has, so that none of the cluster's policies applies."""


class QueueCounts(StoredModel):
    """The messages that a restore has sent to one destination."""

    baseline: Baseline | None
    """None if the depth of the destination cannot be compared."""
    written: int = 0
    refused: int = 0
    skipped: bool = False
    """True if the destination could not be created."""
    repeated: OmitIfNone[int] = None
    """The messages that an earlier run has restored, or None before the first batch."""

    def add(self, batch: BatchResult) -> None:
        self.written += batch.written
        self.refused += batch.refused
        self.repeated = (self.repeated or 0) + batch.repeated


def restore_transfers(
    cluster: Cluster, archive: BackupReader, targets: Sequence[RestoreTarget], created: Sequence[Item]
) -> Iterator[Transfer]:
    """Yield a ``Transfer`` per affected queue, so that the plan can check the restore for message loss.

    Assumes that the definitions ``created`` are imported first.
    """
    existing = {queue.key: queue for queue in cluster.snapshot().queues}
    new_queues = [queue_from_definition(item) for item in created if item.section == "queues"]
    queues = {queue.key: queue for queue in new_queues} | existing
    targets = [target for target in targets if target.key in queues]
    policies = extract_policies(created)
    behaviors = cluster.topology().behaviors(list(queues.values()), policies)
    sources = _source_behaviors(cluster, archive.definitions(), targets)
    filled = [existing[key] for key in existing.keys() & {target.key for target in targets}]
    queues |= {queue.key: queue for queue in recount_length_limited_queues(cluster, filled, behaviors)}
    budget = MAX_SCANNED_BYTES
    for target in targets:
        saved = target.saved
        key = (target.key[0], target.key[1])
        queue = queues[key]
        behavior = behaviors[key]
        source = sources[saved.vhost, saved.name]
        priorities = None
        if behavior.priorities not in (source.priorities, Priorities()):
            budget -= sum(part.raw for part in saved.parts)
            priorities = priorities_of(archive, target) if budget >= 0 else None
        # The size of a subset of the messages is unknown, so the total size is used as an upper bound.
        messages = saved.count_in_range(*target.position_range)
        yield Transfer(queue, behavior, messages, saved.bytes, source, priorities, converted=saved.converted)


def _source_behaviors(
    cluster: Cluster, saved: Definitions, targets: Sequence[RestoreTarget]
) -> dict[QueueKey, QueueBehavior]:
    """Return the effective settings that the backed-up queues had, under the policies in the backup."""
    policies = extract_policies(items_of(saved))
    arguments = saved_arguments(saved, [target.saved for target in targets])
    queues = [
        queue_from_definition(Item("queues", {"vhost": key[0], "name": key[1], "arguments": row}))
        for key, row in arguments.items()
    ]
    if not any(target.saved.moments for target in targets):
        return {
            queue.key: behavior_of(queue, PolicyMatcher().definition(queue, policies)) for queue in queues
        }
    # Only RabbitMQ's backups have a time index. They do not record the release, so the destination's rules apply.
    behaviors = cluster.topology().behaviors(
        [replace(queue, vhost=_POLICY_FREE_VHOST_PREFIX + queue.vhost) for queue in queues],
        [replace(policy, vhost=_POLICY_FREE_VHOST_PREFIX + policy.vhost) for policy in policies],
    )
    return {
        (vhost.removeprefix(_POLICY_FREE_VHOST_PREFIX), name): behavior
        for (vhost, name), behavior in behaviors.items()
    }


def priorities_of(archive: BackupReader, target: RestoreTarget) -> frozenset[int | None]:
    """Return the distinct values of the ``priority`` property among the messages of ``target``."""
    blocks = (block for part in target.saved.parts for block in archive.read_part(part))
    return collect_priorities(clip_blocks(blocks, *target.position_range))


def _current_queues(
    cluster: Cluster, targets: Sequence[RestoreTarget], present: Definitions
) -> dict[SourceKey, Queue]:
    """Return the existing destination queues with their current message counts.

    Existence is taken from the definitions ``present``, because a cluster snapshot may not have new queues yet.
    """
    keys = {target.key for target in targets}
    listed = {queue.key: queue for queue in cluster.snapshot().queues}
    queues = [
        listed.get(queue.key, queue)
        for queue in map(queue_from_definition, items_of(present, "queues"))
        if queue.key in keys
    ]
    return {queue.key: queue for queue in cluster.recount_all(queues)}


def read_initial_counts(
    cluster: Cluster, targets: Sequence[RestoreTarget], present: Definitions, missing: Container[str]
) -> list[QueueCounts]:
    """Return the initial counts of each destination queue, which the restore updates and finally verifies.

    ``missing`` has the labels of the definitions that could not be created.
    """
    queues = _current_queues(cluster, targets, present)
    records = []
    for target in targets:
        baseline = baseline_of(queues[target.key]) if target.key in queues else None
        section = "exchanges" if target.saved.delayed else "queues"
        is_missing = Item(section, {"vhost": target.key[0], "name": target.key[1]}).label in missing
        records.append(QueueCounts(baseline=baseline, skipped=is_missing))
    return records


def count_restored_messages(
    cluster: Cluster,
    definitions: Definitions,
    targets: Sequence[RestoreTarget],
    records: Sequence[QueueCounts],
) -> Iterator[CountComparison]:
    """Yield the expected and the actual message count of each restored queue, to verify the restore."""
    queues = _current_queues(cluster, targets, cluster.content().definitions()[1])
    behaviors = cluster.topology().behaviors(list(queues.values()))
    sources = _source_behaviors(cluster, definitions, targets)
    for target, record in zip(targets, records, strict=True):
        saved = target.saved
        written = record.written
        repeated = record.repeated or 0
        expected = written + repeated + record.refused
        if target.position_range == (0, MAX_POSITION) or record.skipped:
            expected = saved.count_in_range(*target.position_range)
        comparison = CountComparison(queue_name(*target.key[:2]), expected, written + repeated)
        if written and not saved.delayed:
            if (queue := queues.get(target.key)) is None:
                comparison = replace(comparison, arrived=0)
            elif baseline := record.baseline:
                source = sources[saved.vhost, saved.name]
                transfer = Transfer(queue, behaviors[queue.key], written, saved.bytes, source)
                retained = compare_destination_depth(transfer, baseline)
                comparison = replace(retained, expected=retained.expected + expected - written - repeated)
        yield comparison
