"""The base class of the operations that copy or move messages. ``conservation`` has the rules that it applies."""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import final

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.planned_routes import extend_router
from brokers.domain.counts import Count
from brokers.domain.definition_items import Item, extract_policies, queue_from_definition
from brokers.domain.effects import Effect, side_effect
from brokers.domain.types import QueueKey
from brokers.framework.operations.base import BackgroundOperation, Job
from brokers.framework.operations.conservation import (
    CountComparison,
    Transfer,
    overflow_risks,
    preflight,
    reconcile,
)
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.results import Cursor, Result
from brokers.framework.operations.side_effects import (
    can_dead_letter_unconsumed,
    create_router,
    displacement_risks,
)
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop


class MessageTransfer[P: Parameters, R: Result, C: Cursor](BackgroundOperation[P, R, C]):
    """An operation that copies or moves messages. Its plan is checked for risks, and its result for losses."""

    can_be_partial = True
    confinement_note = gettext_noop(
        "Your role is limited to some queues, so a message that is imported or sent to another queue "
        "gets that queue's name as its routing key, and loses its CC and BCC headers."
    )

    @abstractmethod
    def transfers(self, row: models.Cluster, cluster: Cluster, params: P) -> Iterable[Transfer]:
        """Describe the messages that a run with the planned ``params`` would carry. Raises ``ClusterError``."""

    @abstractmethod
    def compare_counts(self, cluster: Cluster, params: P, result: R) -> Iterable[CountComparison]:
        """Read the final counts back from the clusters. Raises ``ClusterError``."""

    def other_problems(self, cluster: Cluster, params: P, result: R) -> Iterable[str]:
        """Verify the parts of the outcome that are not message counts, as ``verify_result`` does."""
        return ()

    @final
    def side_effects(self, row: models.Cluster, cluster: Cluster, params: P) -> Iterable[Effect]:
        transfers = list(self.transfers(row, cluster, params))
        risks = [risk for transfer in transfers for risk in preflight(transfer)]
        return [*risks, *dict.fromkeys(self.indirect_risks(cluster, params, transfers))]

    def indirect_risks(self, cluster: Cluster, params: P, transfers: Sequence[Transfer]) -> Iterable[Effect]:
        """Return the risks for other queues than the destinations, which are in ``cluster`` by default."""
        return dead_letter_risks(cluster, transfers, created=self.created_definitions(cluster, params))

    def created_definitions(self, cluster: Cluster, params: P) -> Sequence[Item]:
        """Return the definitions that a run imports before its messages, and that can route dead letters."""
        return ()

    def remaining_effects(self, row: models.Cluster, cluster: Cluster, job: Job[P, C]) -> Iterable[Effect]:
        """Return nothing: the steps check their destinations, because only they know what remains to be sent."""
        return ()

    @final
    def verify_result(self, cluster: Cluster, params: P, result: R) -> Iterable[str]:
        counts = [
            problem
            for comparison in self.compare_counts(cluster, params, result)
            for problem in reconcile(comparison)
        ]
        return [*counts, *self.other_problems(cluster, params, result)]


def dead_letter_risks(
    cluster: Cluster,
    transfers: Sequence[Transfer],
    drained_queue: str | None = None,
    *,
    created: Sequence[Item] = (),
) -> Iterator[Effect]:
    """Yield a risk for each destination whose dead letters can overflow a queue of ``cluster``.

    The messages come from ``drained_queue``, which therefore has room if they return. The definitions
    ``created`` are imported first.
    """
    topology = cluster.topology()
    route = extend_router(create_router(cluster), topology, created)
    by_destination = {transfer.destination.key: transfer for transfer in transfers if transfer.messages != 0}
    feeders: defaultdict[QueueKey, list[QueueKey]] = defaultdict(list)
    for key, transfer in by_destination.items():
        vhost = transfer.destination.vhost
        settings = transfer.behavior.settings
        if can_dead_letter_unconsumed(transfer.behavior) or overflow_risks(transfer):
            for name in route(vhost, settings.dead_letter_exchange, settings.dead_letter_key):
                feeders[vhost, name].append(key)
    new_queues = [queue_from_definition(item) for item in created if feeders and item.section == "queues"]
    policies = extract_policies(created)
    behaviors = topology.behaviors(new_queues, policies) if new_queues else {}
    planned = {queue.key: (queue, behaviors[queue.key]) for queue in new_queues}
    # The text names only the destination, because the other queue can be outside the user's scope.
    text = _(
        "Dead letters of %s can displace older messages from a full queue. Raise that queue's limit first."
    )
    for (vhost, name), keys in feeders.items():
        # The dead-letter queue can be a destination too.
        incoming = [by_destination[key] for key in {*keys, (vhost, name)} if key in by_destination]
        messages = Count.total(Count.estimated(transfer.messages) for transfer in incoming).value
        size = Count.total(Count.estimated(transfer.bytes) for transfer in incoming).value
        for risk in displacement_risks(
            cluster, vhost, [name], messages, size, route=route, planned=planned, policies=policies
        ):
            if risk.name != drained_queue:
                for key in keys:
                    yield side_effect("drop", f"dead-letter-{risk.cause}", text % queue_name(*key), key)
