"""The hot loop that splits input into frames.

On the fast path, a complete ``basic.publish`` (method, header and one body frame) on an idle channel becomes
one call to its target, and single acks are batched per consumer. All other frames go to
``Connection.handle_frame``. Both paths must behave identically, so the fast path leaves anything unusual to
the slow path.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp.assembly import PUBLISH, accept_header
from brokers.embedded.engine.core.amqp.constants import FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_METHOD
from brokers.embedded.engine.core.amqp.errors import AmqpError, AuthorizationPending
from brokers.embedded.engine.core.amqp.frames import FRAME, frame_too_large, invalid_frame_end
from brokers.embedded.engine.core.amqp.limits import LARGE_BYTES
from brokers.embedded.engine.core.amqp.routes import PUBLISH_IDS, check_route
from brokers.embedded.engine.core.client import Outcome

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.channel import Channel
    from brokers.embedded.engine.core.amqp.connection import Connection
    from brokers.embedded.engine.core.amqp.consumer import Consumer

_METHOD: Final = struct.Struct(">BHII")
"""Frame header, class and method."""
_HEADER: Final = struct.Struct(">BHIIQ")
"""Frame header, class and weight, size of the body."""
_ACK_ARGUMENTS: Final = struct.Struct(">QB")
_PUBLISH: Final = 60 << 16 | 40
_NO_METHOD: Final = -1
"""A method ID that matches no frame. It disables the fast path for publishes while they are blocked."""
_ACK: Final = 60 << 16 | 80
_TX_COMMIT: Final = 90 << 16 | 20
_BASIC_HEADER: Final = 60 << 16
_CONTENT: Final = (FRAME_HEADER, FRAME_BODY)


def scan(connection: Connection, buf: bytes) -> tuple[int, int]:
    """Process the complete frames in ``buf``.

    Return the number of bytes consumed, and the number needed from there to continue. Raise ``AmqpError`` 501
    for a framing error, after which the stream cannot be parsed.
    """
    length = len(buf)
    limit = connection.payload_limit
    channels = connection.channels
    routes = connection.routes
    unpack_method = _METHOD.unpack_from
    unpack_header = _HEADER.unpack_from
    unpack_frame = FRAME.unpack_from
    unpack_ack = _ACK_ARGUMENTS.unpack_from
    flow = connection.broker.flow
    is_stale = not flow.can_route()
    is_blocking = flow.is_blocking or is_stale or connection.is_throttled or connection.vhost in flow.vhosts
    fast_publish_key = _NO_METHOD if is_blocking else _PUBLISH
    clock = connection.broker.slice.clock
    deadline = connection.broker.slice.end
    number = 0
    channel: Channel | None = None
    acking_consumer: Consumer | None = None
    positions: list[int] = []
    body_sizes: list[int] = []
    pos = 0
    try:
        while True:
            method_key = 0
            if pos + 11 <= length:
                kind, frame_channel, size, method_key = unpack_method(buf, pos)
            elif pos + 7 <= length:
                kind, frame_channel, size = unpack_frame(buf, pos)
            else:
                return pos, 7
            if size > limit:
                raise frame_too_large(kind, size, limit)
            end = pos + 7 + size
            if end >= length:
                return pos, size + 8
            if buf[end] != FRAME_END:
                raise invalid_frame_end(kind, buf[pos + 7 : end], buf[end])
            if kind == 1 and frame_channel:
                if frame_channel != number:
                    number = frame_channel
                    channel = channels.get(number)
                if channel is not None and channel.is_ready:
                    if method_key == fast_publish_key:
                        # The smallest content header frame takes 22 octets; an empty body has no frame.
                        header_pos = end + 1
                        if buf[end - 1] <= 1 and header_pos + 22 <= length:
                            kind, frame_channel, size, method_key, body_size = unpack_header(buf, header_pos)
                            header_end = header_pos + 7 + size
                            if (
                                kind == 2
                                and frame_channel == number
                                and method_key == _BASIC_HEADER
                                and size <= limit
                                and header_end < length
                                and buf[header_end] == FRAME_END
                            ):
                                body_pos = last = header_end
                                if body_size and header_end + 9 <= length:
                                    kind, frame_channel, size = unpack_frame(buf, header_end + 1)
                                    body_pos = header_end + 8
                                    last = body_pos + size
                                    is_complete = (
                                        kind == 3
                                        and frame_channel == number
                                        and size == body_size <= connection.body_limit
                                        and last < length
                                        and buf[last] == FRAME_END
                                    )
                                else:
                                    is_complete = not body_size
                                if is_complete:
                                    route = buf[pos + 13 : end - 1]
                                    header = buf[header_pos + 7 : header_end]
                                    mandatory = buf[end - 1] == 1
                                    pos = last + 1
                                    try:
                                        target = routes.get(route)
                                        if target is None:
                                            check_route(route)
                                        if header != connection.checked_header and accept_header(
                                            connection, header
                                        ):
                                            target = channel.resolve_special(route, header)
                                        if target is None:
                                            target = channel.resolve(route)
                                        body_sizes.append(body_size)
                                        confirms = channel.confirms
                                        if confirms is None:
                                            tag = 0
                                            channel.unsequenced += 1
                                        else:
                                            tag = confirms.published = confirms.published + 1
                                        target.publish(
                                            channel, tag, route, header, buf[body_pos:last], mandatory
                                        )
                                    except AuthorizationPending:
                                        # Only the slow path can hold a message. It continues with the header.
                                        pos = header_pos
                                        method = PUBLISH + b"\0\0" + route + bytes((mandatory,))
                                        connection.handle_frame(FRAME_METHOD, number, method)
                                    except AmqpError as exc:
                                        if acking_consumer is not None:
                                            acking_consumer.channel.settle_one(
                                                acking_consumer, positions, Outcome.ACK
                                            )
                                            acking_consumer = None
                                        connection.handle_error(exc.during(*PUBLISH_IDS), channel)
                                    if connection.is_throttled:
                                        is_blocking = True
                                        fast_publish_key = _NO_METHOD
                                    if clock() < deadline:
                                        continue
                                    connection.defer_input()
                                    return pos, 0
                        kind = 1
                    elif method_key == _ACK and size == 13:
                        tag, multiple = unpack_ack(buf, pos + 11)
                        if not multiple & 1 or channel.unacked.claim_oldest(tag):
                            entry = channel.unacked.pop(tag, None)
                            if entry is not None:
                                pos = end + 1
                                consumer, position = entry
                                if consumer is not acking_consumer:
                                    if acking_consumer is not None:
                                        acking_consumer.channel.settle_one(
                                            acking_consumer, positions, Outcome.ACK
                                        )
                                    acking_consumer = consumer
                                    positions = []
                                positions.append(position)
                                continue
            if acking_consumer is not None:
                acking_consumer.channel.settle_one(acking_consumer, positions, Outcome.ACK)
                acking_consumer = None
            payload_pos = pos + 7
            payload_number = int.from_bytes(buf[pos + 1 : pos + 3], "big")
            routes_messages = (
                method_key == _PUBLISH or kind in _CONTENT or (is_stale and method_key == _TX_COMMIT)
            )
            if routes_messages and connection.is_channel_open(payload_number):
                if is_blocking or connection.is_throttled:
                    connection.block()
                    return pos, 0
                if kind == FRAME_HEADER and end - pos >= _HEADER.size:
                    body_size = unpack_header(buf, pos)[4]
                    is_large = LARGE_BYTES < body_size <= connection.settings.max_message_size
                    if is_large and not connection.admit_message(body_size):
                        return pos, 0
            pos = end + 1
            connection.handle_frame(kind, payload_number, buf[payload_pos:end])
            if connection.is_stalled or connection.is_closed:
                return pos, 0
            if clock() >= deadline:
                connection.defer_input()
                return pos, 0
            limit = connection.payload_limit
            number = 0
    finally:
        if body_sizes:
            connection.counts.publish += len(body_sizes)
            connection.body_sizes.add_all(body_sizes)
        if acking_consumer is not None:
            acking_consumer.channel.settle_one(acking_consumer, positions, Outcome.ACK)
