"""A link that receives messages which this broker would not accept."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest

from brokers.embedded.engine.core.amqp.frames import content_frames
from brokers.embedded.engine.core.amqp.properties import HEADER, HEADERS
from brokers.embedded.engine.core.links.frames import FRAME_MAX, FrameReader, Message
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.links.shovel import Shovel, find_shovels

EDITS = {"dest-add-forward-headers": True, "dest-publish-properties": {"app_id": "new"}}
UNKNOWN_TYPE = b"\1a?1234"


def with_length(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def nest(depth: int) -> bytes:
    return b"\1nF" + with_length(nest(depth - 1)) if depth else b""


def deliver(fields: bytes, route: bytes = b"\0\1a", **settings: object) -> Shovel:
    """Return a shovel that has received a message with the encoded header ``fields``."""
    value = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://east", **settings}
    [spec] = find_shovels(Mock(parameters={"s": Parameter("/", "shovel", "s", value)}))
    shovel = Shovel(MagicMock(cluster_name="here"), spec)
    method = b"\0\x3c\0\x3c\0" + (1).to_bytes(8) + b"\0" + route
    header = HEADER.pack(60, 0, 0, HEADERS) + with_length(fields)
    [(_, message)] = FrameReader().feed(b"".join(content_frames(1, method, header, b"", FRAME_MAX)))
    assert isinstance(message, Message)
    shovel.on_delivery(message)
    shovel.update_status()
    return shovel


@pytest.mark.parametrize(
    ("fields", "route", "settings"),
    [
        (nest(200), b"\0\1a", {}),
        (nest(200), b"\0\1a", EDITS),
        (UNKNOWN_TYPE, b"\0\1a", {}),
        (b"\1\xffS" + with_length(b"\xff"), b"\0\1\xff", EDITS),
        (b"", b"\1\xff\1a", {"dest-queue": "b"}),
    ],
    ids=["deep", "deep and edited", "unknown type", "not UTF-8", "exchange not UTF-8"],
)
def test_content_that_needs_no_parsing_is_forwarded(
    fields: bytes, route: bytes, settings: dict[str, object]
) -> None:
    [message] = deliver(fields, route, **settings).forwarder.take_publishes(0)
    assert fields in message.header


@pytest.mark.parametrize(("fields", "route"), [(UNKNOWN_TYPE, b"\0\1a"), (b"", b"\1\xff\1a")])
def test_message_that_cannot_be_edited_is_held_and_reported(fields: bytes, route: bytes) -> None:
    shovel = deliver(fields, route, **EDITS)
    assert shovel.forwarder.take_publishes(0) == []
    assert shovel.row.state == "error"
    assert shovel.row.unacked == 1
    assert "cannot be edited" in shovel.row.error
    assert shovel.row.error.isprintable()
