"""The wire format of control packets (sections 2 and 3). Malformed input raises ``MqttError``."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.mqtt.topics import is_valid_text
from brokers.text.client_data import ClientText, quote

CONNECT = 0x10
CONNACK = 0x20
PUBLISH = 0x30
PUBACK = 0x40
PUBREC = 0x50
PUBREL = 0x62
PUBCOMP = 0x70
SUBSCRIBE = 0x82
SUBACK = 0x90
UNSUBSCRIBE = 0xA2
UNSUBACK = 0xB0
PINGREQ = 0xC0
PINGRESP = 0xD0
DISCONNECT = 0xE0
"""The first byte of each packet. That of PUBLISH also has the following flags, and the QoS in bits 1 and 2."""
RETAIN_FLAG = 0x01
DUP_FLAG = 0x08

MAX_PACKET_BYTES: Final = 268_435_460
MAX_CONTROL_PACKET_BYTES: Final = 64 << 10
"""The max size of all packets except PUBLISH, and of the properties of a PUBLISH packet."""
MAX_PROPERTIES: Final = 1024
"""Maximum properties in one packet, which limits the time for parsing it."""
VERSION_NAMES: Final = {(b"MQIsdp", 3): "3.1", (b"MQTT", 4): "3.1.1", (b"MQTT", 5): "5.0"}


class Reason(IntEnum):
    """Reason codes (section 2.4)."""

    SUCCESS = 0x00
    NO_MATCHING_SUBSCRIBERS = 0x10
    NO_SUBSCRIPTION_EXISTED = 0x11
    UNSPECIFIED_ERROR = 0x80
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    UNSUPPORTED_PROTOCOL_VERSION = 0x84
    CLIENT_IDENTIFIER_NOT_VALID = 0x85
    BAD_USER_NAME_OR_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    TOPIC_FILTER_INVALID = 0x8F
    TOPIC_NAME_INVALID = 0x90
    PACKET_IDENTIFIER_NOT_FOUND = 0x92
    RECEIVE_MAXIMUM_EXCEEDED = 0x93
    TOPIC_ALIAS_INVALID = 0x94
    PACKET_TOO_LARGE = 0x95
    QUOTA_EXCEEDED = 0x97
    ADMINISTRATIVE_ACTION = 0x98


class MqttError(AmqpError):
    """An error that closes the connection with a specific reason code."""

    def __init__(self, reason: Reason, explanation: str | ClientText) -> None:
        text = quote("{name} - {explanation}", name=reason.name, explanation=explanation)
        super().__init__(Reply.NOT_ALLOWED.value, text)
        self.reason = reason

    def __str__(self) -> str:
        return self.text


class Property(IntEnum):
    """Property identifiers (section 2.2.2.2)."""

    PAYLOAD_FORMAT = 1
    MESSAGE_EXPIRY = 2
    CONTENT_TYPE = 3
    RESPONSE_TOPIC = 8
    CORRELATION_DATA = 9
    SUBSCRIPTION_ID = 11
    SESSION_EXPIRY = 17
    ASSIGNED_CLIENT_ID = 18
    SERVER_KEEP_ALIVE = 19
    AUTHENTICATION_METHOD = 21
    AUTHENTICATION_DATA = 22
    REQUEST_PROBLEM_INFORMATION = 23
    WILL_DELAY = 24
    REQUEST_RESPONSE_INFORMATION = 25
    REASON_STRING = 31
    RECEIVE_MAXIMUM = 33
    TOPIC_ALIAS_MAXIMUM = 34
    TOPIC_ALIAS = 35
    USER_PROPERTY = 38
    MAXIMUM_PACKET_SIZE = 39


Properties = dict[Property, Any]
"""Integers, strings or bytes. ``USER_PROPERTY`` is a list of pairs of strings."""

_INTEGER_RANGES: Final = {
    Property.PAYLOAD_FORMAT: (1, 0, 1),
    Property.REQUEST_PROBLEM_INFORMATION: (1, 0, 1),
    Property.REQUEST_RESPONSE_INFORMATION: (1, 0, 1),
    Property.SERVER_KEEP_ALIVE: (2, 0, 0xFFFF),
    Property.RECEIVE_MAXIMUM: (2, 1, 0xFFFF),
    Property.TOPIC_ALIAS_MAXIMUM: (2, 0, 0xFFFF),
    Property.TOPIC_ALIAS: (2, 0, 0xFFFF),
    Property.MESSAGE_EXPIRY: (4, 0, 0xFFFF_FFFF),
    Property.SESSION_EXPIRY: (4, 0, 0xFFFF_FFFF),
    Property.WILL_DELAY: (4, 0, 0xFFFF_FFFF),
    Property.MAXIMUM_PACKET_SIZE: (4, 1, 0xFFFF_FFFF),
    Property.SUBSCRIPTION_ID: (0, 1, 268_435_455),
}
"""The size in bytes (0 for a variable byte integer), the minimum and the maximum of each integer property."""
_MESSAGE_PROPERTIES: Final = frozenset(
    {
        Property.PAYLOAD_FORMAT,
        Property.MESSAGE_EXPIRY,
        Property.CONTENT_TYPE,
        Property.RESPONSE_TOPIC,
        Property.CORRELATION_DATA,
    }
)
PUBLISH_PROPERTIES: Final = _MESSAGE_PROPERTIES | {Property.TOPIC_ALIAS}
WILL_PROPERTIES: Final = _MESSAGE_PROPERTIES | {Property.WILL_DELAY}
_CONNECT_PROPERTIES: Final = frozenset(
    {
        Property.SESSION_EXPIRY,
        Property.AUTHENTICATION_METHOD,
        Property.AUTHENTICATION_DATA,
        Property.REQUEST_PROBLEM_INFORMATION,
        Property.REQUEST_RESPONSE_INFORMATION,
        Property.RECEIVE_MAXIMUM,
        Property.TOPIC_ALIAS_MAXIMUM,
        Property.MAXIMUM_PACKET_SIZE,
    }
)


def malformed(explanation: str) -> MqttError:
    return MqttError(Reason.MALFORMED_PACKET, explanation)


def protocol_error(explanation: str | ClientText) -> MqttError:
    return MqttError(Reason.PROTOCOL_ERROR, explanation)


def decode_varint(buf: bytes, position: int) -> tuple[int, int]:
    """Return a variable byte integer and the position after it, or (-1, the bytes needed) if it is incomplete."""
    value = 0
    for count, byte in enumerate(buf[position : position + 4]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, position + count + 1
    if position + 4 <= len(buf):
        raise malformed("a variable byte integer has more than 4 bytes")
    return -1, len(buf) + 1


def encode_varint(value: int) -> bytes:
    return bytes((value,)) if value < 0x80 else bytes((value & 0x7F | 0x80,)) + encode_varint(value >> 7)


class Reader:
    """Reads the fields of the packet in ``buf[position:end]``."""

    __slots__ = ("_buf", "_end", "position")

    def __init__(self, buf: bytes, position: int, end: int) -> None:
        self._buf = buf
        self.position = position
        self._end = end

    @property
    def has_more(self) -> bool:
        return self.position < self._end

    def read(self, size: int) -> bytes:
        start, self.position = self.position, self.position + size
        if size < 0 or self.position > self._end:
            raise malformed("a field is longer than its packet")
        return self._buf[start : self.position]

    def read_integer(self, size: int) -> int:
        """Read an integer of ``size`` bytes, or a variable byte integer if that is 0."""
        if size:
            return int.from_bytes(self.read(size), "big")
        value, end = decode_varint(self._buf, self.position)
        self.read(end - self.position)
        return value

    def read_packet_id(self) -> int:
        if not (packet_id := self.read_integer(2)):
            raise protocol_error("the packet identifier is 0")
        return packet_id

    def read_binary(self) -> bytes:
        return self.read(self.read_integer(2))

    def read_text(self) -> str:
        if not is_valid_text(text := self.read_binary()):
            raise malformed("a string is not valid UTF-8, or has a NUL character")
        return text.decode()

    def read_rest(self) -> bytes:
        return self.read(self._end - self.position)

    def read_block(self) -> bytes:
        """Read encoded properties without their length."""
        if (size := self.read_integer(0)) > MAX_CONTROL_PACKET_BYTES:
            raise MqttError(
                Reason.PACKET_TOO_LARGE, f"properties of {size} bytes exceed {MAX_CONTROL_PACKET_BYTES}"
            )
        return self.read(size)

    def read_properties(self, allowed: Collection[Property]) -> Properties:
        return decode_properties(self.read_block(), allowed)

    def read_value(self, name: Property) -> int | str | bytes:
        if name not in _INTEGER_RANGES:
            is_binary = name in (Property.CORRELATION_DATA, Property.AUTHENTICATION_DATA)
            return self.read_binary() if is_binary else self.read_text()
        size, low, high = _INTEGER_RANGES[name]
        if not low <= (value := self.read_integer(size)) <= high:
            raise protocol_error(f"property {name.name} is {value}, but must be from {low} to {high}")
        return value

    def check_end(self) -> None:
        if self.has_more:
            raise malformed(f"the packet has {self._end - self.position} bytes after its last field")


def decode_properties(block: bytes, allowed: Collection[Property]) -> Properties:
    """Decode properties without their length. User properties are allowed in every packet."""
    reader = Reader(block, 0, len(block))
    properties: Properties = {}
    for _ in range(MAX_PROPERTIES + 1):
        if not reader.has_more:
            return properties
        code = reader.read_integer(0)
        if code == Property.USER_PROPERTY:
            properties.setdefault(Property.USER_PROPERTY, []).append((reader.read_text(), reader.read_text()))
        elif code not in allowed:
            raise malformed(f"property {code} is not allowed in this packet")
        elif code in properties:
            raise protocol_error(f"property {Property(code).name} is repeated")
        else:
            properties[Property(code)] = reader.read_value(Property(code))
    raise MqttError(Reason.PACKET_TOO_LARGE, f"the packet has more than {MAX_PROPERTIES} properties")


def encode_binary(value: bytes | str) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return len(data).to_bytes(2, "big") + data


def encode_properties(properties: Iterable[tuple[Property, Any]]) -> bytes:
    """Encode properties without their length. A user property is one pair of strings."""
    parts = []
    for name, value in properties:
        parts.append(bytes((name,)))
        if name in _INTEGER_RANGES:
            size = _INTEGER_RANGES[name][0]
            parts.append(value.to_bytes(size, "big") if size else encode_varint(value))
        else:
            parts += map(encode_binary, value if name is Property.USER_PROPERTY else (value,))
    return b"".join(parts)


def with_length(data: bytes) -> bytes:
    return encode_varint(len(data)) + data


def encode_packet(first_byte: int, content: bytes) -> bytes:
    return bytes((first_byte,)) + with_length(content)


def encode_ack(first_byte: int, packet_id: int, reason: int = Reason.SUCCESS) -> bytes:
    """Encode PUBACK, PUBREC, PUBREL or PUBCOMP. Only MQTT 5 has a ``reason``."""
    if reason:
        return bytes((first_byte, 3, packet_id >> 8, packet_id & 0xFF, reason))
    return bytes((first_byte, 2, packet_id >> 8, packet_id & 0xFF))


@dataclass(frozen=True, slots=True)
class WillMessage:
    topic: bytes
    payload: bytes
    qos: int
    is_retained: bool
    properties: Properties
    encoded_properties: bytes


@dataclass(frozen=True, slots=True)
class Connect:
    client_id: str
    is_clean_start: bool
    keep_alive_s: int
    properties: Properties
    will: WillMessage | None
    user: str | None
    password: bytes | None

    def list_values(self) -> list[object]:
        """Return the values that can be large, for ``measure_table``."""
        values: list[object] = [self.properties, self.user, self.password]
        if (will := self.will) is not None:
            values += [will.topic, will.payload, will.properties, will.encoded_properties]
        return values


def decode_connect(reader: Reader, level: int) -> Connect:
    """Decode CONNECT from its flags on (section 3.1)."""
    flags = reader.read_integer(1)
    keep_alive_s = reader.read_integer(2)
    is_v5 = level == 5
    if level == 3:  # MQTT 3.1 ignores the unused flags.
        flags &= 0xFE if flags & 0x04 else 0xC2
    has_will = flags & 0x04
    will_qos = flags >> 3 & 3
    if flags & 0x01 or will_qos == 3 or (not has_will and flags & 0x38) or (not is_v5 and flags >> 6 == 1):
        raise malformed(f"the flags of CONNECT are invalid: {flags:#04x}")
    properties = reader.read_properties(_CONNECT_PROPERTIES) if is_v5 else {}
    client_id = reader.read_text()
    will = None
    if has_will:
        block = reader.read_block() if is_v5 else b""
        topic = reader.read_binary()
        payload = reader.read_binary()
        will = WillMessage(
            topic, payload, will_qos, bool(flags & 0x20), decode_properties(block, WILL_PROPERTIES), block
        )
    user = reader.read_text() if flags & 0x80 else None
    password = reader.read_binary() if flags & 0x40 else None
    reader.check_end()
    return Connect(client_id, bool(flags & 0x02), keep_alive_s, properties, will, user, password)
