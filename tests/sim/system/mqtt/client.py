"""An MQTT client that keeps its session state across connections, as section 4 of the specification requires."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from dataclasses import dataclass
from itertools import count
from math import inf
from typing import cast

from tests.sim.system.history.client import MESSAGE_ID
from tests.sim.system.mqtt.codec import FIRST_ERROR_REASON, Codec, Packet, Type, Will
from tests.sim.system.mqtt.records import (
    DATA,
    JOBS,
    STATE,
    TICKS,
    WILLS,
    Arrival,
    Connection,
    Message,
    MqttHistory,
    Session,
)
from tests.sim.system.network import Endpoint

SUBSCRIBE_ID = 65_535
FORBIDDEN_ID = 65_534
MAX_IN_FLIGHT = 6
"""Packet identifiers are reused as early as possible, which exposes outdated state in the broker."""


@dataclass(frozen=True)
class Profile:
    client_id: str
    is_v5: bool
    expiry_s: int
    kinds: tuple[str, ...]
    """The first levels of the topics to subscribe to."""
    qos: int
    receive_maximum: int
    delivers_on_pubrel: bool
    """True to deliver a QoS 2 message on PUBREL instead of on PUBLISH (MQTT 3.1.1, figure 4.3)."""


class Socket(asyncio.Protocol):
    """One connection of a client."""

    def __init__(self, client: Client, record: Connection, lag_s: float) -> None:
        self.record = record
        self._client = client
        self._lag_s = lag_s
        self._loop = asyncio.get_running_loop()
        self._transport: Endpoint
        self._buffer = b""
        self._unread: deque[Packet] = deque()
        self._name = f"c{len(client.history.connections)} {record.node}"
        self.answered = asyncio.Event()
        """Set by CONNACK, or when the connection ends."""
        self.closed = asyncio.Event()
        self.unacked_ids: set[int] = set()
        """The deliveries that count toward the Receive Maximum."""

    def log(self, text: str) -> None:
        self._client.history.trace.append((self._loop.time(), self.record.client_id, f"{self._name} {text}"))

    def send(self, data: bytes, description: str) -> None:
        if not self.closed.is_set():
            self.log(f"-> {description}")
            self._transport.write(data)

    def close(self, reason: str = "closed by the client") -> None:
        if not self.closed.is_set():
            self.log(reason)
            self.record.closed = self._loop.time()
            self.closed.set()
            self.answered.set()
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(Endpoint, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.close("closed by the broker")

    def data_received(self, data: bytes) -> None:
        packets, self._buffer = self._client.codec.split(self._buffer + data)
        for packet in packets:
            self._unread.append(packet)
            self._loop.call_later(self._lag_s if packet.type is not Type.CONNACK else 0, self._read)

    def _read(self) -> None:
        packet = self._unread.popleft()
        if not self.closed.is_set():
            self._client.on_packet(self, packet)


class Client:
    def __init__(self, profile: Profile, history: MqttHistory, rng: random.Random) -> None:
        self.profile = profile
        self.history = history
        self._rng = rng
        self.codec = Codec(profile.is_v5)
        self._now = asyncio.get_running_loop().time
        self.socket: Socket | None = None
        self.session: Session | None = None
        self.drop_probability = 0.0
        """The probability that the connection breaks instead of delivering a packet."""
        self._abandoned: list[Socket] = []
        self._outgoing: dict[int, Message | None] = {}
        """By packet identifier, in the order in which to resend. None stands for PUBREL."""
        self._incoming: dict[int, Arrival] = {}
        """The QoS 2 messages that await PUBREL."""
        self._state_numbers = count()
        self._tick_payload = b""
        self.progress_at = 0.0
        """Since when the client has been waiting for a reply."""

    @property
    def is_connected(self) -> bool:
        return self.socket is not None and self.socket.answered.is_set() and not self.socket.closed.is_set()

    @property
    def is_waiting(self) -> bool:
        """True if the client expects a packet from the broker."""
        is_subscribed = self.session is not None and len(self.session.subscribed) == len(self.profile.kinds)
        return bool(self._outgoing or self._incoming) or not (self.is_connected and is_subscribed)

    async def connect(self, node: str, port: int, is_clean_start: bool, will_delay_s: int | None) -> Socket:
        """Send CONNECT, and abandon an open connection without closing it. Raise ``ConnectionRefusedError``."""
        profile = self.profile
        will = None
        record = Connection(profile.client_id, node, is_clean_start, profile.expiry_s, self._now())
        lag_s = self._rng.choice([0, 0, 0, 0.002, 0.1])
        _, socket = await asyncio.get_running_loop().create_connection(
            lambda: Socket(self, record, lag_s), "127.0.0.1", port
        )
        if self.socket is not None and self.is_connected:
            self._abandoned.append(self.socket)
        self.socket = socket
        self.history.connections.append(record)
        if will_delay_s is not None:
            record.will = self._create_message(f"{WILLS}/{profile.client_id}", self._rng.choice([1, 2]))
            record.will_delay_s = will_delay_s if profile.is_v5 else 0
            record.will.send_count = 1
            will = Will(record.will.topic, MESSAGE_ID.pack(record.will.id), record.will.qos, will_delay_s)
        socket.send(
            self.codec.connect(
                profile.client_id, is_clean_start, profile.expiry_s, profile.receive_maximum, will
            ),
            f"CONNECT{' clean' if is_clean_start else ''} expiry {profile.expiry_s} s"
            + (f", will #{record.will.id} after {record.will_delay_s} s" if record.will else ""),
        )
        return socket

    def disconnect(self) -> None:
        """Send DISCONNECT. The broker closes the connection."""
        if self.socket is not None and self.is_connected:
            self.socket.record.disconnected = self._now()
            self.socket.send(self.codec.disconnect(), "DISCONNECT")
            self.socket = None

    def publish(self, kind: str, qos: int) -> None:
        """Publish a message, unless the client is disconnected or has too many in flight."""
        free_ids = [number for number in range(1, MAX_IN_FLIGHT + 1) if number not in self._outgoing]
        if self.socket is not None and self.is_connected and free_ids:
            if not self.is_waiting:
                self.progress_at = self._now()
            topic = f"{kind}/{qos}"
            if kind == STATE and self._rng.random() < 0.7:
                # These topics get only a few values, so that a later one does not hide a wrong outcome.
                topic += f"-{self.profile.client_id}-{next(self._state_numbers) // 5}"
            message = self._create_message(topic, qos)
            if qos:
                self._outgoing[free_ids[0]] = message
            self._send_publish(self.socket, free_ids[0], message)

    def _create_message(self, topic: str, qos: int) -> Message:
        messages = self.history.messages
        messages.append(Message(len(messages), topic, qos, self.profile.client_id, self._now()))
        return messages[-1]

    def _send_publish(self, socket: Socket, packet_id: int, message: Message) -> None:
        payload = MESSAGE_ID.pack(message.id) + bytes(3000 if message.id % 16 == 0 else 0)
        if message.kind == TICKS:
            self._tick_payload = payload = self._tick_payload or payload
        is_retained = message.kind == STATE
        is_duplicate = message.send_count > 0
        message.send_count += 1
        socket.send(
            self.codec.publish(message.topic, payload, message.qos, packet_id, is_retained, is_duplicate),
            f"PUBLISH {packet_id} #{message.id} {message.topic}{' DUP' if is_duplicate else ''}",
        )

    def _acknowledge(self, socket: Socket, type_: Type, packet_id: int) -> None:
        socket.send(self.codec.acknowledge(type_, packet_id), f"{type_.name} {packet_id}")

    def _report(self, text: str) -> None:
        self.history.protocol_errors.append((self.profile.client_id, f"at {self._now():.3f}: {text}"))

    def on_packet(self, socket: Socket, packet: Packet) -> None:
        arrival = None
        text = f"{packet.type.name} {packet.packet_id} reason {packet.reason:#x}"
        if packet.type is Type.PUBLISH:
            message = self.history.messages[MESSAGE_ID.unpack_from(packet.payload)[0]]
            is_duplicate = bool(packet.flags & 8)
            is_retained = bool(packet.flags & 1)
            arrival = Arrival(self._now(), message, packet.qos, packet.packet_id, is_duplicate, is_retained)
            text = f"PUBLISH {packet.packet_id} #{message.id} {packet.topic} QoS {packet.qos}"
            text += (" DUP" if is_duplicate else "") + (" retained" if is_retained else "")
        elif packet.type is Type.CONNACK:
            text = f"CONNACK reason {packet.reason:#x}{' present' if packet.flags else ''}"
        elif packet.type is Type.DISCONNECT:
            text = f"DISCONNECT reason {packet.reason:#x} {packet.payload[4:].decode(errors='replace')}"
        if socket is not self.socket:
            socket.log(f"<- {text} (ignored)")
            socket.record.ignored += [arrival] if arrival else []
        elif packet.type is not Type.CONNACK and self._rng.random() < self.drop_probability:
            socket.close(f"broken before {text}")
        else:
            socket.log(f"<- {text}")
            if arrival is not None:
                self._on_publish(socket, arrival)
            elif packet.type is Type.CONNACK and not packet.reason:
                self._on_accepted(socket, bool(packet.flags))
            elif packet.type in (Type.CONNACK, Type.DISCONNECT):
                socket.close()
            else:
                self._on_acknowledgement(socket, packet)

    def _on_accepted(self, socket: Socket, is_present: bool) -> None:
        socket.record.accepted = self._now()
        socket.record.is_session_present = is_present
        socket.answered.set()
        self.progress_at = self._now()
        if self.session is None or not is_present:
            self.session = Session(self.profile.client_id, self.profile.qos)
            self._outgoing = {}
            self._incoming = {}
            self.history.sessions.append(self.session)
        unfinished = list(self._outgoing.items())
        if self._rng.random() < 0.3:  # paho-mqtt lets the application publish before it resends.
            self.publish(TICKS, 2)
        for packet_id, message in unfinished:
            if message is None:
                self._acknowledge(socket, Type.PUBREL, packet_id)
            else:
                self._send_publish(socket, packet_id, message)
        if kinds := [kind for kind in self.profile.kinds if kind not in self.session.subscribed]:
            self.session.requested = self.session.requested or dict.fromkeys(kinds, self._now())
            filters = [f"{'$share/workers/' if kind == JOBS else ''}{kind}/+" for kind in kinds]
            socket.send(self.codec.subscribe(SUBSCRIBE_ID, filters, self.profile.qos), f"SUBSCRIBE {filters}")
        # Stand in for a second process with the same client ID, which has not noticed the takeover.
        for previous in self._abandoned:
            message = self._create_message(f"{DATA}/1", 1)
            message.is_forbidden = True
            self._send_publish(previous, FORBIDDEN_ID, message)
        self._abandoned.clear()

    def _on_publish(self, socket: Socket, arrival: Arrival) -> None:
        assert self.session is not None, "PUBLISH before CONNACK"
        self.session.arrivals.append(arrival)
        if arrival.qos < 2:
            self.session.delivered.append(arrival)
            if arrival.qos:
                self._acknowledge(socket, Type.PUBACK, arrival.packet_id)
            return
        first = self._incoming.setdefault(arrival.packet_id, arrival)
        if first.message is not arrival.message:
            self._report(
                f"#{arrival.message.id} has the packet identifier of the unreleased #{first.message.id}"
            )
        if first is arrival and not self.profile.delivers_on_pubrel:
            self.session.delivered.append(arrival)
        socket.unacked_ids.add(arrival.packet_id)
        if self.profile.is_v5 and len(socket.unacked_ids) > self.profile.receive_maximum:
            self._report(f"#{arrival.message.id} exceeds the Receive Maximum")
        self._acknowledge(socket, Type.PUBREC, arrival.packet_id)

    def _on_acknowledgement(self, socket: Socket, packet: Packet) -> None:
        assert self.session is not None, f"{packet.type.name} before CONNACK"
        packet_id = packet.packet_id
        if packet.type is Type.PUBREL:
            if (arrival := self._incoming.pop(packet_id, None)) is not None:
                arrival.released = self._now()
                if self.profile.delivers_on_pubrel:
                    self.session.delivered.append(arrival)
            socket.unacked_ids.discard(packet_id)
            self._acknowledge(socket, Type.PUBCOMP, packet_id)
            return
        self.progress_at = self._now()
        if packet.type is Type.SUBACK:
            if packet.reason >= FIRST_ERROR_REASON:
                self._report(f"SUBACK has the reason code {packet.reason:#x}")
            self.session.subscribed = dict.fromkeys(self.profile.kinds, self._now())
            return
        message = self._outgoing.get(packet_id)
        expected = Type.PUBCOMP if message is None else Type.PUBACK if message.qos == 1 else Type.PUBREC
        if packet_id not in self._outgoing or packet.type is not expected:
            self._report(f"{packet.type.name} {packet_id} answers no packet")
            return
        del self._outgoing[packet_id]
        if message is not None and packet.reason < FIRST_ERROR_REASON:
            assert message.acked == inf
            message.acked = self._now()
            if message.qos == 2:
                self._outgoing[packet_id] = None
                self._acknowledge(socket, Type.PUBREL, packet_id)
