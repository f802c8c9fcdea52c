"""Planning for queue moves: the definitions that a queue needs at the destination, and its current clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Final, Self

from brokers.adapters.compat import supported
from brokers.adapters.interfaces.clients import Clients, Connection, Consumer
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, Endpoint, client_name
from brokers.adapters.interfaces.topology import (
    RESERVED_PREFIX,
    Arguments,
    Binding,
    ExchangeRow,
    ResourceKind,
    Topology,
)
from brokers.adapters.listing import ALL, Query, all_rows
from brokers.domain.counts import UNKNOWN, ZERO, Count
from brokers.domain.definition_items import Item, planned_queue
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import NotFound
from brokers.domain.types import MAX_BYTES, Queue, sum_stored_bytes
from brokers.framework.operations.cluster_checks import format_if_any, format_names
from brokers.framework.operations.conservation import STATISTICS_TIMEOUT_S
from brokers.system import clock
from brokers.text.formatting import duration, size
from brokers.text.naming import queue_name
from brokers.text.patterns.regex import compile_stored
from brokers.text.translatable import format_plural, ngettext
from brokers.text.translatable import gettext as _

SHOVEL_MESSAGES_PER_S: Final = 2500
"""Approximate throughput of one shovel."""
STATISTICS_POLL_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class TargetQueueSpec:
    """A queue as it will be declared in the destination cluster, with its exchanges and bindings."""

    vhost: str
    name: str
    durable: bool
    arguments: Arguments
    dropped_arguments: tuple[str, ...]
    """Source arguments that the destination's queue type does not support."""
    exchanges: tuple[ExchangeRow, ...]
    """Exchanges that are missing at the destination."""
    bindings: tuple[Binding, ...]
    existing: Queue | None
    """The destination queue of the same name, if there is one. It is not modified."""

    @classmethod
    def for_queue(
        cls, queue: Queue, source_topology: Topology, target_cluster: Cluster, vhost: str, type_: str
    ) -> Self:
        """Return the spec for ``queue`` in ``vhost`` of ``target_cluster``. Raises ``ClusterError``."""
        topology = target_cluster.topology()
        sources, bindings = IncomingRoutes(source_topology).find(queue)
        missing = [
            source_topology.exchange(queue.vhost, name)
            for name in sources
            if not has_exchange(topology, vhost, name)
        ]
        arguments = topology.adapt_arguments(target_queue_type(queue, type_), queue.arguments)
        existing = target_cluster.find_queue(vhost, queue.name)
        return cls(
            vhost,
            queue.name,
            queue.durable,
            arguments,
            tuple(name for name in queue.arguments if name not in arguments),
            tuple(missing),
            tuple(replace(binding, vhost=vhost) for binding in bindings),
            existing,
        )

    @property
    def destination(self) -> Queue:
        """The existing queue, or else the queue that ``declare`` creates."""
        return self.existing or planned_queue(self.vhost, self.name, self.arguments, is_durable=self.durable)

    def declare(self, topology: Topology) -> None:
        """Declare the missing exchanges, queue and bindings. Raises ``ClusterError``."""
        for exchange in self.exchanges:
            topology.declare_exchange(replace(exchange, vhost=self.vhost))
        if self.existing is None:
            topology.declare_queue(self.vhost, self.name, durable=self.durable, arguments=self.arguments)
        for binding in self.bindings:
            topology.bind(binding)

    def lines(self, cluster: str) -> Iterator[str]:
        """Yield the plan lines for the destination ``cluster``."""
        values = {"queue": queue_name(self.vhost, self.name), "cluster": cluster}
        if self.existing is not None:
            yield (
                _(
                    "Queue %(queue)s already exists in %(cluster)s and will not be changed. Moved messages "
                    "are added after its current messages."
                )
                % values
            )
        elif self.arguments:
            values["arguments"] = ", ".join(f"{name}={value}" for name, value in self.arguments.items())
            yield _("Queue %(queue)s will be declared in %(cluster)s with %(arguments)s.") % values
        else:
            yield _("Queue %(queue)s will be declared in %(cluster)s.") % values
        if self.bindings:
            yield format_plural(
                "%(count)s binding will be created at the destination.",
                "%(count)s bindings will be created at the destination.",
                len(self.bindings),
            )
        if self.exchanges:
            yield _("Missing exchanges will also be declared: %s.") % format_names(
                [item.name for item in self.exchanges]
            )

    def warnings(self, queue: Queue, target_topology: Topology) -> Iterator[str]:
        """Yield warnings about dropped settings and changes that affect clients. Raises ``ClusterError``."""
        if self.existing is None:
            if self.dropped_arguments:
                yield _(
                    "These arguments are not supported at the destination and will be dropped: %s."
                ) % ", ".join(self.dropped_arguments)
            type_ = self.arguments.get("x-queue-type")
            if type_ == "quorum" != queue.arguments.get("x-queue-type"):
                yield _(
                    "Clients that declare this queue at the destination must set x-queue-type=quorum, or "
                    "RabbitMQ will refuse the declaration (406). If you cannot change them, choose "
                    "classic."
                )
            yield from delivery_limit_warnings([queue], {queue.name: type_})
            if type_ == "classic" and queue.replicated:
                yield _(
                    "A RabbitMQ classic queue lives on a single node and is unavailable while that "
                    "node is down."
                )
        policies = {policy.name for policy in target_topology.policies(self.vhost)}
        used = (queue.policy, queue.operator_policy, *(row.policy for row in self.exchanges if row.alternate))
        if missing := [name for name in dict.fromkeys(used) if name and name not in policies]:
            yield _(
                "Policies are not moved. This queue uses a policy that does not exist at the destination: %s."
            ) % ", ".join(missing)


@dataclass(frozen=True, slots=True)
class QueueClients:
    """The clients that currently use a set of queues, by connection name and address."""

    consumers: tuple[str, ...] = ()
    by_queue: Mapping[str, str] = field(default_factory=dict)
    """The consumers of each queue."""
    publishers: tuple[str, ...] = ()
    """The active publishers to the queues, or to their virtual host if the queue cannot be determined."""

    @classmethod
    def for_queues(cls, queues: Sequence[Queue], cluster: Cluster, shovel_prefix: str = "") -> Self:
        """Return the clients of ``queues``, which share a virtual host. Raises ``ClusterError``.

        Shovels whose names start with ``shovel_prefix`` are excluded.
        """
        consumed = {queue.name for queue in queues if queue.consumers}
        has_publishers = any(queue.publish_rate for queue in queues)
        if not consumed and not has_publishers:
            return cls()
        clients = cluster.clients()
        vhost_query = replace(ALL, vhost=queues[0].vhost)
        queue_filter = queues[0].name if len(queues) == 1 else ""
        consumers = [
            item
            for item in (clients.consumers(replace(vhost_query, queue=queue_filter)).rows if consumed else ())
            if item.queue in consumed
            and not (shovel_prefix and item.name.startswith(client_name(shovel_prefix)))
        ]
        publishers = (
            _publishing_connections(clients, replace(vhost_query, queue=queue_filter))
            if has_publishers
            else []
        )
        return cls(
            _client_labels(consumers),
            {
                queue: format_names(_client_labels(item for item in consumers if item.queue == queue))
                for queue in {item.queue for item in consumers}
            },
            _client_labels(publishers),
        )

    def describe(self) -> Iterator[str]:
        """Yield a short phrase each for the consumers and the publishers."""
        if self.consumers:
            yield _("consumed by %s") % format_names(self.consumers)
        if self.publishers:
            text = ngettext(
                "still receiving messages from %s",
                "still receiving messages from one of %s",
                len(self.publishers),
            )
            yield text % format_names(self.publishers)


def wait_for_statistics(
    cluster: Cluster, queues: Iterable[Queue], is_ready: Callable[[Queue], bool]
) -> list[Queue]:
    """Read ``queues`` again until each ``is_ready``, or until RabbitMQ must have emitted its statistics."""
    current = list(queues)
    deadline = clock.monotonic() + STATISTICS_TIMEOUT_S
    while not all(map(is_ready, current)) and clock.monotonic() < deadline:
        clock.sleep(STATISTICS_POLL_INTERVAL_S)
        listed = {queue.key: queue for queue in cluster.snapshot().queues}
        current = [queue if is_ready(queue) else listed.get(queue.key, queue) for queue in current]
    return current


def with_known_counts(cluster: Cluster, queues: Iterable[Queue]) -> list[Queue]:
    """Return ``queues``, with the leaders and current counts of those that are too new to have statistics."""
    # RabbitMQ can list a new queue without its node, as if it had no leader.
    queues = wait_for_statistics(
        cluster, queues, lambda queue: queue.led or queue.state != "running" or not queue.lacks_statistics
    )
    with cluster.batch():
        return [cluster.recount(queue) if queue.led and queue.lacks_statistics else queue for queue in queues]


def _has_final_size(queue: Queue) -> bool:
    if queue.type == "stream" and queue.bytes is None:  # RabbitMQ never reports its size.
        return True
    return bool(queue.messages) and queue.bytes is not None  # The statistics can predate the messages.


def read_sizes(cluster: Cluster, queues: Sequence[Queue]) -> dict[str, Count]:
    """Return the bytes in each of ``queues`` by name. Only the statistics have them, which a new queue lacks."""
    filled = {queue.key for queue in queues if queue.messages != 0}
    listed = [queue for queue in cluster.snapshot().queues if queue.key in filled] if filled else []
    listed = wait_for_statistics(cluster, listed, _has_final_size)
    sizes = {queue.name: UNKNOWN if queue.key in filled else ZERO for queue in queues}
    return sizes | {queue.name: queue.byte_count for queue in listed}


def move_refusal(queue: Queue, *, copies_streams: bool = False) -> str | None:
    """Return the reason why a queue from ``with_known_counts`` cannot be moved, or None."""
    if queue.is_internal:
        return _("The console uses this queue for its own tasks.")
    if queue.is_task_stream:
        return _(
            "This stream describes the tasks of this cluster. Follow the task events at the destination."
        )
    if queue.mqtt_role:
        return _("This queue stores MQTT sessions or retained messages. Back it up and restore it instead.")
    if queue.type == "stream" and not copies_streams:
        return _(
            "A stream can be copied only to the embedded cluster, with an administrator's access to the source."
        )
    if queue.exclusive or queue.auto_delete:
        return _(
            "Exclusive and auto-delete queues are deleted with their clients, which declare new ones when "
            "they reconnect."
        )
    if queue.name.startswith(RESERVED_PREFIX):
        return _("This queue is server-named, so no queue with the same name can be declared.")
    if queue.type not in supported.QUEUE_TYPES:
        return _("The queue type %s is not supported.") % queue.type
    if not queue.led or queue.messages is None:
        return _("The queue has no leader, so its messages cannot be consumed.")
    if queue.is_paused or queue.is_breaker_open:
        return _("The queue is paused or its circuit breaker is open. Resume its deliveries first.")
    return None


def describe_blocked_messages(queues: Sequence[Queue]) -> Iterator[str]:
    """Yield the cause and the remedy for the queues that no shovel can be shown to empty."""
    yield from format_if_any(
        _(
            "These queues hold messages that are neither ready nor unacked, and cannot be moved yet: %s. Wait for "
            "their delayed retries, or give their dead-letter exchange a bound queue that has room."
        ),
        (queue_name(*queue.key) for queue in queues if queue.type != "stream" and queue.held_count.value),
    )
    yield from format_if_any(
        _(
            "The broker did not confirm the totals of these queues: %s. Check that their leaders respond, and "
            "that the console's user can open their virtual host over AMQP."
        ),
        (queue_name(*queue.key) for queue in queues if queue.messages is None),
    )


def compressed_batch_risks(rabbitmq: Cluster, queues: Iterable[Queue]) -> Iterator[Effect]:
    """Yield a risk for each stream that may have compressed batches. Publishes to a copy can hide their absence."""
    streams = [queue for queue in queues if queue.type == "stream"]
    if not streams:
        return
    plugins = rabbitmq.installation().plugins  # Without statistics, RabbitMQ lists none.
    if not plugins or any(name.startswith("rabbitmq_stream") for name in plugins):
        text = _(
            "Compressed batches in the stream %s are not copied, and cannot be detected. Accept this risk if no "
            "stream protocol client compresses its messages, or if they have all been read."
        )
        for stream in streams:
            yield side_effect("drop", "compressed", text % queue_name(*stream.key), stream.key)


def unknown_argument_warnings(queues: Iterable[Queue] = (), items: Sequence[Item] = ()) -> Iterable[str]:
    """Warn about the unknown arguments of ``queues``, and of the exchanges and bindings among ``items``."""
    text = _(
        "These arguments are unknown, and may lose their effect: %s. Check that nothing depends on them."
    )
    return format_if_any(
        text, (*supported.unknown_queue_arguments(queues), *supported.unknown_routing_arguments(items))
    )


def stream_warnings(queues: Iterable[Queue]) -> Iterator[str]:
    """Warn about the changes that the readers of copied streams see."""
    if names := [queue.name for queue in queues if queue.type == "stream"]:
        yield _(
            "These streams are copied, and stay in the source: %s. Their messages get new offsets and write times, "
            "so retention by age starts again, and readers cannot resume at a stored offset or time."
        ) % format_names(names)


def delivery_limit_warnings(queues: Iterable[Queue], types: Mapping[str, object]) -> Iterator[str]:
    """Warn about queues that gain the default delivery limit. ``types`` has the new types by queue name."""
    names = [
        queue.name
        for queue in queues
        if types.get(queue.name) == "quorum" != queue.arguments.get("x-queue-type")
        and "x-delivery-limit" not in queue.arguments
    ]
    if names:
        yield _(
            "Since RabbitMQ 4.0, quorum queues drop or dead-letter a message that is requeued more than 20 "
            "times, unless a policy sets delivery-limit. This may be new for: %s."
        ) % format_names(names)


def nack_risks(
    source: Cluster, target: Cluster, queues: Iterable[Queue], target_vhost: str = ""
) -> Iterator[Effect]:
    """Yield a risk if ``queues`` lose their unlimited nacks. By default, their virtual hosts keep their names."""
    text = _(
        "A nack counts toward the delivery limit only at the destination. Raise delivery-limit there, or on "
        "the embedded cluster, give the virtual host the tag unlimited-nacks."
    )
    for vhost in sorted({queue.vhost for queue in queues if queue.type == "quorum"}):
        if source.has_unlimited_nacks(vhost) and not target.has_unlimited_nacks(target_vhost or vhost):
            yield side_effect("drop", "nacks", text, (vhost, None))


def target_queue_type(queue: Queue, requested: str) -> str:
    """Return the queue's type in RabbitMQ: ``requested``, if possible.

    Quorum queues must be durable and do not support ``x-max-priority``.
    """
    if queue.type == "stream":
        return "stream"
    if not queue.durable or queue.auto_delete:
        return "classic"
    if requested:
        return requested
    return "quorum" if queue.replicated and "x-max-priority" not in queue.arguments else "classic"


def estimate_duration(messages: int) -> str:
    """Return the formatted time that a shovel needs for ``messages``."""
    return duration(max(1, messages / SHOVEL_MESSAGES_PER_S))


def read_exchanges(topology: Topology, vhost: str) -> dict[str, ExchangeRow]:
    return {row.name: row for row in all_rows(topology.exchanges, replace(ALL, vhost=vhost))}


def read_bindings(topology: Topology, vhost: str) -> list[Binding]:
    return all_rows(lambda query: topology.bindings(vhost, query=query))


class IncomingRoutes:
    """Finds the routes into queues. It lists the exchanges of a virtual host once. Raises ``ClusterError``."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._read_exchanges = cache(partial(read_exchanges, topology))

    def find(self, queue: Queue) -> tuple[list[str], list[Binding]]:
        """Return the exchanges and bindings that route to a queue, also through other and alternate exchanges."""
        primaries = [row for row in self._read_exchanges(queue.vhost).values() if row.alternate]
        bindings: list[Binding] = []
        destinations: list[tuple[ResourceKind, str]] = [(ResourceKind.QUEUE, queue.name)]
        for destination in destinations:  # the list grows during the loop
            incoming = self._topology.bindings(queue.vhost, destination=destination).rows
            bindings += incoming
            sources = [row.name for row in primaries if (ResourceKind.EXCHANGE, row.alternate) == destination]
            for name in (*sources, *(binding.source for binding in incoming)):
                if (ResourceKind.EXCHANGE, name) not in destinations:
                    destinations.append((ResourceKind.EXCHANGE, name))
        return [name for _kind, name in destinations[1:]], bindings

    def list_clients(self, queue: Queue, endpoints: Sequence[Endpoint]) -> list[str]:
        """Return the clients of the ``endpoints`` that use ``queue``, directly or through exchanges."""
        # The default exchange ("") and an unknown target (None) reach every queue.
        exchanges: set[str | None] = {"", None}
        if any(endpoint.exchange for endpoint in endpoints):
            exchanges.update(self.find(queue)[0])
        return list(
            dict.fromkeys(
                endpoint.client
                for endpoint in endpoints
                if (endpoint.queue == queue.name if endpoint.queue else endpoint.exchange in exchanges)
            )
        )


def describe_retries(*, keeps_exchanges: bool) -> Iterator[str]:
    """Yield the plan lines about retries of transferred messages."""
    yield _(
        "Delivery counts restart. The x-death header is kept, but after a transfer over AMQP 0-9-1, RabbitMQ 3.13 "
        "and later can restart its counts. A failing message then gets more retries."
    )
    if not keeps_exchanges:
        yield (
            _(
                "Transferred messages can name an exchange %s..., which routes retries to their queue and is "
                "deleted with it. Applications that publish retries to a message's exchange need write "
                "permission for it."
            )
            % MOVE_PREFIX
        )


def retry_risks(
    source: Cluster,
    queues: Sequence[Queue],
    target: Cluster,
    to_vhost: str = "",
    *,
    keeps_routes: bool = False,
) -> Iterator[Effect]:
    """Yield a risk for each consumer that may publish to its queue's exchange, but not to that of a transfer.

    With ``keeps_routes``, messages from the default exchange keep it. Raises ``ClusterError``.
    """
    text = _(
        "User %(user)s in virtual host %(vhost)s cannot publish retries of transferred messages, so a framework "
        "such as Celery would discard them. Append |^%(prefix)s to its write permission on each cluster."
    )
    for vhost in sorted({queue.vhost for queue in queues}):
        names = {queue.name for queue in queues if queue.vhost == vhost}
        bindings = read_bindings(source.topology(), vhost)
        routes = {(item.source, item.destination) for item in bindings if item.destination in names}
        routes |= {("amq.default", name) for name in names if not keeps_routes}
        # A user that the target lacks is copied with its permissions.
        rows = source.administration().permissions(vhost=vhost)
        rows += target.administration().permissions(vhost=to_vhost or vhost)
        for user, row in {row.user: row for row in rows}.items():
            write = compile_stored(row.write or "^$")
            read = compile_stored(row.read or "^$")
            if not write.search(f"{MOVE_PREFIX}0") and any(
                write.search(exchange) and read.search(name) for exchange, name in routes
            ):
                values = {"user": user, "vhost": row.vhost, "prefix": MOVE_PREFIX}
                yield side_effect("drop", "retries", text % values, (vhost, None))


def queue_limit_refusal(cluster: Cluster, vhost: str, added: int) -> str | None:
    """Return the reason why ``max-queues`` does not allow ``added`` more queues in ``vhost``, or None."""
    row = next((row for row in cluster.administration().vhosts() if row.name == vhost), None)
    limit = row.limits.get("max-queues") if row else None
    if row is None or limit is None or not added or row.queues + added <= limit:
        return None
    return _(
        "The virtual host %(vhost)s is limited to %(limit)s queues (max-queues), but the operation needs "
        "%(needed)s. Raise the limit first."
    ) % {"vhost": vhost, "limit": f"{limit:,}", "needed": f"{row.queues + added:,}"}


def byte_limit_refusal(cluster: Cluster, vhost: str, count_added: Callable[[], Count]) -> str | None:
    """Return the reason why ``max-bytes`` does not allow more bytes in ``vhost``, or None.

    ``count_added`` can be slow, and is called only if there is a limit.
    """
    limits = next((row.limits for row in cluster.administration().vhosts() if row.name == vhost), {})
    if (limit := limits.get(MAX_BYTES)) is None or not (added := count_added()).may_be_positive:
        return None
    if not added.is_known:
        return _(
            "The virtual host %(vhost)s is limited to %(limit)s (max-bytes), and the size of the messages is not "
            "known. RabbitMQ reports no size for a stream, or if its statistics are disabled. Remove the limit "
            "during the move."
        ) % {"vhost": vhost, "limit": size(limit)}
    if (needed := sum_stored_bytes(cluster.snapshot().nodes, vhost) + added.known_part) <= limit:
        return None
    return _(
        "The virtual host %(vhost)s is limited to %(limit)s (max-bytes), but the operation needs "
        "%(needed)s. Raise the limit first."
    ) % {"vhost": vhost, "limit": size(limit), "needed": size(needed)}


def has_exchange(topology: Topology, vhost: str, exchange: str) -> bool:
    try:
        topology.exchange(vhost, exchange)
    except NotFound:
        return False
    return True


def _publishing_connections(clients: Clients, query: Query) -> list[Connection]:
    publishers = [item for item in clients.connections(query).rows if item.publish_rate]
    # A node tracks a limited number of routes, so the publishers of a queue may be unknown.
    return (
        publishers
        if publishers or not query.queue
        else _publishing_connections(clients, replace(query, queue=""))
    )


def _client_labels(endpoints: Iterable[Connection | Consumer]) -> tuple[str, ...]:
    return tuple(
        dict.fromkeys(f"{item.name} ({item.peer})" if item.name else item.peer for item in endpoints)
    )
