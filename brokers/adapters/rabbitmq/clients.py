"""Lists the connections, channels and consumers of a RabbitMQ cluster.

RabbitMQ collects statistics per channel, not per consumer. A consumer that is alone on its channel, as most
are, gets the channel's metrics. For consumers that share a channel, only the channel's idle time is known.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from brokers.adapters.compat.releases import LATIN_1_HEADERS_SINCE, parse_release
from brokers.adapters.interfaces.clients import (
    Channel,
    Client,
    Clients,
    Connection,
    ConnectionState,
    Consumer,
    Publishers,
    RouteReport,
)
from brokers.adapters.listing import ALL, Listing, Query, paginate_rows
from brokers.adapters.rabbitmq import publishers, responses
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.protocols import AMQP_1_0, is_channelless, protocol_of
from brokers.adapters.rabbitmq.responses import NO_CHANNEL, count_of, rate_of
from brokers.adapters.rabbitmq.routes import RouteSampler
from brokers.adapters.statistics import total
from brokers.domain.errors import NotFound, RequestRejected
from brokers.domain.types import QueueKey
from brokers.text.translatable import gettext as _

MAX_REASON_BYTES: Final = 200
"""The maximum length of a connection's close reason. AMQP allows 255 bytes, including RabbitMQ's own prefix."""
MAX_SESSION_REQUESTS: Final = 50
"""The maximum number of AMQP 1.0 connections that are queried for their consumers. Each takes an HTTP request."""
_STATES: Final[Mapping[str, ConnectionState]] = {
    "blocked": "blocked",
    "flow": "flow",
    "closing": "closing",
    "closed": "closing",
}
"""Maps RabbitMQ's connection states to the console's. Any other state is shown as running."""


class RabbitMQClients(Clients):
    """Lists and closes connections. A connection's ID is its name, which contains both endpoints."""

    def __init__(self, management: Management, routes: RouteSampler | None = None) -> None:
        self._routes = routes or RouteSampler(management)
        self._api = management
        self._get = management.get
        self._version = management.version
        self._delete = management.delete

    def connections(self, query: Query = ALL) -> Listing[Connection]:
        rows = self._get(list[responses.Connection], "connections")
        try:
            channels = self._get(list[responses.Channel], "channels")
        except RequestRejected:
            # Statistics are disabled. The connections are still listed, with unknown values.
            channels = []
        channels_by_connection = _by_connection(_parse_channels(channels))
        connections = [_parse_connection(row, channels_by_connection.get(row.name, ())) for row in rows]
        connections.sort(key=lambda row: (row.node, row.connected_at or 0.0))
        # RabbitMQ counts per channel and exchange only if rates_mode is "detailed", so the queue filter is
        # ignored.
        return paginate_rows(connections, replace(query, queue=""))

    def channels(self, query: Query = ALL) -> Listing[Channel]:
        rows = self._get(list[responses.Channel], "channels")
        return paginate_rows(_parse_channels(rows), query)

    def consumers(self, query: Query = ALL) -> Listing[Consumer]:
        vhost_path = ("vhosts", query.vhost) if query.vhost else ()
        rows = self._get(list[responses.Consumer], "consumers", *vhost_path[1:])
        channels = self._get(list[responses.Channel], *vhost_path, "channels")
        connections = self._get(list[responses.Connection], *vhost_path, "connections")
        rows = [row for row in rows if query.queue in ("", row.queue.name)]
        consumers = _parse_consumers(rows, channels, {row.name: row for row in connections})
        anonymous = [row for row in rows if row.channel_details == NO_CHANNEL]
        return paginate_rows([*consumers, *self._amqp10_consumers(anonymous, connections)], query)

    def exchange_publishers(self, vhost: str, exchange: str) -> Publishers:
        return publishers.exchange_publishers(self._api, vhost, exchange)

    def queue_publishers(self, queue: QueueKey) -> Publishers:
        return publishers.queue_publishers(self._api, queue)

    def routes(self, cursor: Mapping[str, float]) -> RouteReport | None:
        return self._routes.report(cursor)

    def client(self, connection: str) -> Client:
        row = self._get(responses.Connection, "connections", connection)
        if not row.node:
            # With statistics disabled, only the list has more than the connection's name.
            for listed_row in self._get(list[responses.Connection], "connections"):
                if listed_row.name == connection:
                    return Client(_parse_connection(listed_row, ()), (), ())
            raise NotFound(_("The connection %s is closed.") % connection)
        channel_rows = self._get(list[responses.Channel], "connections", connection, "channels")
        consumer_rows = [
            consumer_row
            for consumer_row in self._get(list[responses.Consumer], "consumers", row.vhost)
            if consumer_row.channel_details.connection_name == connection
        ]
        channels = _parse_channels(channel_rows)
        details = _parse_connection(row, channels)
        consumers = _parse_consumers(consumer_rows, channel_rows, {connection: row})
        links = self._read_links(row) if AMQP_1_0 in details.protocol and not channels else None
        consumers += links or ()
        # An empty list proves nothing for MQTT: QoS 0 subscriptions have no consumer.
        if details.consumers is None and (consumers or links is not None):
            details = replace(details, consumers=len(consumers))
        return Client(details, tuple(channels), tuple(consumers))

    def _amqp10_consumers(
        self, anonymous: Sequence[responses.Consumer], connections: Sequence[responses.Connection]
    ) -> list[Consumer]:
        """Return the AMQP 1.0 consumers, looking up the connections that ``/api/consumers`` omits for them."""
        vhosts = {row.queue.vhost for row in anonymous}
        candidates = [row for row in connections if AMQP_1_0 in protocol_of(row) and row.vhost in vhosts]
        links: dict[tuple[str, str, str], list[Consumer]] = defaultdict(list)
        unread = Counter(row.vhost for row in candidates)
        for connection in candidates[:MAX_SESSION_REQUESTS]:
            if (connection_links := self._read_links(connection)) is not None:
                unread[connection.vhost] -= 1
                for link in connection_links:
                    links[link.vhost, link.queue, link.tag].append(link)
        consumers = []
        for number, row in enumerate(anonymous):
            consumer = replace(_parse_consumer(row, None, None, None), channel=number, protocol=AMQP_1_0)
            if matches := links[consumer.vhost, consumer.queue, consumer.tag]:
                # A tag is unique only within its AMQP 1.0 session, so equal tags are paired arbitrarily.
                consumers.append(replace(matches.pop(), active=consumer.active, priority=consumer.priority))
            elif unread[consumer.vhost]:  # Otherwise the row belongs to a channel that has just closed.
                consumers.append(consumer)
        return consumers

    def _read_links(self, connection: responses.Connection) -> list[Consumer] | None:
        """Return the consumers of an AMQP 1.0 connection, or None if RabbitMQ does not list its sessions."""
        try:
            sessions = self._get(list[responses.Session], "connections", connection.name, "sessions")
        except NotFound, RequestRejected:  # The release is older than 4.1, or the connection has closed.
            return None
        return [
            _link_consumer(connection, session, link)
            for session in sessions
            for link in session.outgoing_links
        ]

    def close(self, connection: str, reason: str) -> None:
        truncated = " ".join(reason.split()).encode()[:MAX_REASON_BYTES].decode(errors="ignore")
        release = parse_release(self._version())
        # HTTP header values are sent as Latin-1.
        encoded = (
            truncated.encode("latin-1", "replace") if release >= LATIN_1_HEADERS_SINCE else truncated.encode()
        )
        self._delete("connections", connection, headers={"X-Reason": encoded.decode("latin-1")})


def _parse_connection(row: responses.Connection, open_channels: Sequence[Channel]) -> Connection:
    client = row.client_properties
    protocol = protocol_of(row)
    channels = (len(open_channels) or None) if row.channels is None else row.channels
    is_counted = bool(open_channels) or (channels == 0 and not is_channelless(protocol))
    return Connection(
        id=row.name,
        node=row.node,
        user=row.user,
        vhost=row.vhost,
        peer=row.peer,
        state=_STATES.get(row.state, "running"),
        name=row.client_name,
        product=str(client.product or ""),
        version=str(client.version or ""),
        platform=str(client.platform or ""),
        tls=row.ssl,
        mechanism=row.auth_mechanism,
        heartbeat=row.timeout,
        connected_at=row.connected_at / 1000 if row.connected_at else None,
        channels=channels,
        consumers=total(channel.consumers for channel in open_channels) if is_counted else None,
        unacked=total(channel.unacked for channel in open_channels) if is_counted else None,
        received_bytes=row.recv_oct,
        sent_bytes=row.send_oct,
        receive_rate=rate_of(row.recv_oct_details),
        send_rate=rate_of(row.send_oct_details),
        publish_rate=total(channel.publish_rate for channel in open_channels) if is_counted else None,
        deliver_rate=total(channel.deliver_rate for channel in open_channels) if is_counted else None,
        ack_rate=total(channel.ack_rate for channel in open_channels) if is_counted else None,
        protocol=protocol,
    )


def _parse_channels(rows: Iterable[responses.Channel]) -> list[Channel]:
    """Parse and sort channel rows, omitting just-opened channels that have no connection details yet."""
    channels = [_parse_channel(row, row.connection_details) for row in rows if row.connection_details]
    return sorted(channels, key=lambda row: (row.connection, row.number))


def _parse_channel(row: responses.Channel, connection: responses.ConnectionDetails) -> Channel:
    stats = row.message_stats
    has_statistics = row.consumer_count is not None
    return Channel(
        connection=connection.name,
        number=row.number,
        node=row.node,
        user=row.user,
        vhost=row.vhost,
        peer=connection.peer,
        prefetch=row.prefetch_count,
        shared_prefetch=row.global_prefetch_count,
        consumers=row.consumer_count,
        unacked=row.messages_unacknowledged,
        unconfirmed=row.messages_unconfirmed,
        confirms=row.confirm,
        transactional=row.transactional,
        published=count_of(stats.publish) if has_statistics else None,
        delivered=count_of(stats.deliver_get) if has_statistics else None,
        acked=count_of(stats.ack) if has_statistics else None,
        publish_rate=stats.publish_rate if has_statistics else None,
        deliver_rate=stats.deliver_rate if has_statistics else None,
        ack_rate=stats.ack_rate if has_statistics else None,
    )


def _parse_consumers(
    rows: Iterable[responses.Consumer],
    channels: Sequence[responses.Channel],
    connections: Mapping[str, responses.Connection],
) -> list[Consumer]:
    """Parse the consumers that belong to an AMQP 0-9-1 channel.

    ``connections`` maps names to connection details.
    """
    channels_by_key = {(channel.connection, channel.number): channel for channel in _parse_channels(channels)}
    idle = {
        (row.connection_details.name, row.number): _idle_seconds(row.idle_since)
        for row in channels
        if row.connection_details
    }
    return [
        _parse_consumer(
            row,
            channels_by_key.get(_channel_key(row)),
            idle.get(_channel_key(row)),
            connections.get(row.channel_details.connection_name),
        )
        for row in rows
        if row.channel_details != NO_CHANNEL
    ]


def _parse_consumer(
    row: responses.Consumer,
    channel: Channel | None,
    idle: float | None,
    connection: responses.Connection | None,
) -> Consumer:
    """Parse a consumer row. ``idle`` is its channel's idle time in seconds, or None if it is active."""
    channel_details = row.channel_details
    no_ack = not row.ack_required
    has_unacked = channel is not None and bool(channel.unacked) and not no_ack
    consumer = Consumer(
        connection=channel_details.connection_name,
        channel=channel_details.number,
        tag=row.consumer_tag,
        node=channel_details.node,
        user=channel_details.user,
        vhost=row.queue.vhost,
        queue=row.queue.name,
        peer=channel_details.peer,
        name=connection.client_name if connection else "",
        protocol=protocol_of(connection) if connection else "",
        no_ack=no_ack,
        exclusive=row.exclusive,
        active=row.active,
        priority=_int_or_zero(row.arguments.get("x-priority")),
        argument_names=tuple(row.arguments),
        prefetch=row.prefetch_count,
        outstanding=0 if no_ack else None,
        delivered=None,
        acked=None,
        deliver_rate=None,
        ack_rate=None,
        oldest_age=(idle or 0.0) if has_unacked else None,
    )
    if channel is None or channel.consumers != 1:
        return consumer
    return replace(
        consumer,
        outstanding=channel.unacked,
        delivered=channel.delivered,
        acked=channel.acked,
        deliver_rate=channel.deliver_rate,
        ack_rate=channel.ack_rate,
    )


def _link_consumer(
    connection: responses.Connection, session: responses.Session, link: responses.OutgoingLink
) -> Consumer:
    """Parse an outgoing link of an AMQP 1.0 session. RabbitMQ uses the link's handle as the consumer tag."""
    return Consumer(
        connection=connection.name,
        channel=session.channel_number,
        tag=str(link.handle),
        node=connection.node,
        user=connection.user,
        vhost=connection.vhost,
        queue=link.queue_name,
        peer=connection.peer,
        name=connection.client_name,
        no_ack=link.send_settled,
        protocol=protocol_of(connection),
        outstanding=session.outgoing_unsettled_deliveries if len(session.outgoing_links) == 1 else None,
        delivered=None,
        acked=None,
        deliver_rate=None,
        ack_rate=None,
    )


def _by_connection(channels: Iterable[Channel]) -> Mapping[str, list[Channel]]:
    grouped: dict[str, list[Channel]] = defaultdict(list)
    for channel in channels:
        grouped[channel.connection].append(channel)
    return grouped


def _channel_key(row: responses.Consumer) -> tuple[str, int]:
    return row.channel_details.connection_name, row.channel_details.number


def _int_or_zero(value: object) -> int:
    return value if isinstance(value, int) else 0


def _idle_seconds(since: str | None) -> float | None:
    """Return how long a channel has been idle. Timestamps without a time zone are UTC."""
    try:
        idle_since = datetime.fromisoformat(since or "")
    except ValueError:  # The channel is active, or RabbitMQ reports a placeholder.
        return None
    return max(
        0.0, time.time() - (idle_since if idle_since.tzinfo else idle_since.replace(tzinfo=UTC)).timestamp()
    )
