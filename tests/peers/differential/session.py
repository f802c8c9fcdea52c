"""Executes the steps of a program on one broker, and records everything that the client can observe."""

from __future__ import annotations

import socket
from dataclasses import dataclass, field, replace

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import FRAME, content_frames, method_frame
from brokers.embedded.engine.core.amqp.properties import (
    BasicProperties,
    body_size,
    decode_properties,
    encode_header,
)
from tests.peers.differential.programs import CHANNELS, QUEUES, Publish, Settle, Step
from tests.timeouts import WAIT_TIMEOUT_S

OBSERVER = 9
"""The channel that reads the message and consumer counts."""
CAPABILITIES = {"consumer_cancel_notify": True, "basic.nack": True, "publisher_confirms": True}
UNKNOWN_TAG = 999


@dataclass(frozen=True)
class Message:
    method: m.Method
    properties: BasicProperties
    body: bytes


@dataclass
class Observation:
    """The effects of one step. Only the order within each list is specified, so only that is compared."""

    replies: dict[int, list[m.Method | Message]] = field(default_factory=dict)
    """Replies, returned messages and errors by channel."""
    deliveries: dict[int, list[m.Method | Message]] = field(default_factory=dict)
    """Deliveries and cancellations by channel."""
    confirms: dict[tuple[int, int], bool] = field(default_factory=dict)
    """The confirm outcome (True for an ack) by channel and sequence number. A broker may batch them differently."""
    queues: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The numbers of ready messages and consumers of the queues that exist."""


@dataclass
class _Channel:
    unacked: list[int] = field(default_factory=list)
    unconfirmed: list[int] = field(default_factory=list)
    next_sequence: int = 0
    """0 unless the channel is in confirm mode."""
    has_consumer: bool = False


class Session:
    """One connection, on which closed channels are reopened when they are used."""

    def __init__(self, port: int, vhost: str) -> None:
        self.observation = Observation()
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")
        self._channels: dict[int, _Channel] = {}
        self.is_closed = False
        self._socket.sendall(PROTOCOL_HEADER)
        self._read()
        self._send(0, m.ConnectionStartOk({"capabilities": CAPABILITIES}, "PLAIN", b"\0guest\0guest"))
        self._read()
        self._send(0, m.ConnectionTuneOk(16, 131072, 0))
        self._send(0, m.ConnectionOpen(vhost))
        _, reply = self._read()
        assert isinstance(reply, m.ConnectionOpenOk), reply

    def close(self) -> None:
        """Close the connection, and wait until the broker has released its resources."""
        try:
            if not self.is_closed:
                self._send(0, m.ConnectionClose())
                while not isinstance(self._read()[1], m.ConnectionCloseOk):
                    pass
        finally:
            self._input.close()
            self._socket.close()

    def execute(self, step: Step) -> None:
        """Execute a step, and start a new observation with its immediate effects."""
        self.observation = Observation()
        number, action = step
        channel = self._open(number)
        if isinstance(action, Publish):
            header = encode_header(action.properties, len(action.body))
            self._socket.sendall(
                b"".join(content_frames(number, m.encode(action.method), header, action.body, 0))
            )
            if channel.next_sequence:
                channel.unconfirmed.append(channel.next_sequence)
                channel.next_sequence += 1
        elif isinstance(action, Settle):
            if channel.unacked or action.which == 0:
                tag = channel.unacked[action.which % len(channel.unacked)] if channel.unacked else UNKNOWN_TAG
                is_multiple = getattr(action.method, "multiple", False)
                channel.unacked = [t for t in channel.unacked if t > tag or (t < tag and not is_multiple)]
                self._send(number, replace(action.method, delivery_tag=tag))
        # Reusing a consumer tag would close the connection and end most programs early.
        elif not (isinstance(action, m.BasicConsume) and channel.has_consumer):
            if isinstance(action, m.BasicRecover):
                channel.unacked.clear()
            if (reply := self._call(number, action)) is not None:
                self.observation.replies.setdefault(number, []).append(reply)
        self._ping(number)

    def observe(self) -> None:
        """Add the effects that have occurred since, and read the counts of the queues."""
        self.observation.queues = {}
        for queue in QUEUES:
            reply = self.administer(m.QueueDeclare(queue, passive=True))
            if isinstance(reply, m.QueueDeclareOk):
                self.observation.queues[queue] = reply.message_count, reply.consumer_count
        for number in CHANNELS:
            self._ping(number)

    def administer(self, method: m.Method) -> m.Method | Message | None:
        """Call a method on the observer's channel. Return None if it fails."""
        self._open(OBSERVER)
        return self._call(OBSERVER, method)

    def _open(self, number: int) -> _Channel:
        if number not in self._channels:
            self._channels[number] = _Channel()
            self._call(number, m.ChannelOpen())
        return self._channels[number]

    def _ping(self, number: int) -> None:
        self._call(number, m.ChannelFlow(True))

    def _call(self, number: int, method: m.Method) -> m.Method | Message | None:
        """Send a method and return its reply, or None if the channel or the connection is closed instead."""
        if number in self._channels and not self.is_closed:
            self._send(number, method)
        while number in self._channels and not self.is_closed:
            source, item = self._read()
            if self._record(source, item):
                assert source == number, f"unexpected {item} on channel {source}"
                return item
        return None

    def _record(self, number: int, item: m.Method | Message) -> bool:
        """Update the channel's state, and record an asynchronous item. Return True for a reply instead."""
        method = item.method if isinstance(item, Message) else item
        channel = self._channels.get(number, _Channel())
        match method:
            case m.ConnectionClose() | m.ChannelClose():
                self.is_closed = number == 0
                self._send(number, m.ChannelCloseOk() if number else m.ConnectionCloseOk())
                self._channels.pop(number, None)
                if number != OBSERVER:
                    self.observation.replies.setdefault(number, []).append(item)
                return False
            case m.BasicReturn():
                self.observation.replies.setdefault(number, []).append(item)
                return False
            case m.BasicAck() | m.BasicNack():
                tag = method.delivery_tag
                for sequence in [s for s in channel.unconfirmed if s < tag and method.multiple] + [tag]:
                    channel.unconfirmed.remove(sequence)
                    self.observation.confirms[number, sequence] = isinstance(method, m.BasicAck)
                return False
            case m.BasicDeliver():
                channel.unacked.append(method.delivery_tag)
                self.observation.deliveries.setdefault(number, []).append(item)
                return False
            case m.BasicCancel():
                channel.has_consumer = False
                self.observation.deliveries.setdefault(number, []).append(item)
                return False
            case m.BasicGetOk():
                channel.unacked.append(method.delivery_tag)
            case m.BasicConsumeOk() | m.BasicCancelOk():
                channel.has_consumer = isinstance(method, m.BasicConsumeOk)
            case m.ConfirmSelectOk():
                channel.next_sequence = channel.next_sequence or 1
            case m.ChannelCloseOk():
                del self._channels[number]
        return True

    def _send(self, number: int, method: m.Method) -> None:
        self._socket.sendall(method_frame(number, method))

    def _read_frame(self) -> tuple[int, bytes]:
        start = self._input.read(FRAME.size)
        if len(start) < FRAME.size:
            raise ConnectionError("the broker closed the socket without connection.close")
        _, number, size = FRAME.unpack(start)
        return number, self._input.read(size + 1)[:-1]

    def _read(self) -> tuple[int, m.Method | Message]:
        """Read a method and its content. Neither broker puts other frames between them."""
        number, payload = self._read_frame()
        method = m.decode_method(payload)
        if not isinstance(method, m.BasicDeliver | m.BasicGetOk | m.BasicReturn):
            return number, method
        _, header = self._read_frame()
        body = self._read_frame()[1] if body_size(header) else b""
        return number, Message(method, _without_times(decode_properties(header)), body)


def _without_times(properties: BasicProperties) -> BasicProperties:
    headers = dict(properties.headers or {})
    if isinstance(deaths := headers.get("x-death"), list):
        headers["x-death"] = [{**death, "time": None} for death in deaths]
    return replace(properties, headers=headers or None)
