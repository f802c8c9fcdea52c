"""The messages that are sent to an MQTT client, and their acknowledgements.

The packet identifier of a session's message derives from its position in the queue. Any node therefore resends it
with the original identifier (section 4.4), and nothing is stored when it is sent. For QoS 2, the client discards
such duplicates until it gets PUBREL, so the session records the message as *released* before that is sent.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final
from zlib import crc32

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.client import Delivery, Outcome
from brokers.embedded.engine.core.metadata.mqtt import Session, Subscription
from brokers.embedded.engine.core.mqtt import messages, packets
from brokers.embedded.engine.core.mqtt.messages import StoredProperties
from brokers.embedded.engine.core.mqtt.packets import Properties, Property, Reason, encode_ack, encode_varint
from brokers.embedded.engine.core.mqtt.topics import is_valid_topic, swap_separators
from brokers.text.client_data import ClientData, quote

if TYPE_CHECKING:
    from brokers.embedded.engine.core.mqtt.client import MqttFrontEnd

SESSION_PACKET_IDS = 0x7FFF
"""The highest packet ID for a session's own messages. Higher IDs are for shared subscriptions."""
MAX_NEWER_RETAINED: Final = 4096


@dataclass(slots=True)
class _Release:
    """A QoS 2 delivery from the client's PUBREC until its queue has committed the acknowledgement."""

    position: int
    checksum: int
    """Distinguishes the message from another one at the same position, for example after a salvage."""
    tag: int = 0
    """The delivery tag, 0 if the message has yet to arrive on this connection, or -1 if it has left the queue."""
    is_completed: bool = False
    is_finishing: bool = False


class Deliveries:
    """Sends PUBLISH and PUBREL packets within the client's limits."""

    __slots__ = (
        "_aliases",
        "_client",
        "_header",
        "_in_flight",
        "_max_aliases",
        "_max_packet_bytes",
        "_newer_retained",
        "_next_position",
        "_properties",
        "_reserved_ids",
        "_shared_id",
        "_waiting",
        "expected_retained",
        "is_copying_retained",
        "is_held",
        "receive_maximum",
        "releases",
        "shared_subscriptions",
    )

    def __init__(self, client: MqttFrontEnd, session: Session, properties: Properties) -> None:
        self._client = client
        self.receive_maximum: int = properties.get(Property.RECEIVE_MAXIMUM, 0xFFFF)
        self._max_packet_bytes: int = properties.get(Property.MAXIMUM_PACKET_SIZE, packets.MAX_PACKET_BYTES)
        self._max_aliases = min(
            properties.get(Property.TOPIC_ALIAS_MAXIMUM, 0), client.service.settings.max_topic_aliases
        )
        self._aliases: dict[bytes, int] = {}
        self._waiting: deque[tuple[Consumer, int, Delivery]] | None = None
        self._in_flight: dict[int, _Release | int] = {}
        """By packet identifier: the delivery tag for QoS 1, or the future release for QoS 2."""
        self.releases = {
            packet_id: _Release(position, checksum)
            for packet_id, position, checksum in session.exchanges.released
        }
        """The deliveries that the session records, by packet identifier."""
        self._in_flight.update(self.releases)
        self._reserved_ids: set[int] | None = None
        """The identifiers of finished releases that the session may still record."""
        self.shared_subscriptions: dict[str, Subscription] = {}
        self._shared_id = self._next_position = 0
        self.is_held = False
        """True during a SUBSCRIBE, whose messages must follow SUBACK."""
        self.is_copying_retained = False
        self.expected_retained = 0
        """The number of retained messages queued for the client. Negative if some arrived before their count."""
        self._newer_retained: dict[bytes, int] = {}
        """The publish times of the messages with the retain flag that may have overtaken retained copies."""
        self._header = b""
        self._properties: StoredProperties

    def resend_releases(self) -> None:
        for packet_id in self.releases:
            self._client.connection.write(encode_ack(packets.PUBREL, packet_id))

    def add(self, consumer: Consumer, first_tag: int, batch: Sequence[Delivery]) -> None:
        if batch and consumer.tag == self._client.session_id:
            if batch[0][0] < self._next_position:
                # A superseded connection has held it too. Only a new connection can recognize it as a repetition.
                self._next_position = sys.maxsize
                connection = self._client.connection
                reason = "the session's messages were requeued during a failover; connect again"
                connection.defer(partial(connection.close_soon, reason))
                connection.wake()
                return
            self._next_position = batch[-1][0] + 1
        if self._waiting is None:
            self._waiting = deque()
        consumer.unsent_count += len(batch)
        self._client.connection.state_bytes += sum(
            [len(delivery[3]) + len(delivery[4]) for delivery in batch]
        )
        self._waiting += [(consumer, tag, delivery) for tag, delivery in enumerate(batch, first_tag)]
        self.send_waiting()

    def send_waiting(self) -> None:
        waiting = self._waiting
        if waiting is None or self.is_held or self._client.connection.is_released:
            return
        finished_tags: list[int] = []
        while waiting and self._send(*waiting[0], finished_tags):
            consumer, _, delivery = waiting.popleft()
            consumer.unsent_count -= 1
            self._client.connection.state_bytes -= len(delivery[3]) + len(delivery[4])
        if waiting:
            self._client.connection.wake()  # The connection's driver charges the memory.
        else:
            self._waiting = None  # An empty deque is large, and most devices are idle.
        self._settle(finished_tags, Outcome.ACK)

    def _send(self, consumer: Consumer, tag: int, delivery: Delivery, finished_tags: list[int]) -> bool:
        """Send or skip a message. Return False if it has to wait for an acknowledgement or a permission."""
        position, is_redelivered, route, header, body = delivery
        if header[12:] != self._header:
            self._properties = messages.from_header(header, self._client.service.now())
            self._header = header[12:] if self._properties.expires_at is None else b""
        properties = self._properties
        topic = swap_separators(route[route[0] + 2 :])
        if (member := self.shared_subscriptions.get(consumer.tag)) is not None:
            properties = messages.apply_subscription(properties, member.options, member.identifier)
        qos = properties.qos
        packet_id = 0
        is_own = consumer.tag == self._client.session_id
        if is_own and self.releases and self._match_release(tag, delivery):
            return True
        if qos:
            packet_id = position % SESSION_PACKET_IDS + 1 if is_own else self._next_shared_id()
            if len(self._in_flight) >= self.receive_maximum or self._is_in_use(packet_id):
                return False
        is_allowed: bool | None = is_valid_topic(topic)
        if is_allowed and is_own and self._client.checks_topics:
            is_allowed = self._client.may_receive(topic)
        if is_allowed is None:
            return False
        remaining_s = None
        if properties.expires_at is not None:
            remaining_s = min(0xFFFF_FFFF, -((self._client.service.now() - properties.expires_at) // 1000))
        # The client may have a redelivered message. QoS 0 must not repeat it, and the others must finish it.
        is_skipped = not qos if is_redelivered else remaining_s is not None and remaining_s < 0
        if (properties.retained_at and self._is_outdated(topic, properties)) or is_skipped:
            finished_tags.append(tag)
            return True
        flags = qos << 1 | properties.has_retain_flag | (packets.DUP_FLAG if is_redelivered else 0)
        if not (is_allowed and self._write(flags, topic, packet_id, properties.encoded, remaining_s, body)):
            if is_allowed or not is_valid_topic(topic):  # ``may_receive`` reports a missing permission.
                reason = packets.Reason.PACKET_TOO_LARGE if is_allowed else packets.Reason.TOPIC_NAME_INVALID
                text = quote(
                    "the client cannot receive a message for {topic}", topic=ClientData(repr(topic[:80]))
                )
                self._client.report_refusal(packets.MqttError(reason, text))
            self._settle([tag], Outcome.REJECT)
        elif qos:
            self._in_flight[packet_id] = (
                tag if qos == 1 else _Release(position, crc32(body, crc32(route)), tag)
            )
        else:
            finished_tags.append(tag)
        return True

    def _is_in_use(self, packet_id: int) -> bool:
        return (
            packet_id in self._in_flight
            or packet_id in self.releases
            or (self._reserved_ids is not None and packet_id in self._reserved_ids)
        )

    def _next_shared_id(self) -> int:
        self._shared_id = (self._shared_id + 1) % SESSION_PACKET_IDS
        return SESSION_PACKET_IDS + 1 + self._shared_id

    def _is_outdated(self, topic: bytes, properties: StoredProperties) -> bool:
        """Return whether a retained copy would replace a newer value that the client has already received."""
        newer = self._newer_retained
        if properties.options & messages.IS_CORRECTION:
            return False
        if not properties.options & messages.IS_RETAINED_COPY:
            if self.is_copying_retained or self.expected_retained > 0:
                newer.pop(topic, None)
                newer[topic] = properties.retained_at
                if len(newer) > MAX_NEWER_RETAINED:
                    del newer[next(iter(newer))]
            else:
                newer.clear()
            return False
        self.expected_retained -= 1
        return newer.get(topic, 0) > properties.retained_at

    def _write(
        self,
        flags: int,
        topic: bytes,
        packet_id: int,
        properties: bytes,
        remaining_s: int | None,
        body: bytes | memoryview,
    ) -> bool:
        """Write PUBLISH. Return False instead if the packet is larger than the client accepts."""
        name = topic
        alias = 0
        if not self._client.is_v5:
            properties = b""
        else:
            if remaining_s is not None:
                properties += packets.encode_properties([(Property.MESSAGE_EXPIRY, max(0, remaining_s))])
            if topic in self._aliases:
                name = b""
                alias = self._aliases[topic]
            elif len(self._aliases) < self._max_aliases:
                alias = len(self._aliases) + 1
            if alias:
                properties += packets.encode_properties([(Property.TOPIC_ALIAS, alias)])
            properties = packets.with_length(properties)
        head = b"".join(
            (len(name).to_bytes(2, "big"), name, packet_id.to_bytes(2 if packet_id else 0, "big"), properties)
        )
        head = b"".join((bytes((packets.PUBLISH | flags,)), encode_varint(len(head) + len(body)), head))
        if len(head) + len(body) > self._max_packet_bytes:
            return False
        if alias:
            self._aliases[topic] = alias
        connection = self._client.connection
        connection.out += (head, body) if isinstance(body, memoryview) else (head + body,)
        connection.on_output()
        return True

    def _settle(self, tags: Sequence[int], outcome: Outcome) -> None:
        if tags:
            channel = self._client.connection.channel
            channel.settle(channel.unacked.take_by_tags(tags), outcome)

    def on_pubacks(self, packet_ids: Sequence[int], reason: int) -> None:
        """Settle QoS 1 messages. Those that the client refuses are dead-lettered."""
        tags = []
        for packet_id in packet_ids:
            if isinstance(tag := self._in_flight.get(packet_id), int):
                del self._in_flight[packet_id]
                tags.append(tag)
        self._settle(tags, Outcome.ACK if reason < Reason.UNSPECIFIED_ERROR else Outcome.REJECT)
        self.send_waiting()

    def on_pubrec(self, packet_id: int, reason: int) -> None:
        client = self._client
        release = self._in_flight.get(packet_id)
        if not isinstance(release, _Release):
            # The client may resend PUBREC before it gets the message again. PUBREL would then cause a duplicate.
            return
        if reason >= Reason.UNSPECIFIED_ERROR and packet_id not in self.releases:
            del self._in_flight[packet_id]
            self._settle([release.tag], Outcome.REJECT)
            self.send_waiting()
            return
        self.releases[packet_id] = release
        client.save(partial(client.connection.write, encode_ack(packets.PUBREL, packet_id)))

    def on_pubcomp(self, packet_id: int) -> None:
        if (release := self.releases.get(packet_id)) is not None and not release.is_completed:
            release.is_completed = True
            del self._in_flight[packet_id]
            if release.tag:
                self._finish(packet_id, release)
            self.send_waiting()

    def _match_release(self, tag: int, delivery: Delivery) -> bool:
        """Continue a QoS 2 delivery that an earlier connection has released or finished. Return whether it has."""
        position, is_redelivered, route, _, body = delivery
        for packet_id, release in list(self.releases.items()):
            if release.tag or release.is_finishing:
                continue
            is_match = release.position == position and release.checksum == crc32(body, crc32(route))
            if is_match:
                release.tag = tag
            has_same_id = packet_id == position % SESSION_PACKET_IDS + 1
            if has_same_id and is_redelivered and position < release.position:
                self._settle([tag], Outcome.ACK)  # The packet ID was reused, so only the ack was lost.
                return True
            # Messages arrive in order, so one that was skipped has left the queue.
            is_gone = release.position < position or has_same_id
            if release.is_completed and (is_match or is_gone):
                self._finish(packet_id, release)
            elif is_gone and not is_match:
                release.tag = -1
            if is_match:
                return True
        return False

    def _finish(self, packet_id: int, release: _Release) -> None:
        """Acknowledge a released message. Forget the release once the message cannot be delivered again."""
        client = self._client
        release.is_finishing = True
        self._settle([release.tag], Outcome.ACK)

        def forget(is_committed: bool) -> None:
            if is_committed and not client.connection.is_released:
                del self.releases[packet_id]
                if self._reserved_ids is None:
                    self._reserved_ids = set()
                self._reserved_ids.add(packet_id)
                client.save(partial(self._reuse_id, packet_id))

        if client.is_persistent:
            consumer = client.connection.channel.consumers[client.session_id]
            consumer.queue.commit_settlements(partial(client.connection.call_isolated, forget))
        else:
            del self.releases[packet_id]

    def _reuse_id(self, packet_id: int) -> None:
        if self._reserved_ids is not None:
            self._reserved_ids.discard(packet_id)
        self.send_waiting()
