"""Lists the connections, channels and consumers of this node for the control API.

The rows use only counters that are maintained anyway, and rates are sampled only while they are being
requested.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from brokers.embedded.engine.control import api, rows
from brokers.embedded.engine.control.listing import MAX_PAGE_SIZE, Listing, Query, select
from brokers.embedded.engine.control.protocol import ControlError, not_found
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import ClientConnection
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, QueueInfo
from brokers.embedded.engine.core.queue.consumers import ConsumerKey
from brokers.embedded.engine.core.queue_protocol.proxy_consumers import consumer_number
from brokers.embedded.engine.management.base import Component, ManagementApi
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.listeners.counters import Rates

if TYPE_CHECKING:
    from brokers.embedded.engine.node.listeners.amqp import AmqpSocket


ActiveConsumers = dict[int, ConsumerKey]
"""The single active consumer of each queue, by the queue's Raft group ID."""

QueueGroups = frozenset[int] | None
"""The queues whose consumers are selected, or None for all queues."""

SocketSelector = Callable[[], Iterable["AmqpSocket"]]

SAMPLE_MAX_AGE_S = 15.0
"""Samples older than this are discarded."""
FIRST_SAMPLE_INTERVAL_S = 0.4
"""Duration of the measurement for a request that finds no recent samples."""
MIN_SAMPLE_INTERVAL_S = 1.0
YIELD_AFTER_CONNECTIONS = 128
_MAX_PROPERTY_LENGTH = 200
"""Client properties are truncated to this many characters."""


class ConnectionRates:
    """The per-second rates of one connection and of each of its channels and consumers."""

    __slots__ = ("at", "parts", "rates")

    def __init__(self, connection: Connection, now: float) -> None:
        self.at = now
        self.rates = Rates(_counts(connection))
        self.parts: dict[object, Rates] = {}
        self._measure(connection, 0.0)

    def sample(self, connection: Connection, now: float) -> None:
        seconds = now - self.at
        self.at = now
        self.rates.sample(_counts(connection), seconds)
        self._measure(connection, seconds)

    def _measure(self, connection: Connection, seconds: float) -> None:
        previous, self.parts = self.parts, {}
        for channel in connection.channels.values():
            self._sample_part(
                previous, channel.number, (channel.published, channel.delivered, channel.acked), seconds
            )
            for consumer in channel.consumers.values():
                key = channel.number, consumer.tag
                self._sample_part(previous, key, (consumer.delivered, consumer.acked), seconds)

    def _sample_part(
        self, previous: dict[object, Rates], key: object, counts: tuple[int, ...], seconds: float
    ) -> None:
        rates = self.parts[key] = previous.get(key) or Rates(counts)
        if seconds and key in previous:
            rates.sample(counts, seconds)

    def rates_of(self, key: object, size: int) -> list[float]:
        """Return the rates of a channel or consumer, or zeros if it has not been sampled yet."""
        rates = self.parts.get(key)
        return [0.0] * size if rates is None else rates.now()


class ClientRows(Component):
    """Builds the connection, channel and consumer rows of this node."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        row_of_queue: Callable[[QueueInfo], rows.Queue],
    ) -> None:
        super().__init__(cluster, messaging)
        self._row_of_queue = row_of_queue
        self._traffic = self._broker.traffic
        self._meters: WeakKeyDictionary[AmqpSocket, ConnectionRates] = WeakKeyDictionary()
        self._last_request_at = 0.0
        self._all_sampled_at = 0.0

    async def connections(self, query: Query) -> list[rows.Connection]:
        """Return the open connections, oldest first. With ``query.queue``, only that queue's publishers."""
        groups = self._matching_groups(query) if query.queue else None
        return [
            connection_row(self._local.me.name, socket, meter)
            async for socket, meter in self.measure(lambda: self._clients(query))
            if groups is None
            or any(not groups.isdisjoint(flow.queues) for flow in self._traffic.flows_of(socket.connection))
        ]

    async def channels(self, query: Query) -> list[rows.Channel]:
        return [
            channel_row(self._local.me.name, socket, channel, meter)
            async for socket, meter in self.measure(lambda: self._clients(query))
            for channel in list(socket.connection.channels.values())
        ]

    async def consumers(self, query: Query, active: ActiveConsumers) -> list[rows.Consumer]:
        """Return the matching consumers. ``active`` identifies the single active consumers."""
        groups = self._matching_groups(query) if query.queue else None
        return [
            self._consumer_row(socket, consumer, meter, active)
            async for socket, meter in self.measure(lambda: self._clients(query, groups))
            for consumer in consumers_of(socket.connection, groups)
        ]

    def _matching_groups(self, query: Query) -> frozenset[int]:
        """Return the Raft group IDs of the queues that match the queue name and vhost in ``query``."""
        vhosts = self._metadata.state.vhosts.values()
        return frozenset(
            vhost.queues[query.queue].group
            for vhost in vhosts
            if query.vhost in ("", vhost.name) and query.queue in vhost.queues
        )

    async def measure(self, sockets: SocketSelector) -> AsyncIterator[tuple[AmqpSocket, ConnectionRates]]:
        """Yield the selected connections with up-to-date rates."""
        interval_s = MIN_SAMPLE_INTERVAL_S
        now = self._scheduler.now()
        is_stale = now - self._last_request_at > SAMPLE_MAX_AGE_S
        if is_stale:
            self._meters.clear()
        if is_stale or now - self._all_sampled_at > SAMPLE_MAX_AGE_S:
            # The next request may select other connections, which would appear idle without a sample.
            self._all_sampled_at = now
            async for _ in self._iter_sampled_sockets(
                lambda: list(self._sockets.by_connection.values()), interval_s
            ):
                pass
        if is_stale:
            await asyncio.sleep(FIRST_SAMPLE_INTERVAL_S)
            interval_s = FIRST_SAMPLE_INTERVAL_S / 2
        self._last_request_at = self._scheduler.now()
        async for measured in self._iter_sampled_sockets(sockets, interval_s):
            yield measured

    async def _iter_sampled_sockets(
        self, sockets: SocketSelector, interval_s: float
    ) -> AsyncIterator[tuple[AmqpSocket, ConnectionRates]]:
        for visited, socket in enumerate(sockets(), 1):
            meter = self._meters.get(socket)
            now = self._scheduler.now()
            if meter is None:
                meter = self._meters[socket] = ConnectionRates(socket.connection, now)
            elif now - meter.at >= interval_s:
                meter.sample(socket.connection, now)
            yield socket, meter
            if not visited % YIELD_AFTER_CONNECTIONS:
                await asyncio.sleep(0)

    def _clients(self, query: Query, groups: QueueGroups = None) -> Iterator[AmqpSocket]:
        for socket in sorted(self._sockets.by_connection.values(), key=lambda socket: socket.connected_at):
            connection = socket.connection
            if (
                connection.vhost not in ("", CONSOLE_VHOST)
                and not connection.is_closed
                and query.connection in ("", socket.id)
                and query.vhost in ("", connection.vhost)
                and query.user in ("", connection.user)
                and query.node in ("", self._local.me.name)
                and (groups is None or any(consumers_of(connection, groups)))
            ):
                yield socket

    def _consumer_row(
        self, socket: AmqpSocket, consumer: Consumer, meter: ConnectionRates, active: ActiveConsumers
    ) -> rows.Consumer:
        channel = consumer.channel
        connection = channel.connection
        group = group_of(consumer)
        info = self._metadata.state.by_group.get(group)
        is_active = active.get(group) in (None, (self._local.me.id, consumer.handle))
        delivered, acked = meter.rates_of((channel.number, consumer.tag), 2)
        now = self._scheduler.running_time()
        busy = round(max(0.0, now - consumer.busy_since), 1) if consumer.unsettled else None
        if busy and info is not None and self._row_of_queue(info).evidence.holds_only_scheduled:
            busy = None
        settled = consumer.last_settled
        return rows.Consumer(
            node=self._local.me.name,
            user=connection.user,
            vhost=connection.vhost,
            peer=_client_address(connection),
            connection=socket.id,
            channel=channel.number,
            tag=consumer.tag,
            queue=info.name if info is not None else consumer.queue.name,
            name=connection_name(connection),
            no_ack=consumer.no_ack,
            exclusive=consumer.exclusive,
            active=is_active,
            priority=_int_or_zero(consumer.arguments.get("x-priority", 0)),
            prefetch=consumer.prefetch,
            protocol=socket.connection.protocol,
            outstanding=consumer.unsettled,
            delivered=consumer.delivered,
            acked=consumer.acked,
            deliver_rate=delivered,
            ack_rate=acked,
            last_ack_age=None if settled is None else round(max(0.0, now - settled), 1),
            oldest_age=busy,
            processing_time=self._processing_time(consumer),
        )

    def _processing_time(self, consumer: Consumer) -> rows.Percentiles | None:
        proxy = self._queues.proxies.get(group_of(consumer))
        if proxy is None or (proxied := proxy.consumers.by_number.get(consumer_number(consumer))) is None:
            return None
        return rows.Percentiles.from_summary(proxied.processing_times.summarize(proxy.measurements.clock()))


def group_of(consumer: Consumer) -> int:
    """Return the Raft group ID of the consumer's queue, or 0 for direct reply-to, which has no queue."""
    return getattr(consumer.queue, "group", 0)


def consumers_of(connection: Connection, groups: QueueGroups = None) -> Iterator[Consumer]:
    for channel in list(connection.channels.values()):
        for consumer in list(channel.consumers.values()):
            # ``queue`` is unset while the broker has not accepted the subscription.
            if hasattr(consumer, "queue") and (groups is None or group_of(consumer) in groups):
                yield consumer


def _counts(connection: Connection) -> tuple[int, ...]:
    counts = connection.counts
    return counts.received, counts.sent, counts.publish, counts.deliver, counts.ack


def _client_address(connection: Connection) -> str:
    return connection.peer.partition(" -> ")[0]


def connection_row(node_name: str, socket: AmqpSocket, meter: ConnectionRates) -> rows.Connection:
    connection = socket.connection
    client = connection.client_properties
    channels = list(connection.channels.values())
    received, sent, published, delivered, acked = meter.rates.now()
    return rows.Connection(
        id=socket.id,
        node=node_name,
        user=connection.user,
        vhost=connection.vhost,
        peer=_client_address(connection),
        state=_state(connection),
        name=connection_name(connection),
        product=_text(client.get("product")),
        version=_text(client.get("version")),
        platform=_text(client.get("platform")),
        tls=connection.tls,
        mechanism=connection.mechanism,
        heartbeat=connection.heartbeat,
        connected_at=round(socket.connected_at, 3),
        channels=len(channels),
        consumers=sum(len(channel.consumers) for channel in channels),
        unacked=sum(len(channel.unacked) for channel in channels),
        received_bytes=connection.counts.received,
        sent_bytes=connection.counts.sent,
        receive_rate=received,
        send_rate=sent,
        publish_rate=published,
        deliver_rate=delivered,
        ack_rate=acked,
        protocol=connection.protocol,
    )


def channel_row(node_name: str, socket: AmqpSocket, channel: Channel, meter: ConnectionRates) -> rows.Channel:
    published, delivered, acked = meter.rates_of(channel.number, 3)
    return rows.Channel(
        connection=socket.id,
        number=channel.number,
        node=node_name,
        user=socket.connection.user,
        vhost=socket.connection.vhost,
        peer=_client_address(socket.connection),
        prefetch=channel.prefetch,
        shared_prefetch=channel.shared_prefetch.limit,
        consumers=len(channel.consumers),
        unacked=len(channel.unacked),
        unconfirmed=channel.confirms.outstanding if channel.confirms is not None else 0,
        confirms=channel.confirms is not None,
        transactional=channel.tx is not None,
        published=channel.published,
        delivered=channel.delivered,
        acked=channel.acked,
        publish_rate=published,
        deliver_rate=delivered,
        ack_rate=acked,
    )


def _state(connection: Connection) -> rows.ConnectionState:
    if not connection.is_running:
        return "closing"
    if connection.alarm:
        return "blocked"
    return "flow" if connection.is_blocked or connection.is_throttled else "running"


def connection_name(connection: ClientConnection) -> str:
    """Return the name that an AMQP client has chosen, or the ID of an MQTT client."""
    properties = connection.client_properties
    return _text(properties.get("connection_name", properties.get("client_id")))


def _text(value: object) -> str:
    return "" if value is None else str(value)[:_MAX_PROPERTY_LENGTH]


def _int_or_zero(value: object) -> int:
    return int(value) if isinstance(value, int) else 0  # A client may have sent a boolean.


MAX_PAGE_OFFSET = 1_000_000


class ClientsApi(ManagementApi):
    """Client listings. The called node collects rows from all nodes and merges them into one page."""

    def __init__(
        self, cluster: ClusterComponents, messaging: MessagingComponents, client_rows: ClientRows
    ) -> None:
        super().__init__(cluster, messaging)
        self._rows = client_rows

    async def do_list_connections(self, command: api.ListConnections) -> Listing[rows.Connection]:
        return await self._list_cluster_wide("connections", command)

    async def do_list_channels(self, command: api.ListChannels) -> Listing[rows.Channel]:
        return await self._list_cluster_wide("channels", command)

    async def do_list_consumers(self, command: api.ListConsumers) -> Listing[rows.Consumer]:
        return await self._list_cluster_wide("consumers", command, await self._active_consumers())

    async def _list_cluster_wide[Record](
        self,
        kind: api.ClientKind,
        command: api.ClientsQuery[Listing[Record]],
        active: Sequence[api.ActiveConsumer] = (),
    ) -> Listing[Record]:
        query = command.query
        query = replace(query, first=min(query.first, MAX_PAGE_OFFSET), count=min(query.count, MAX_PAGE_SIZE))
        # The page can only contain rows that are among the first ``first + count`` rows of some node.
        node_query = replace(query, first=0, count=query.first + query.count)
        answers, unresponsive = await self._calls.call_all(api.ClientsHere(node_query, kind, active))
        parts = [command.parse_result({"rows": part.rows, "total": part.total}) for part in answers.values()]
        page, _ = select(
            (row for part in parts for row in part.rows), replace(query, search="", **_UNFILTERED)
        )
        return Listing(page, sum(part.total for part in parts), unresponsive)

    async def do_clients_here(self, command: api.ClientsHere) -> Listing[Any]:
        query = command.query
        matching: Sequence[object]
        if command.kind == "connections":
            # A connection row has no ``connection`` or ``queue`` field, and both filters are already applied.
            matching = await self._rows.connections(query)
            query = replace(query, connection="", queue="")
        elif command.kind == "channels":
            matching = await self._rows.channels(query)
        else:
            matching = await self._rows.consumers(query, _by_group(command.active))
        return Listing(*select(matching, query))

    # -- single active consumers ----------------------------------------------------------------------

    def _has_single_active_consumer_queue(self) -> bool:
        settings = self._queues.settings
        return any(
            queue_settings.single_active
            for info in self._state.queues()
            if (queue_settings := settings(info.group)) is not None
        )

    async def _active_consumers(self) -> list[api.ActiveConsumer]:
        if not self._has_single_active_consumer_queue():
            return []
        answers, _ = await self._calls.call_all(api.ActiveConsumersHere())
        return [entry for answer in answers.values() for entry in answer]

    async def do_active_consumers_here(self, command: api.ActiveConsumersHere) -> list[api.ActiveConsumer]:
        return [
            (replica.group, *active.key)
            for replica, leader in self._queues.leaders.all()
            if leader.dispatcher.consumers.is_single_active
            and (active := leader.dispatcher.consumers.active) is not None
        ]

    # -- single connections ---------------------------------------------------------------------------

    async def do_client(self, command: api.GetClient) -> rows.Client:
        connection_id = command.id
        owner = self._find_owner_node(connection_id)
        if owner != self._local.me.id:
            return await self._calls.call_node(owner, command)
        query = Query(connection=connection_id)
        active = _by_group(await self._active_consumers())
        connections = await self._rows.connections(query)
        if not connections:
            raise _connection_not_found(connection_id)
        channels = await self._rows.channels(query)
        consumers = await self._rows.consumers(query, active)
        return rows.Client(connections[0], tuple(channels), tuple(consumers))

    async def do_close_connection(self, command: api.CloseConnection) -> None:
        connection_id = command.id
        reason = command.reason
        owner = self._find_owner_node(connection_id)
        if owner != self._local.me.id:
            await self._calls.call_node(owner, command)
            return
        broker = self._broker
        if not broker.disconnect(
            lambda c: broker.connections.get(c) == connection_id and c.vhost != CONSOLE_VHOST, reason
        ):
            raise _connection_not_found(connection_id)

    async def do_client_acts(self, command: api.ListClientActions) -> api.ClientActions:
        answers, _ = await self._calls.call_all(api.ClientActionsHere(command.since))
        return api.ClientActions(
            rows=sorted((row for part in answers.values() for row in part), key=lambda row: row.at)
        )

    async def do_client_acts_here(self, command: api.ClientActionsHere) -> list[rows.ClientAction]:
        return self._broker.activity.since(command.since)

    async def do_refused_data(self, command: api.ListRefusedData) -> Listing[rows.RefusedData]:
        answers, silent = await self._calls.call_all(api.RefusedDataHere())
        refusals = [row for part in answers.values() for row in part]
        refusals.sort(key=lambda row: row.refusal.last_at, reverse=True)
        return Listing(refusals, len(refusals), silent)

    async def do_refused_data_here(self, command: api.RefusedDataHere) -> list[rows.RefusedData]:
        return self._broker.refusals.report_data()

    def _find_owner_node(self, connection_id: str) -> int:
        """Return the node that owns a connection ID. Raise ControlError ``not-found`` if it is unreachable."""
        boot, _, _ = connection_id.partition("-")
        nodes = self._state.nodes.values()
        owner = next((node.id for node in nodes if f"{node.boot:016x}" == boot), None)
        if owner is None or (owner != self._local.me.id and owner not in self._peers.connections):
            raise _connection_not_found(connection_id)
        return owner


_UNFILTERED: dict[str, Any] = dict.fromkeys(("vhost", "user", "node", "state", "connection", "queue"), "")
"""Clears the filters that the nodes have already applied."""


def _connection_not_found(connection_id: str) -> ControlError:
    return not_found(coded_text(TextCode.CONNECTION_NOT_FOUND, name=repr(connection_id)))


def _by_group(consumers: Iterable[api.ActiveConsumer]) -> ActiveConsumers:
    return {group: (node, handle) for group, node, handle in consumers}
