"""The facts about queues that a later step of a migration can no longer read from the brokers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from pydantic import Field, PlainSerializer

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.types import Queue
from brokers.features.migration.usage import is_drained_by_migration
from brokers.features.moves.expiry import (
    ExpiringQueue,
    can_expire_with_messages,
    renew_expiry,
    select_expiring,
)
from brokers.framework.operations.results import OmitIfEmpty, StoredModel

_Names = Annotated[set[str], PlainSerializer(sorted)]


class Survey(StoredModel):
    """The names of some queues of one virtual host."""

    work_queues: _Names = Field(default_factory=set)
    """Queues that have had consumers, and are therefore no delay queues."""
    expiring_on_rabbitmq: _Names = Field(
        default_factory=set, validation_alias="expiring:rabbitmq", serialization_alias="expiring:rabbitmq"
    )
    expiring_on_embedded: OmitIfEmpty[_Names] = Field(
        default_factory=set, validation_alias="expiring:embedded", serialization_alias="expiring:embedded"
    )
    expired: OmitIfEmpty[_Names] = Field(default_factory=set)
    """Expiring queues that have disappeared."""

    def expiring_on(self, row: models.Cluster) -> set[str]:
        """Return the queues of a cluster that ``x-expires`` could delete with their messages. It is not a copy."""
        return (
            self.expiring_on_rabbitmq
            if row.kind == models.Cluster.Kind.RABBITMQ
            else self.expiring_on_embedded
        )

    def merge(self, other: Survey) -> Survey:
        return Survey(
            work_queues=self.work_queues | other.work_queues,
            expiring_on_rabbitmq=self.expiring_on_rabbitmq | other.expiring_on_rabbitmq,
            expiring_on_embedded=self.expiring_on_embedded | other.expiring_on_embedded,
            expired=self.expired | other.expired,
        )


def _list_drained_queues(cluster: Cluster, vhosts: Sequence[str]) -> list[Queue]:
    return [
        queue
        for queue in cluster.snapshot().queues
        if queue.vhost in vhosts and is_drained_by_migration(queue)
    ]


def list_expiring_queues(cluster: Cluster, vhosts: Sequence[str]) -> list[ExpiringQueue]:
    """Return the queues of ``vhosts`` that have ``x-expires`` and may have messages. Raises ``ClusterError``."""
    expiring = select_expiring(cluster, _list_drained_queues(cluster, vhosts))
    counted = cluster.recount_all([item.queue for item in expiring])
    return [
        item for item, queue in zip(expiring, counted, strict=True) if queue.message_count.may_be_positive
    ]


def survey_and_renew(row: models.Cluster, vhosts: Sequence[str]) -> dict[str, Survey]:
    """Return the survey of each virtual host, and renew its expiring queues. Raises ``ClusterError``."""
    cluster = row.adapter()
    surveys = {vhost: Survey() for vhost in vhosts}
    queues = _list_drained_queues(cluster, vhosts)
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
                surveys[queue.vhost].work_queues.add(queue.name)
            elif queue.message_count.may_be_positive and can_expire_with_messages(
                queue, behaviors[queue.key]
            ):
                renew_expiry(cluster, queue)
                surveys[queue.vhost].expiring_on(row).add(queue.name)
    return surveys
