"""Lists all connections, channels or consumers for the management API, a bounded batch per call.

Connection and channel rows extend those of ``clients``. Every row has the ``address`` of its connection, in the
form ``peer:port -> local:port``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.rows import (
    ChannelDetails,
    ClientDetails,
    ConnectionDetails,
    ConsumerDetails,
    extend_row,
)
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.messages.table_values import Arguments, arguments_to_json
from brokers.embedded.engine.core.metadata.table_limits import check_table_size
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.management.clients import (
    ClientRows,
    ConnectionRates,
    channel_row,
    connection_row,
    consumers_of,
    group_of,
)
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.pacing import Pacer

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.consumer import Consumer
    from brokers.embedded.engine.node.listeners.amqp import AmqpSocket
    from brokers.embedded.engine.node.listeners.consumer_timeouts import AckTimeouts

BATCH_SIZE = 250
"""A node's batch ends with the connection that brings it to this many rows, or with this many consumers."""
CURSOR_STRIDE = 1 << 32
"""A cursor for consumers is a connection's serial number times this, plus the number of its listed consumers."""


class ClientDetailsApi(ManagementApi):
    """Lists connections, channels and consumers in batches, with the details that the management API needs.

    The cursor of a listing maps each node ID to the serial number of the last connection that was listed.
    """

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        ack_timeouts: AckTimeouts,
        client_rows: ClientRows,
    ) -> None:
        super().__init__(cluster, messaging)
        self._ack_timeouts = ack_timeouts
        self._client_rows = client_rows

    async def do_client_details(self, command: api.ListClientDetails) -> api.ClientBatch:
        answers, unresponsive = await self._calls.call_all(api.ClientDetailsHere.from_row(command))
        return api.ClientBatch(
            rows=[row for answer in answers.values() for row in answer.rows],
            next={str(node): answer.last for node, answer in answers.items() if answer.last},
            silent=unresponsive,
        )

    async def do_client_details_here(self, command: api.ClientDetailsHere) -> api.LocalClientBatch:
        kind = command.kind
        cursor = command.after
        me = str(self._local.me.id)
        if cursor and me not in cursor:
            return api.LocalClientBatch([], None)
        if kind == "consumers":
            return await self._consumer_batch(command, cursor.get(me, 0))
        batch = []
        size = 0
        last = None
        async for socket in self._iter_matching_sockets(command, cursor.get(me, 0)):
            if row_count := len(socket.connection.channels) if kind == "channels" else 1:
                batch.append(socket)
                size += row_count
            if size >= BATCH_SIZE:
                last = _get_socket_number(socket)
                break
        rows: list[ClientDetails] = []
        async for socket, meter in self._client_rows.measure(lambda: filter(_is_open, batch)):
            if kind == "connections":
                rows.append(self._connection_row(socket, meter))
            else:
                rows += [
                    self._channel_row(socket, channel, meter)
                    for channel in socket.connection.channels.values()
                ]
        return api.LocalClientBatch(rows, last)

    async def _consumer_batch(self, command: api.ClientDetailsHere, cursor: int) -> api.LocalClientBatch:
        serial, listed = divmod(cursor, CURSOR_STRIDE)
        batch: list[Consumer] = []
        last = None
        async for socket in self._iter_matching_sockets(command, serial - 1):
            first = listed if _get_socket_number(socket) == serial else 0
            end = first + BATCH_SIZE - len(batch)
            batch += islice(_consumers(socket, command.queue), first, end)
            if len(batch) == BATCH_SIZE:
                last = _get_socket_number(socket) * CURSOR_STRIDE + end
                break
        return api.LocalClientBatch(await self._consumer_rows(batch), last)

    async def _iter_matching_sockets(
        self, command: api.ClientDetailsHere, after: int
    ) -> AsyncIterator[AmqpSocket]:
        """Yield the matching connections in the order in which they were opened."""
        pacer = Pacer()
        for socket in list(self._sockets.by_connection.values()):
            await pacer.pace()
            connection = socket.connection
            if (
                command.address in ("", connection.peer)
                and command.id in ("", socket.id)
                and command.vhost in ("", connection.vhost)
                and command.user in ("", connection.user)
                and _is_open(socket)
                and _get_socket_number(socket) > after
            ):
                yield socket

    def _connection_row(self, socket: AmqpSocket, meter: ConnectionRates) -> ConnectionDetails:
        connection = socket.connection
        return extend_row(
            connection_row(self._local.me.name, socket, meter),
            ConnectionDetails,
            address=connection.peer,
            client_properties=_listed_table(connection.client_properties),
            channel_max=connection.channel_max,
            frame_max=connection.frame_max,
            tls_session=socket.tls_session,
            unsent_bytes=socket.unsent_bytes,
        )

    def _channel_row(self, socket: AmqpSocket, channel: Channel, meter: ConnectionRates) -> ChannelDetails:
        tx = channel.tx
        return extend_row(
            channel_row(self._local.me.name, socket, channel, meter),
            ChannelDetails,
            address=socket.connection.peer,
            uncommitted_messages=0 if tx is None else len(tx.publishes),
            uncommitted_acks=0 if tx is None else tx.settlement_count,
        )

    async def _consumer_rows(self, consumers: list[Consumer]) -> list[ConsumerDetails]:
        settings = (self._queues.settings(group_of(consumer)) for consumer in consumers)
        active = {}
        if any(queue_settings is not None and queue_settings.single_active for queue_settings in settings):
            answers, _ = await self._calls.call_all(api.ActiveConsumersHere())
            active = {group: (node, handle) for answer in answers.values() for group, node, handle in answer}
        return [self._consumer_row(consumer, active.get(group_of(consumer))) for consumer in consumers]

    def _consumer_row(self, consumer: Consumer, single_active: tuple[int, int] | None) -> ConsumerDetails:
        connection = consumer.channel.connection
        is_active = single_active == (self._local.me.id, consumer.handle)
        return ConsumerDetails(
            address=connection.peer,
            node=self._local.me.name,
            user=connection.user,
            vhost=connection.vhost,
            channel=consumer.channel.number,
            tag=consumer.tag,
            queue=consumer.queue.name,
            no_ack=consumer.no_ack,
            exclusive=consumer.exclusive,
            prefetch=consumer.own_prefetch,
            arguments=_listed_table(consumer.arguments),
            timeout_ms=self._ack_timeouts.timeout_of(consumer),
            activity="up" if single_active is None else "single_active" if is_active else "waiting",
        )


def _is_open(socket: AmqpSocket) -> bool:
    """Return whether the socket belongs to an application that has opened a virtual host and is being served."""
    connection = socket.connection
    return (
        connection.is_running
        and not connection.is_close_pending
        and connection.vhost not in ("", CONSOLE_VHOST)
    )


def _get_socket_number(socket: AmqpSocket) -> int:
    return int(socket.id.rpartition("-")[2])


def _listed_table(table: Arguments) -> dict[str, object]:
    """Encode a client's table, unless it is so large that a batch of them could stall the node."""
    try:
        check_table_size(table, "a listed table")
    except AmqpError:
        return {"truncated": True}
    return arguments_to_json(table)


def _consumers(socket: AmqpSocket, queue: str) -> Iterator[Consumer]:
    return (consumer for consumer in consumers_of(socket.connection) if queue in ("", consumer.queue.name))
