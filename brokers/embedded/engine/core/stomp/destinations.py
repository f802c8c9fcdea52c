"""RabbitMQ's destinations, and the queues that they stand for (https://www.rabbitmq.com/docs/stomp#d)."""

from __future__ import annotations

import re
from base64 import urlsafe_b64encode
from enum import StrEnum
from hashlib import md5
from typing import Final, NamedTuple

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.table import Table, Timestamp
from brokers.embedded.engine.core.stomp.frames import (
    Headers,
    StompError,
    get_boolean,
    get_integer,
    parse_integer,
)
from brokers.text.client_data import ClientData, quote


class Prefix(StrEnum):
    TEMP_QUEUE = "/temp-queue"
    EXCHANGE = "/exchange"
    TOPIC = "/topic"
    QUEUE = "/queue"
    AMQ_QUEUE = "/amq/queue"
    REPLY_QUEUE = "/reply-queue"


_DESTINATION: Final = re.compile(f"({'|'.join(Prefix)})(/.*)?", re.DOTALL)
_NEEDS_QUOTING: Final = re.compile(rb"[/%\x00-\x1f\x80-\xff]")
_TEXT_ARGUMENTS: Final = ("x-dead-letter-exchange", "x-dead-letter-routing-key", "x-max-age", "x-queue-type")
_INTEGER_ARGUMENTS: Final = (
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-priority",
    "x-message-ttl",
    "x-stream-filter-size-bytes",
    "x-stream-max-segment-size-bytes",
)


class Destination(NamedTuple):
    prefix: Prefix
    exchange: str
    key: str
    """The routing key, which is the queue's name if ``exchange`` is empty."""


def parse_destination(text: str, topic_exchange: str) -> Destination:
    """Parse the destination of a SEND or SUBSCRIBE frame. Raise ``StompError`` if it is invalid."""
    if not text:
        raise StompError("Invalid destination", "Destination cannot be blank")
    match = _DESTINATION.fullmatch(text if "/" in text else f"{Prefix.QUEUE}/{text}")
    if match is None:
        detail = quote(
            "'{destination}' is not a valid destination.\nValid destination types are: {types}.\n",
            destination=ClientData(text, "destination"),
            types=", ".join(Prefix),
        )
        raise StompError("Unknown destination", detail)
    prefix = Prefix(match[1])
    path = match[2] or ""
    if prefix is Prefix.TEMP_QUEUE:
        data = ClientData(text, "destination")
        detail = quote("'{destination}' is valid only in the 'reply-to' header\n", destination=data)
        raise StompError("Invalid destination", detail)
    parts = [path[1:]] if prefix is Prefix.REPLY_QUEUE else path[1:].split("/")
    name, *rest = (part.replace("%2F", "/") for part in parts)
    if not name or len(rest) > (prefix is Prefix.EXCHANGE):
        detail = quote("'{path}' is not a valid {kind} destination\n", path=ClientData(path), kind=prefix[1:])
        raise StompError("Invalid destination", detail)
    if prefix is Prefix.EXCHANGE:
        return Destination(prefix, name, rest[0] if rest else "")
    return Destination(prefix, topic_exchange if prefix is Prefix.TOPIC else "", name)


def format_destination(exchange: str, key: str, topic_exchange: str) -> str:
    """Return the ``destination`` header of a message that was published with this exchange and routing key."""
    if not exchange or exchange == topic_exchange:
        return f"{Prefix.TOPIC if exchange else Prefix.QUEUE}/{_quote(key)}"
    return f"{Prefix.EXCHANGE}/{_quote(exchange)}" + (f"/{_quote(key)}" if key else "")


def _quote(name: str) -> str:
    raw = name.encode("utf-8", "surrogateescape")
    return _NEEDS_QUOTING.sub(lambda match: b"%%%02X" % match[0][0], raw).decode()


def is_durable(headers: Headers) -> bool:
    """Return whether a SUBSCRIBE or UNSUBSCRIBE frame refers to a durable subscription."""
    return get_boolean(headers, "durable") or get_boolean(headers, "persistent")


def shared_queue(name: str, headers: Headers) -> m.QueueDeclare:
    """Return the declaration of a ``/queue`` destination."""
    durable = get_boolean(headers, "durable", True)
    return _declaration(name, headers, durable=durable, exclusive=not durable, auto_delete=not durable)


def subscription_queue(key: str, headers: Headers, token: str) -> m.QueueDeclare:
    """Return the declaration of the queue of a subscription to an exchange. ``token`` is a unique text."""
    durable = is_durable(headers)
    name = headers.get("x-queue-name")
    exclusive = not (durable or name)
    name = name or f"stomp-subscription-{_digest(key, headers['id']) if durable else token}"
    return _declaration(name, headers, durable=durable, exclusive=exclusive, auto_delete=True)


def _digest(*texts: str) -> str:
    """Hash a tuple of strings in Erlang's external term format.

    RabbitMQ names durable subscriptions in this way, so subscribers find their queues after a migration.
    """
    encoded = [text.encode("utf-8", "surrogateescape") for text in texts]
    terms = [b"k" + len(raw).to_bytes(2, "big") + raw if raw else b"j" for raw in encoded]
    digest = md5(b"\x83h" + bytes((len(terms),)) + b"".join(terms), usedforsecurity=False).digest()
    return urlsafe_b64encode(digest).decode().rstrip("=")


def _declaration(
    name: str, headers: Headers, *, durable: bool, exclusive: bool, auto_delete: bool
) -> m.QueueDeclare:
    arguments: Table = {key: headers[key].strip() for key in _TEXT_ARGUMENTS if key in headers}
    arguments |= {key: get_integer(headers, key) for key in _INTEGER_ARGUMENTS if key in headers}
    return m.QueueDeclare(
        name,
        durable=durable,
        exclusive=get_boolean(headers, "exclusive", exclusive),
        auto_delete=get_boolean(headers, "auto-delete", auto_delete),
        arguments=arguments,
    )


def consumer_arguments(headers: Headers) -> Table:
    """Return the arguments of ``basic.consume`` for the headers of a SUBSCRIBE frame."""
    arguments: Table = {}
    if (offset := headers.get("x-stream-offset")) is not None:
        unit, _, text = offset.partition("=")
        number = parse_integer(text)
        if number is None or number < 0 or unit not in ("offset", "timestamp"):
            arguments["x-stream-offset"] = offset  # The stream validates it.
        else:
            arguments["x-stream-offset"] = Timestamp(number) if unit == "timestamp" else number
    if "x-stream-cursor" in headers:
        arguments["x-stream-cursor"] = headers["x-stream-cursor"]
    if "x-stream-filter" in headers:
        arguments["x-stream-filter"] = headers["x-stream-filter"].split(",")
    if "x-stream-match-unfiltered" in headers:
        arguments["x-stream-match-unfiltered"] = get_boolean(headers, "x-stream-match-unfiltered")
    if "x-priority" in headers:
        arguments["x-priority"] = get_integer(headers, "x-priority")
    return arguments
