"""A client's side of MQTT 3.1.1 and 5. It shares no code, and so no mistakes, with the engine."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple

Type = IntEnum(
    "Type",
    "CONNECT CONNACK PUBLISH PUBACK PUBREC PUBREL PUBCOMP SUBSCRIBE SUBACK UNSUBSCRIBE UNSUBACK PINGREQ PINGRESP"
    " DISCONNECT",
)
FIRST_ERROR_REASON = 0x80


class Packet(NamedTuple):
    """A packet from the broker."""

    type: Type
    packet_id: int = 0
    reason: int = 0
    flags: int = 0
    """The fixed header's flags, or the acknowledge flags of a CONNACK."""
    topic: str = ""
    payload: bytes = b""

    @property
    def qos(self) -> int:
        return self.flags >> 1 & 3


class Will(NamedTuple):
    topic: str
    payload: bytes
    qos: int
    delay_s: int
    is_retained: bool = False


def _with_length(data: bytes) -> bytes:
    digits = bytearray()
    rest = len(data)
    while rest > 127:
        rest, digit = divmod(rest, 128)
        digits.append(128 + digit)
    return bytes([*digits, rest]) + data


def _split_by_length(data: bytes) -> tuple[bytes, bytes] | None:
    """Undo ``_with_length``, and also return the bytes that follow. Return None if ``data`` is incomplete."""
    size = 0
    for index, digit in enumerate(data[:4]):
        size += digit % 128 * 128**index
        if digit < 128:
            end = index + 1 + size
            return (data[index + 1 : end], data[end:]) if end <= len(data) else None
    return None


def encode_string(data: bytes) -> bytes:
    return struct.pack(">H", len(data)) + data


def encode_packet(type_: Type, *parts: bytes, flags: int = 0) -> bytes:
    if type_ in (Type.PUBREL, Type.SUBSCRIBE, Type.UNSUBSCRIBE):
        flags = 2
    return bytes([type_ * 16 + flags]) + _with_length(b"".join(parts))


class Codec(NamedTuple):
    is_v5: bool

    def properties(self, data: bytes = b"") -> bytes:
        return _with_length(data) if self.is_v5 else b""

    def connect(
        self, client_id: str, is_clean: bool, expiry_s: int, receive_maximum: int, will: Will | None
    ) -> bytes:
        flags = 2 if is_clean else 0
        payload = encode_string(client_id.encode())
        if will is not None:
            flags += 4 + 8 * will.qos + (32 if will.is_retained else 0)
            payload += self.properties(struct.pack(">BI", 24, will.delay_s))
            payload += encode_string(will.topic.encode()) + encode_string(will.payload)
        properties = self.properties(struct.pack(">BIBH", 17, expiry_s, 33, receive_maximum))
        return encode_packet(
            Type.CONNECT,
            encode_string(b"MQTT"),
            bytes([5 if self.is_v5 else 4, flags, 0, 0]),
            properties,
            payload,
        )

    def publish(
        self, topic: str, payload: bytes, qos: int, packet_id: int, is_retained: bool, is_duplicate: bool
    ) -> bytes:
        head = encode_string(topic.encode())
        if qos > 0:
            head += struct.pack(">H", packet_id)
        head += self.properties()
        flags = 2 * qos
        if is_duplicate:
            flags += 8
        if is_retained:
            flags += 1
        return encode_packet(Type.PUBLISH, head, payload, flags=flags)

    def acknowledge(self, type_: Type, packet_id: int) -> bytes:
        return encode_packet(type_, struct.pack(">H", packet_id))

    def subscribe(self, packet_id: int, topic_filters: list[str], qos: int) -> bytes:
        items = [encode_string(name.encode()) + bytes([qos]) for name in topic_filters]
        return encode_packet(Type.SUBSCRIBE, struct.pack(">H", packet_id), self.properties(), *items)

    def unsubscribe(self, packet_id: int, topic_filter: str) -> bytes:
        name = encode_string(topic_filter.encode())
        return encode_packet(Type.UNSUBSCRIBE, struct.pack(">H", packet_id), self.properties(), name)

    def disconnect(self) -> bytes:
        return encode_packet(Type.DISCONNECT)

    def split(self, data: bytes) -> tuple[list[Packet], bytes]:
        """Return the complete packets in ``data``, and the bytes that follow them."""
        packets = []
        while parts := _split_by_length(data[1:]):
            packets.append(self._decode(Type(data[0] // 16), data[0] % 16, parts[0]))
            data = parts[1]
        return packets, data

    def _decode(self, type_: Type, flags: int, body: bytes) -> Packet:
        number = int.from_bytes(body[:2], "big")
        match type_:
            case Type.CONNACK:
                return Packet(type_, reason=body[1], flags=body[0])
            case Type.DISCONNECT:
                return Packet(type_, reason=body[0], payload=body[1:])
            case Type.SUBACK:
                return Packet(type_, number, max(self._skip_properties(body[2:])))
            case Type.PUBLISH:
                topic = body[2 : 2 + number]
                rest = body[2 + number :]
                size = 2 if flags & 6 else 0
                packet_id = int.from_bytes(rest[:size], "big")
                payload = self._skip_properties(rest[size:])
                return Packet(type_, packet_id, 0, flags, topic.decode(), payload)
        return Packet(type_, number, body[2] if len(body) > 2 else 0)

    def _skip_properties(self, data: bytes) -> bytes:
        parts = _split_by_length(data) if self.is_v5 else (b"", data)
        assert parts is not None, f"the properties are longer than their packet: {data!r}"
        return parts[1]
