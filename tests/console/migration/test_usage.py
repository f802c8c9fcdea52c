"""The counts that decide whether a migration has left messages behind."""

from __future__ import annotations

from unittest.mock import Mock

from brokers.domain.types import Queue
from brokers.features.migration.usage import STAND_IN_ARGUMENT, count_drained_queues


def test_an_uncounted_queue_remains_unless_it_has_expired_since_the_listing() -> None:
    queues = [Queue("/", "expired").without_counts(), Queue("/", "stalled").without_counts()]
    cluster = Mock(confirm_totals=list, has_queue=lambda key: key == ("/", "stalled"))
    cluster.snapshot.return_value.queues = queues
    assert count_drained_queues(cluster, ["/"]) == queues[1:]


def test_the_stand_in_of_an_exclusive_queue_is_not_drained() -> None:
    arguments = {STAND_IN_ARGUMENT: True, "x-expires": 600_000}
    queues = [Queue("/", "mqconsole-move-stand-in-5b748093322a", arguments=arguments), Queue("/", "orders")]
    cluster = Mock(confirm_totals=list)
    cluster.snapshot.return_value.queues = queues
    assert count_drained_queues(cluster, ["/"]) == queues[1:]
