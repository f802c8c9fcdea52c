"""The last step of a migration: the check that RabbitMQ is no longer needed, and the report."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from typing import Any

from brokers import models
from brokers.adapters.definition_items import format_items
from brokers.adapters.health import Health
from brokers.adapters.interfaces.cluster import Cluster
from brokers.features.migration.bridge import count_delayed_messages
from brokers.features.migration.definitions import missing_definitions, select_items, warn_of_conflicts
from brokers.features.migration.links import describe_link_problems, warn_of_static_shovels
from brokers.features.migration.mirror import read_exchanges
from brokers.features.migration.operations.prepare import MigrationOperation, get_destination
from brokers.features.migration.state import FINISH, MigrationState, embedded_row
from brokers.features.migration.usage import describe_client, is_drained_by_migration, list_clients
from brokers.framework.operations.base import Job, Plan, Step, refuse_if
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.parameters import TransferParameters
from brokers.framework.operations.risks import Risk
from brokers.text import plurals
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, join_texts


class Comparison:
    """The current definitions, clients and exact message counts of both clusters. Raises ``ClusterError``."""

    def __init__(self, rabbitmq: Cluster, embedded: Cluster) -> None:
        self._rabbitmq, self._embedded = rabbitmq, embedded
        self._items = select_items(rabbitmq.content().definitions()[1])
        self.vhosts = sorted(item["name"] for item in self._items if item.section == "vhosts")
        self._queues = rabbitmq.recount_all(rabbitmq.snapshot().queues)

    def obstacles(self) -> Iterator[str]:
        """Yield a sentence for each reason why RabbitMQ is still needed."""
        if clients := list_clients(self._rabbitmq):
            text = _("These clients are still connected to RabbitMQ: %s. Switch them first.")
            yield text % format_names(sorted(map(describe_client, clients)))
        # An unknown count is not a count of zero.
        queues = filter(is_drained_by_migration, self._queues)
        names = [queue_name(*queue.key) for queue in queues if queue.messages != 0]
        for vhost in self.vhosts:
            delayed = count_delayed_messages(self._rabbitmq, read_exchanges(self._rabbitmq, vhost))
            names += [queue_name(vhost, name) for name, _count in delayed]
        if names:
            text = _("These queues on RabbitMQ are not empty: %s. Migrate their virtual hosts again.")
            yield text % format_names(names)
        yield from describe_link_problems(self._rabbitmq, self._embedded, self.vhosts, to_rabbitmq=False)

    def lines(self) -> Iterator[str]:
        """Yield the counts of each virtual host."""
        targets = self._embedded.snapshot().application_queues
        for vhost in self.vhosts:
            old, new = ([queue for queue in side if queue.vhost == vhost] for side in (self._queues, targets))
            yield _(
                "Virtual host %(vhost)s: %(old_queues)s with %(old_messages)s on RabbitMQ, %(new_queues)s with "
                "%(new_messages)s here."
            ) % {
                "vhost": vhost,
                "old_queues": plurals.queues(len(old)),
                "old_messages": plurals.messages(sum(queue.messages or 0 for queue in old)),
                "new_queues": plurals.queues(len(new)),
                "new_messages": plurals.messages(sum(queue.messages or 0 for queue in new)),
            }
        yield _("Compared %s. Nothing was deleted on RabbitMQ.") % plurals.definitions(len(self._items))

    def warnings(self) -> Iterator[str]:
        """Yield the differences that can be intended, because applications already use the embedded cluster."""
        if missing := missing_definitions(self._rabbitmq, self._embedded):
            yield _("These definitions exist only on RabbitMQ: %s.") % format_items(missing)
        yield from warn_of_conflicts(self._rabbitmq, self._embedded)
        yield from warn_of_static_shovels(self._rabbitmq.health() or Health())
        streams = {queue.key: queue.messages or 0 for queue in self._queues if queue.type == "stream"}
        copies = [queue for queue in self._embedded.snapshot().queues if queue.key in streams]
        if names := [queue_name(*copy.key) for copy in copies if (copy.messages or 0) < streams[copy.key]]:
            text = _(
                "These streams have fewer messages here: %s. Unless retention is the cause, migrate them again."
            )
            yield text % format_names(names)
        yield from self.describe_leftovers(is_temporary=True)

    def describe_leftovers(self, *, is_temporary: bool) -> Iterator[str]:
        """Yield a sentence if messages stay in temporary queues, or else in those of MQTT sessions and partners."""
        if names := [
            queue_name(*queue.key)
            for queue in self._queues
            if queue.messages
            and not (is_drained_by_migration(queue) or queue.type == "stream")
            and (queue.exclusive or queue.auto_delete) == is_temporary
        ]:
            text = _("The messages of these temporary or internal queues stay on RabbitMQ: %s.")
            yield text % format_names(names)


class FinishMigration(MigrationOperation[TransferParameters]):
    """Verify that RabbitMQ is no longer needed, and end the migration. It cannot be rolled back afterward."""

    name = FINISH
    title = gettext_lazy("Finish migration")
    parameter_model = TransferParameters

    def plan(
        self, row: models.Cluster, cluster: Cluster, params: TransferParameters
    ) -> Plan[TransferParameters]:
        comparison, state = Comparison(cluster, get_destination(row)), MigrationState(row)
        if pending := [vhost for vhost in comparison.vhosts if not state.is_migrated(vhost)]:
            refuse_if(
                _("These virtual hosts are not migrated: %s. Migrate them first.") % format_names(pending)
            )
        refuse_if(join_texts(" ", comparison.obstacles()))
        lines = (*comparison.lines(), _("After this step, the migration cannot be rolled back."))
        risks = tuple(Risk("loss", text) for text in comparison.describe_leftovers(is_temporary=False))
        return Plan(lines, tuple(comparison.warnings()), params=params, risks=risks)

    def steps(self, cluster: Cluster, job: Job[TransferParameters]) -> Generator[Step, None, dict[str, Any]]:
        comparison = Comparison(cluster, embedded_row().adapter())
        yield Step({}, note=_("Comparing the clusters"))
        leftovers = comparison.describe_leftovers(is_temporary=False)
        return {"report": [*comparison.lines(), *leftovers, *comparison.warnings()]}

    def verify_result(
        self, cluster: Cluster, params: TransferParameters, result: Mapping[str, Any]
    ) -> Iterator[str]:
        return Comparison(cluster, embedded_row().adapter()).obstacles()

    def summary(self, result: Mapping[str, Any]) -> str:
        return _("The migration is finished. You can shut RabbitMQ down.")
