"""Converts between MQTT's messages and the AMQP messages that queues store. docs/guides/mqtt.md has the mapping."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2s
from sys import intern
from typing import Any, Final, NamedTuple

from brokers.embedded.engine.core.amqp.properties import (
    MAX_TTL_MS,
    BasicProperties,
    decode_properties,
    decode_selected_headers,
    encode_header,
    parse_expiration,
)
from brokers.embedded.engine.core.amqp.table import Table
from brokers.embedded.engine.core.mqtt.packets import (
    MAX_PROPERTIES,
    Properties,
    Property,
    encode_properties,
    protocol_error,
)
from brokers.embedded.engine.core.mqtt.topics import is_valid_text, is_valid_topic, swap_separators
from brokers.embedded.engine.core.mqtt.versions import RETAINED_AT_HEADER, Version
from brokers.text.client_data import ClientData, quote

QOS_HEADER: Final = "x-mqtt-publish-qos"
OWNER_HEADER: Final = "x-mqtt-owner"
"""In a retained message: hashes of the publisher's user and client ID, by which its limits apply."""
EXPIRES_AT_HEADER: Final = "x-mqtt-expires-at"
PUBLISHER_HEADER: Final = "x-mqtt-publisher"
"""The publisher's client ID, if it has a subscription with the No Local option."""
DELIVERY_HEADER: Final = "x-mqtt-delivery"
"""In a recipient's copy: the options of its subscriptions, followed by their subscription identifiers."""
_PAYLOAD_FORMAT_HEADER: Final = "x-mqtt-payload-format"
_USER_PROPERTIES_HEADER: Final = "x-mqtt-user-properties"
"""The header with the user properties as a flat list of names and values, if a table cannot hold them."""
_RESPONSE_TOPIC_HEADER: Final = "x-reply-to-topic"
_CORRELATION_HEADER: Final = "x-correlation-id"

QOS_MASK = 0x03
NO_LOCAL = 0x04
RETAIN_AS_PUBLISHED = 0x08
"""Subscription options (section 3.8.3.1)."""
IS_RETAINED_COPY: Final = 0x10
"""In ``DELIVERY_HEADER``: the copy was read from the retained messages for a new subscription."""
IS_CORRECTION: Final = 0x20
"""Set with ``IS_RETAINED_COPY`` if the copy is resent because the session may have an outdated value."""

_MAX_SHORT_BYTES = 255
_MAX_BINARY_BYTES = 0xFFFF
_MAX_DUPLICATED_BYTES: Final = 16 << 10
"""Larger user properties are not stored in both forms, because an AMQP consumer needs the header in one frame."""


def to_header(qos: int, properties: Properties, extra: Table, body_size: int, now_ms: int) -> bytes:
    """Return the content header of a published message, with the ``extra`` headers. Raise ``MqttError``."""
    headers: Table = {QOS_HEADER: qos, **extra}
    pairs = properties.get(Property.USER_PROPERTY, ())
    plain = {name: value for name, value in reversed(pairs) if _is_user_header(name)}
    if (
        len(plain) == len(pairs)
        or sum(len(text.encode()) for pair in pairs for text in pair) <= _MAX_DUPLICATED_BYTES
    ):
        headers |= {name: plain[name] for name, _ in pairs if name in plain}
    if len(plain) < len(pairs):
        headers[_USER_PROPERTIES_HEADER] = [text for pair in pairs for text in pair]
    if Property.PAYLOAD_FORMAT in properties:
        headers[_PAYLOAD_FORMAT_HEADER] = properties[Property.PAYLOAD_FORMAT]
    if (response_topic := properties.get(Property.RESPONSE_TOPIC)) is not None:
        if not is_valid_topic(response_topic.encode()):
            data = ClientData(repr(response_topic)[:80])
            raise protocol_error(quote("the response topic {topic} is not a valid topic name", topic=data))
        headers[_RESPONSE_TOPIC_HEADER] = swap_separators(response_topic.encode()).decode()
    correlation_id = expiration = None
    if (correlation := properties.get(Property.CORRELATION_DATA)) is not None:
        if len(correlation) <= _MAX_SHORT_BYTES and is_valid_text(correlation):
            correlation_id = correlation.decode()
        else:
            headers[_CORRELATION_HEADER] = correlation
    if (content_type := properties.get(Property.CONTENT_TYPE)) and len(
        content_type.encode()
    ) > _MAX_SHORT_BYTES:
        raise protocol_error(f"the content type is longer than {_MAX_SHORT_BYTES} bytes")
    if Property.MESSAGE_EXPIRY in properties:
        ttl_ms = min(MAX_TTL_MS, 1000 * properties[Property.MESSAGE_EXPIRY])
        expiration = str(ttl_ms)
        headers[EXPIRES_AT_HEADER] = now_ms + ttl_ms
    converted = BasicProperties(
        content_type,
        headers=headers,
        delivery_mode=2 if qos else 1,
        correlation_id=correlation_id,
        expiration=expiration,
    )
    return encode_header(converted, body_size)


def build_retained_headers(user: str, client_id: str, version: Version) -> Table:
    user_hash, client_hash = (
        blake2s(name.encode("utf-8", "surrogatepass"), digest_size=8).hexdigest()
        for name in (user, client_id)
    )
    return {**version.to_headers(), OWNER_HEADER: f"{user_hash}/{client_hash}"}


def read_owner(header: bytes) -> tuple[str, bytes]:
    """Return the hashes of the user and the client that have published a retained message, or empty ones."""
    value = decode_selected_headers(header, (OWNER_HEADER,)).get(OWNER_HEADER)
    user, _, client = value.partition("/") if isinstance(value, str) else ("", "", "")
    return intern(user), client.encode("utf-8", "surrogateescape")


def is_retained_copy(header: bytes) -> bool:
    match decode_selected_headers(header, (DELIVERY_HEADER,)).get(DELIVERY_HEADER):
        case [int(options), *_]:
            return bool(options & IS_RETAINED_COPY)
    return False


def is_droppable(header: bytes) -> bool:
    """Return whether a recipient's copy has QoS 0, and is not a retained message for a new subscription."""
    headers = decode_selected_headers(header, (QOS_HEADER, DELIVERY_HEADER))
    match headers.get(DELIVERY_HEADER):
        case [int(options), *_]:
            return not (options & IS_RETAINED_COPY or min(options & QOS_MASK, get_publish_qos(headers)))
    return False


def _is_user_header(name: str) -> bool:
    """Return whether a user property may become a header. Others would control the broker's routing and queues."""
    is_reserved = name.startswith("x-") or name in ("CC", "BCC")
    return not is_reserved and len(name.encode("utf-8", "surrogateescape")) <= _MAX_SHORT_BYTES


class StoredProperties(NamedTuple):
    """The parts of a content header that a PUBLISH packet needs."""

    qos: int
    """The lower of the message's and the subscription's QoS."""
    options: int
    retained_at: int
    """0 unless the message was published with the retain flag."""
    expires_at: int | None
    encoded: bytes
    """The MQTT 5 properties, without the message expiry interval and the topic alias."""

    @property
    def has_retain_flag(self) -> bool:
        return bool(
            self.options & IS_RETAINED_COPY or (self.options & RETAIN_AS_PUBLISHED and self.retained_at)
        )


def from_header(header: bytes, now_ms: int) -> StoredProperties:
    """Convert any valid content header. Values that MQTT cannot represent are left out."""
    properties = decode_properties(header)
    headers = properties.headers or {}
    delivery = headers.get(DELIVERY_HEADER)
    numbers = [item for item in delivery if isinstance(item, int)] if isinstance(delivery, list) else []
    options, *subscription_ids = numbers or [1]
    expires_at = None
    if properties.expiration is not None:  # Dead-lettering removes it, but not the header.
        expires_at = _get_integer(
            headers, EXPIRES_AT_HEADER, now_ms + parse_expiration(properties.expiration)
        )
    converted = [
        *_convert_properties(properties, headers),
        *((Property.SUBSCRIPTION_ID, number) for number in subscription_ids if 0 < number < 1 << 28),
    ]
    return StoredProperties(
        min(options & QOS_MASK, get_publish_qos(headers)),
        options,
        _get_integer(headers, RETAINED_AT_HEADER, 0),
        expires_at,
        encode_properties(converted),
    )


def apply_subscription(properties: StoredProperties, options: int, identifier: int) -> StoredProperties:
    """Apply the options of one member to the copy of a shared subscription, which has those of all members."""
    encoded = encode_properties([(Property.SUBSCRIPTION_ID, identifier)] if identifier else [])
    qos = min(properties.qos, options & QOS_MASK)
    return properties._replace(qos=qos, options=options, encoded=properties.encoded + encoded)


def get_publish_qos(headers: Table) -> int:
    """Return a message's QoS. It is 1 for other protocols, whose publishers may have received a confirm."""
    return min(2, _get_integer(headers, QOS_HEADER, 1))


def _get_integer(headers: Table, name: str, default: int) -> int:
    value = headers.get(name)
    return value if isinstance(value, int) and value >= 0 else default


def _convert_properties(properties: BasicProperties, headers: Table) -> Iterator[tuple[Property, Any]]:
    if (payload_format := _get_integer(headers, _PAYLOAD_FORMAT_HEADER, -1)) in (0, 1):
        yield Property.PAYLOAD_FORMAT, payload_format
    if (content_type := _to_text(properties.content_type)) is not None:
        yield Property.CONTENT_TYPE, content_type
    if (response_key := _to_text(headers.get(_RESPONSE_TOPIC_HEADER))) and is_valid_topic(response_key):
        yield Property.RESPONSE_TOPIC, swap_separators(response_key)
    correlation = headers.get(_CORRELATION_HEADER, properties.correlation_id)
    if isinstance(correlation, str):
        correlation = correlation.encode("utf-8", "surrogateescape")
    if isinstance(correlation, bytes) and len(correlation) <= _MAX_BINARY_BYTES:
        yield Property.CORRELATION_DATA, correlation
    texts = headers.get(_USER_PROPERTIES_HEADER)
    if not isinstance(texts, list):
        texts = [item for name, value in headers.items() if _is_user_header(name) for item in (name, value)]
    for name, value in zip(texts[: 2 * MAX_PROPERTIES : 2], texts[1::2], strict=False):
        if None not in (pair := (_to_text(name), _to_text(value))):
            yield Property.USER_PROPERTY, pair


def _to_text(value: object) -> bytes | None:
    """Encode a string, a number or a boolean as an MQTT string, or return None if that is impossible."""
    if not isinstance(value, str | int | float):
        return None
    text = (str(value).lower() if isinstance(value, bool) else str(value)).encode("utf-8", "surrogateescape")
    return text if len(text) <= _MAX_BINARY_BYTES and is_valid_text(text) else None
