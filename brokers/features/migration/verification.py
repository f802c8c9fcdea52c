"""The checks at the end of a migration, a rollback and the finish. All functions raise ``ClusterError``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from brokers.adapters.definition_items import format_items
from brokers.adapters.health import Health
from brokers.adapters.interfaces.cluster import Cluster
from brokers.features.migration.bridge import count_delayed_messages
from brokers.features.migration.definitions import missing_definitions, warn_of_conflicts
from brokers.features.migration.links import describe_link_problems, name_side, warn_of_static_shovels
from brokers.features.migration.mirror import read_exchanges
from brokers.features.migration.usage import count_drained_queues, describe_client, list_clients
from brokers.features.moves.execution import describe_incomplete_copies
from brokers.framework.operations.cluster_checks import format_names
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _


def describe_obstacles(
    old: Cluster, new: Cluster, vhosts: Sequence[str], *, to_rabbitmq: bool
) -> Iterator[str]:
    """Yield a sentence for each reason why ``old`` is still needed: its clients, messages and links."""
    side = name_side(is_rabbitmq=not to_rabbitmq)
    if clients := sorted(map(describe_client, list_clients(old, vhosts))):
        text = _("These clients are still connected to %(cluster)s: %(names)s. Switch them first.")
        yield text % {"cluster": side, "names": format_names(clients)}
    # An unknown count is not a count of zero.
    names = [queue_name(*queue.key) for queue in count_drained_queues(old, vhosts) if queue.messages != 0]
    for vhost in vhosts:
        delayed = count_delayed_messages(old, read_exchanges(old, vhost))
        names += [queue_name(vhost, name) for name, _count in delayed]
    if names:
        text = _(
            "These queues on %(cluster)s are not empty: %(names)s. Repeat the migration or the rollback."
        )
        yield text % {"cluster": side, "names": format_names(names)}
    yield from describe_link_problems(old, new, vhosts, to_rabbitmq=to_rabbitmq)


def describe_differences(
    rabbitmq: Cluster, embedded: Cluster, vhosts: Sequence[str] | None = None
) -> Iterator[str]:
    """Yield the differences that can be intended, because applications already use the embedded cluster."""
    if missing := missing_definitions(rabbitmq, embedded, vhosts):
        yield _("These definitions exist only on RabbitMQ: %s.") % format_items(missing)
    yield from warn_of_conflicts(rabbitmq, embedded, vhosts)
    yield from warn_of_static_shovels(rabbitmq.health() or Health())
    queues = [queue for queue in rabbitmq.snapshot().queues if vhosts is None or queue.vhost in vhosts]
    if incomplete := list(describe_incomplete_copies(rabbitmq, queues, embedded)):
        yield from incomplete
        yield _("If a stream has received messages since its copy, migrate its virtual host again.")
