"""The messages that an MQTT client publishes, and their acknowledgements.

A QoS 2 message is stored exactly once, although its queues and its session commit separately. It has *unique keys*,
by which a queue drops a repetition. They consist of its packet identifier, its checksum and a *generation*, which
tells it from an earlier message with the same identifier and content. Each record of the session starts one.

At most one record is in flight. A message that a lost connection has stored, but that the session's record lacks,
therefore has the record's generation or the next one. These are *open*: the next connection adds them to the keys
of its messages, until one of those is released. By then the client has resent all older messages (section 4.4).

Invariant: a message for which PUBCOMP was sent has lower generations than the next one with its identifier.
"""

from __future__ import annotations

from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Final
from zlib import crc32

from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError, AuthorizationPending, message_rejected
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import Table, short_string
from brokers.embedded.engine.core.client import Target
from brokers.embedded.engine.core.metadata.mqtt import Session
from brokers.embedded.engine.core.mqtt import messages, packets
from brokers.embedded.engine.core.mqtt.packets import (
    MqttError,
    Properties,
    Property,
    Reader,
    Reason,
    encode_ack,
)
from brokers.embedded.engine.core.mqtt.pending import find_pending
from brokers.embedded.engine.core.mqtt.topics import (
    MAX_TOPIC_BYTES,
    RETAINED_QUEUE,
    is_valid_topic,
    swap_separators,
)
from brokers.embedded.engine.core.mqtt.versions import Version
from brokers.text.client_data import ClientData, quote

if TYPE_CHECKING:
    from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd

RECEIVE_MAXIMUM: Final = 1024
"""Maximum unacknowledged publishes per client. It is enforced only for QoS 2: popular clients ignore it."""
MAX_UNRELEASED_V3: Final = 16_384
"""Maximum QoS 2 messages that await PUBREL for MQTT 3, which cannot announce a limit to the client."""

MAX_OPEN_GENERATIONS: Final = 6

_PENDING: Final = -1


class _Receipt:
    """A message that waits for its queues' confirms, or for the acknowledgements of earlier messages."""

    __slots__ = ("is_repeated", "is_retained", "is_unroutable", "packet_id", "qos", "reason")

    def __init__(self, packet_id: int, qos: int, is_retained: bool) -> None:
        self.packet_id = packet_id
        self.qos = qos
        self.is_retained = is_retained
        self.reason = _PENDING
        self.is_unroutable = False
        self.is_repeated = False


class Publishes:
    """Handles a client's PUBLISH and PUBREL packets."""

    __slots__ = (
        "_alias",
        "_aliases",
        "_awaited_at",
        "_by_tag",
        "_client",
        "_dropped",
        "_generation",
        "_generations",
        "_header",
        "_header_key",
        "_inherited",
        "_is_stored",
        "_open_generations",
        "_route",
        "_salt",
        "_tag",
        "_topic",
        "receipts",
    )

    def __init__(self, client: MqttFrontEnd, session: Session, *, is_resumed: bool) -> None:
        self._client = client
        self._salt = session.salt
        exchanges = session.exchanges
        self._generations = {packet_id: generations for packet_id, _, generations in exchanges.received}
        """The *generation* of each QoS 2 message that awaits PUBREL. It distinguishes reuses of a packet ID."""
        self._is_stored = {packet_id: True for packet_id, is_stored, _ in exchanges.received if is_stored}
        """True once the message is stored. An identifier is absent if an earlier connection left that unknown."""
        self._inherited = dict.fromkeys(self._generations)
        """The recorded packet identifiers for which this connection has not received PUBLISH."""
        self._dropped: dict[int, tuple[int, ...]] = {}
        """The generations of packet IDs that are no longer recorded, in case an older record is resumed."""
        self._generation = generation = exchanges.generation
        open_generations = (
            sorted({*exchanges.open_generations, generation, generation + 1}) if is_resumed else []
        )
        self._open_generations = tuple(open_generations[-MAX_OPEN_GENERATIONS:])
        self.receipts: list[_Receipt] = []
        """The messages that wait for their acknowledgement. A list, because even an empty deque takes 700 bytes."""
        self._by_tag: dict[int, _Receipt] = {}
        self._tag = self._awaited_at = 0
        self._aliases: dict[int, bytes] = {}
        self._topic = self._route = self._header = b""
        self._alias: int | None = None
        self._header_key: tuple[object, ...] = ()
        """The key of the last converted header. Consecutive messages usually have the same topic and properties."""

    def on_publish(self, flags: int, reader: Reader) -> bool:
        """Publish a message. Return False if the connection has stalled, and must present it again."""
        client = self._client
        connection = self._client.connection
        qos = flags >> 1 & 3
        is_retained = bool(flags & packets.RETAIN_FLAG)
        if qos == 3 or (not qos and flags & packets.DUP_FLAG):
            raise packets.malformed(f"the flags of PUBLISH are invalid: {flags:#04x}")
        if not connection.may_publish():
            return False
        topic = reader.read_binary()
        receipt = _Receipt(reader.read_packet_id() if qos else 0, qos, is_retained)
        encoded = reader.read_block() if client.is_v5 else b""
        body = reader.read_rest()
        header = self._convert(qos, encoded, is_retained, len(body))
        route = self._find_route(topic, self._alias)
        if connection.vhost in client.service.pending_subscribes and self._await_subscribers(route):
            return False
        if client.has_due_wills and self._await_wills():
            return False
        if qos == 2:
            self._inherited.pop(receipt.packet_id, None)
        if qos == 2 and receipt.packet_id in self._is_stored:
            receipt.is_repeated = True
            self._finish(receipt, Reason.SUCCESS)
            return True
        try:
            if is_retained and RETAINED_QUEUE not in client.vhost.queues:
                client.declare_retained_queue(self._topic)
                return False
            target = self._resolve(receipt, route, header, body)
        except AmqpError as error:
            is_refusal = error.code == Reply.ACCESS_REFUSED and not isinstance(error, AuthorizationPending)
            if not (is_refusal and client.is_v5 and qos):
                raise
            connection.broker.refused(connection, error)
            self._finish(receipt, Reason.NOT_AUTHORIZED)
            return True
        if not (qos or is_retained):
            connection.publish(target, 0, route, header, body)
            return True
        if qos == 2:
            self._generations[receipt.packet_id] = self._get_generations(receipt.packet_id)
            self._is_stored[receipt.packet_id] = False
        self._tag += 1
        self._by_tag[self._tag] = receipt
        self.receipts.append(receipt)
        connection.publish(target, self._tag, route, header, body, client.is_v5 and qos == 1)
        return True

    def _await_wills(self) -> bool:
        """Pause input once if an earlier connection's will has this topic, so that the will is published first."""
        client = self._client
        connection = self._client.connection
        if not any(
            will.topic == self._topic for will in client.vhost.mqtt.due_wills.get(client.client_id, ())
        ):
            return False
        client.has_due_wills = False
        client.service.await_wills(
            connection.vhost, client.client_id, connection.stall(lambda: None, connection.fail)
        )
        return True

    def _await_subscribers(self, route: bytes) -> bool:
        """Stall if a subscription for ``route`` is being committed, but only once for each read from the socket."""
        connection = self._client.connection
        if self._awaited_at == connection.counts.received:
            return False
        pending = find_pending(
            self._client.service.pending_subscribes[connection.vhost], split_route(route)[1]
        )
        if pending is not None:
            self._awaited_at = connection.counts.received
            resume = partial(connection.stall(lambda: None, connection.fail), None)
            pending.waiters.append(partial(connection.broker.slice.defer, resume))
        return pending is not None

    def _convert(self, qos: int, encoded: bytes, is_retained: bool, body_size: int) -> bytes:
        """Return a message's content header, and store its topic alias in ``_alias``."""
        client = self._client
        key = qos, encoded, is_retained, client.has_no_local
        if key != self._header_key:
            properties: Properties = packets.decode_properties(encoded, packets.PUBLISH_PROPERTIES)
            now_ms = client.service.now()
            extra: Table = {}
            if is_retained:
                version = Version(now_ms, client.scope[2], self._tag, now_ms, client.vhost.mqtt.subscribed_at)
                extra = messages.build_retained_headers(client.connection.user, client.client_id, version)
            if client.has_no_local:
                extra[messages.PUBLISHER_HEADER] = client.client_id
            self._header = messages.to_header(qos, properties, extra, body_size, now_ms)
            has_time = is_retained or Property.MESSAGE_EXPIRY in properties
            self._header_key = () if has_time else key
            self._alias = properties.get(Property.TOPIC_ALIAS)
        else:
            self._header = self._header[:4] + body_size.to_bytes(8, "big") + self._header[12:]
        return self._header

    def _find_route(self, topic: bytes, alias: int | None) -> bytes:
        if alias is not None:
            limit = self._client.service.settings.max_topic_aliases
            if not 0 < alias <= limit:
                raise MqttError(Reason.TOPIC_ALIAS_INVALID, f"topic alias {alias} is outside 1 to {limit}")
            if not topic and alias not in self._aliases:
                raise packets.protocol_error(f"topic alias {alias} is not defined")
            topic = self._aliases[alias] = topic or self._aliases[alias]
        if topic != self._topic or not topic:
            self._route = to_route(self._client.service.settings.exchange, topic)
            self._topic = topic
        return self._route

    def _resolve(self, receipt: _Receipt, route: bytes, header: bytes, body: bytes) -> Target:
        client = self._client
        connection = self._client.connection
        unique_keys: list[bytes] = []
        if receipt.qos == 2:
            limit = RECEIVE_MAXIMUM if client.is_v5 else MAX_UNRELEASED_V3
            if len(self._is_stored) >= limit:
                raise MqttError(
                    Reason.RECEIVE_MAXIMUM_EXCEEDED, f"more than {limit} QoS 2 messages await PUBREL"
                )
            if client.is_persistent:
                identity = repr(
                    (client.client_id, self._salt, receipt.packet_id, route, crc32(body))
                ).encode()
                unique_keys = [
                    b"%b%d" % (identity, number) for number in self._get_generations(receipt.packet_id)
                ]
        target = connection.resolve(route, header, len(body))
        if not (unique_keys or receipt.is_retained):
            return target
        extra_queues = [client.vhost.queues[RETAINED_QUEUE]] if receipt.is_retained else []
        return connection.broker.router.resolve_once(
            connection.channel, route, header, extra_queues, unique_keys
        )

    def _get_generations(self, packet_id: int) -> tuple[int, ...]:
        return self._generations.get(packet_id) or tuple(
            sorted({*self._dropped.get(packet_id, ()), *self._open_generations, self._generation})
        )

    def record(self) -> tuple[tuple[tuple[int, bool, tuple[int, ...]], ...], int, tuple[int, ...]]:
        """Start a new generation of packet IDs, and return the QoS 2 state to store in ``Exchanges``."""
        self._generation += 1
        received = tuple(
            (packet_id, self._is_stored.get(packet_id, False), generations)
            for packet_id, generations in self._generations.items()
        )
        return received, self._generation, self._open_generations

    def on_returned(self) -> None:
        self._by_tag[self._tag].is_unroutable = True

    def on_confirms(self, first: int, last: int, is_acked: bool) -> None:
        for tag in range(first, last + 1):
            receipt = self._by_tag.pop(tag)
            if not is_acked:
                receipt.reason = Reason.QUOTA_EXCEEDED
            else:
                receipt.reason = Reason.NO_MATCHING_SUBSCRIBERS if receipt.is_unroutable else Reason.SUCCESS
        self._acknowledge()

    def _finish(self, receipt: _Receipt, reason: Reason) -> None:
        receipt.reason = reason
        self.receipts.append(receipt)
        self._acknowledge()

    def _acknowledge(self) -> None:
        """Acknowledge the messages whose outcome is known, in the order of their arrival (section 4.6)."""
        client = self._client
        receipts = self.receipts
        decided = list(takewhile(lambda receipt: receipt.reason != _PENDING, receipts))
        del receipts[: len(decided)]
        for receipt in decided:
            is_refused = receipt.reason >= Reason.UNSPECIFIED_ERROR
            if is_refused and receipt.qos and not client.is_v5:
                # These versions have no negative acknowledgement. The client resends the message when it returns.
                client.connection.fail(message_rejected())
                return
            if receipt.qos == 1:
                client.connection.write(encode_ack(packets.PUBACK, receipt.packet_id, receipt.reason))
            elif receipt.qos == 2:
                if is_refused:
                    self._forget(receipt.packet_id)
                elif receipt.packet_id not in self._is_stored:
                    continue  # The packet repeats a message that has just been refused.
                elif not receipt.is_repeated:
                    self._is_stored[receipt.packet_id] = True
                self._reply_after_save(packets.PUBREC, receipt.packet_id, receipt.reason)

    def on_pubrel(self, packet_id: int) -> None:
        # After PUBCOMP, the client reuses the identifier. The session must then not take that message for this one.
        is_known = self._forget(packet_id)
        reason = Reason.SUCCESS if is_known or not self._client.is_v5 else Reason.PACKET_IDENTIFIER_NOT_FOUND
        self._reply_after_save(packets.PUBCOMP, packet_id, reason)

    def _forget(self, packet_id: int) -> bool:
        """End the exchange of a QoS 2 message. Return whether there was one."""
        self._is_stored.pop(packet_id, None)
        self._dropped.pop(packet_id, None)
        generations = self._generations.pop(packet_id, ())
        if generations and self._open_generations and generations[-1] >= self._open_generations[0]:
            if packet_id in self._inherited:
                # More resends may follow this PUBREL. Only this identifier must stop using the open generations.
                self._generations[packet_id] = (generations[-1] + 1,)
            else:
                self._open_generations = ()
                for unused_id in self._inherited.keys() - self._is_stored.keys():
                    self._dropped[unused_id] = self._generations.pop(unused_id, ())
        return bool(generations)

    def _reply_after_save(self, first_byte: int, packet_id: int, reason: int) -> None:
        self._client.save(partial(self._client.connection.write, encode_ack(first_byte, packet_id, reason)))


def to_route(exchange: str, topic: bytes) -> bytes:
    """Return the route of a topic name. Raise ``MqttError`` if the name is invalid."""
    if not is_valid_topic(topic):
        raise MqttError(
            Reason.TOPIC_NAME_INVALID,
            quote(
                "the topic {topic} must be 1 to {limit} bytes of UTF-8 without wildcards",
                topic=ClientData(repr(topic[:80])),
                limit=MAX_TOPIC_BYTES,
            ),
        )
    return short_string(exchange) + bytes((len(topic),)) + swap_separators(topic)
