"""The facts about queues that a later step of a migration can no longer read from the brokers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from brokers import models
from brokers.features.migration.usage import is_drained_by_migration
from brokers.features.moves.delays import can_expire_with_messages, renew_expiry

Survey = dict[str, list[str]]
"""The names of a virtual host's queues, under ``WORK_QUEUES``, ``EXPIRED`` and each ``expiring_key``."""
WORK_QUEUES: Final = "work_queues"
"""Queues that have had consumers, and are therefore no delay queues."""
EXPIRED: Final = "expired"
"""Expiring queues that have disappeared."""


def expiring_key(row: models.Cluster) -> str:
    """Return the key for the queues of a cluster that ``x-expires`` could delete with their messages."""
    return f"expiring:{row.kind}"


def survey_and_renew(row: models.Cluster, vhosts: Sequence[str]) -> dict[str, Survey]:
    """Return the survey of each virtual host, and renew its expiring queues. Raises ``ClusterError``."""
    cluster, expiring = row.adapter(), expiring_key(row)
    surveys: dict[str, Survey] = {vhost: {WORK_QUEUES: [], expiring: []} for vhost in vhosts}
    queues = [
        item for item in cluster.snapshot().queues if item.vhost in surveys and is_drained_by_migration(item)
    ]
    behaviors = cluster.topology().behaviors(queues)
    relevant = [
        queue
        for queue in queues
        if behaviors[queue.key].settings.expires is not None
        or (queue.dead_letter_exchange is not None and queue.consumer_count.may_be_positive)
    ]
    with cluster.batch():
        for queue in cluster.recount_all(relevant):
            if queue.consumers:
                surveys[queue.vhost][WORK_QUEUES].append(queue.name)
            elif queue.message_count.may_be_positive and can_expire_with_messages(
                queue, behaviors[queue.key]
            ):
                renew_expiry(cluster, queue, behaviors[queue.key])
                surveys[queue.vhost][expiring].append(queue.name)
    return surveys


def merge_surveys(first: Survey, second: Survey) -> Survey:
    return {key: sorted({*first.get(key, ()), *second.get(key, ())}) for key in first | second}
