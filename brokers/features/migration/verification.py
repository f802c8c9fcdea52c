"""The checks at the end of a migration, a rollback and the finish. All functions raise ``ClusterError``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.definition_items import format_items
from brokers.domain.effects import Effect, side_effect
from brokers.domain.health import Health
from brokers.features.migration.definitions import CONSOLE_PREFIXES, missing_definitions, warn_of_conflicts
from brokers.features.migration.links import describe_link_problems, name_side, warn_of_static_shovels
from brokers.features.migration.state import MigrationState
from brokers.features.migration.usage import count_drained_queues, describe_client, list_clients
from brokers.features.moves.delays import count_delayed_messages
from brokers.features.moves.planning import compressed_batch_risks, describe_blocked_messages, read_exchanges
from brokers.framework.operations.cluster_checks import format_if_any, format_names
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
    # A delayed message moves into a queue, so the exchanges are counted first.
    names = []
    for vhost in vhosts:
        delayed = count_delayed_messages(old, read_exchanges(old.topology(), vhost).values())
        names += [queue_name(vhost, exchange.name) for exchange in delayed]
    queues = count_drained_queues(old, vhosts)
    names += [queue_name(*queue.key) for queue in queues if queue.message_count.may_be_positive]
    if names:
        text = _(
            "These queues on %(cluster)s are not empty: %(names)s. Repeat the migration or the rollback."
        )
        yield text % {"cluster": side, "names": format_names(names)}
    yield from describe_blocked_messages(queues)
    if not to_rabbitmq:
        yield from describe_unreadable_nodes(old, vhosts)
    yield from describe_link_problems(old, new, vhosts, to_rabbitmq=to_rabbitmq)


def describe_unreadable_nodes(rabbitmq: Cluster, vhosts: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for the nodes that may have messages or bindings which the other nodes do not report."""
    yield from format_if_any(
        _(
            "These RabbitMQ nodes are down, and may hold messages or bindings: %s. Start or remove them first."
        ),
        (node.name for node in rabbitmq.status().nodes if not node.running),
    )
    yield from {
        rabbitmq.messages().delayed_summary((vhost, exchange.name)).unreadable_reason
        for vhost in vhosts
        for exchange in count_delayed_messages(rabbitmq, read_exchanges(rabbitmq.topology(), vhost).values())
        if exchange.messages is None
    }


def describe_differences(
    rabbitmq: Cluster, embedded: Cluster, vhosts: Sequence[str] | None = None
) -> Iterator[str]:
    """Yield the differences that can be intended, because applications already use the embedded cluster."""
    if missing := missing_definitions(rabbitmq, embedded, vhosts):
        yield _("These definitions exist only on RabbitMQ: %s.") % format_items(missing)
    yield from warn_of_conflicts(rabbitmq, embedded, vhosts)
    yield from warn_of_static_shovels(rabbitmq.health() or Health())


def describe_stream_risks(rabbitmq: Cluster, embedded: Cluster, state: MigrationState) -> Iterator[Effect]:
    """Yield a risk for each stream on RabbitMQ without evidence that its copy is complete.

    Counts are no such evidence, because applications publish to the copy and retention shortens both sides.
    """
    copies = state.list_stream_copies()
    for stream in rabbitmq.snapshot().queues:
        if stream.type != "stream" or stream.name.startswith(CONSOLE_PREFIXES):
            continue
        offsets = rabbitmq.stream_offsets(stream.key)
        copy = copies.get(stream.key)
        if offsets is not None and not offsets:
            continue
        if offsets is None or copy is None or copy.end != offsets.stop or not embedded.has_queue(stream.key):
            text = _(
                "The stream %(queue)s may have messages on RabbitMQ that were not copied. Stop its publishers "
                "there, and migrate the virtual host %(vhost)s again (--vhost)."
            )
            yield side_effect(
                "drop",
                "uncopied",
                text % {"queue": queue_name(*stream.key), "vhost": stream.vhost},
                stream.key,
            )
        elif copy.is_short:
            text = _(
                "After the migration, the copy of the stream %s had fewer messages than the stream, or one of "
                "them could not be counted. Stored consumer offsets or retention can explain a difference. "
                "Compressed batches are not copied: read them with a stream client."
            )
            yield side_effect("drop", "short-copy", text % queue_name(*stream.key), stream.key)
        else:
            yield from compressed_batch_risks(rabbitmq, [stream])
