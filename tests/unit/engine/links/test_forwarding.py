"""The forwarding state machine, the frame reader and the replicated state of links."""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, content_frames
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.links.definitions import parse_shovel
from brokers.embedded.engine.core.links.forwarding import ForwardingWindow
from brokers.embedded.engine.core.links.frames import FRAME_MAX, FrameReader, Message
from brokers.embedded.engine.core.links.shovel_messages import ShovelRewriter
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.metadata.state_machine import Metadata


def create_forwarder(count: int, exchange: str = "") -> ForwardingWindow:
    forwarder = ForwardingWindow()
    for tag in range(1, count + 1):
        forwarder.on_delivery(Message(tag, False, join_route(exchange, "q"), b"", b"%d" % (tag % 3)))
    return forwarder


@pytest.mark.parametrize("seed", range(20))
def test_only_stored_messages_are_acknowledged(seed: int) -> None:
    rng = random.Random(seed)
    forwarder = create_forwarder(500)
    stored = set[int]()
    acked = list[int]()
    for now in range(0, 200_000, 100):
        forwarder.take_publishes(now)
        for sequence, message in rng.sample([*forwarder.in_flight.items()], len(forwarder.in_flight)):
            [outcome] = rng.choices(["ack", "nack", "return", "disconnect"], [200, 1, 1, 1])
            if outcome == "disconnect":
                forwarder.on_destination_lost()
                break
            if outcome == "return":
                forwarder.on_return(replace(message, tag=0, header=b"edited"))
            elif outcome == "ack":
                stored.add(message.tag)
            forwarder.on_confirm(sequence, now, is_multiple=False, is_ack=outcome != "nack")
        acked += [message.tag for message in forwarder.take_done()]
        assert stored.issuperset(acked)
    assert acked == list(range(1, 501))
    assert forwarder.unacked_bytes == 0
    assert forwarder.refusal == ""


def test_full_destination_receives_messages_in_order() -> None:
    forwarder = create_forwarder(400)
    capacity = 200
    stored: list[int] = []
    for step in range(2000):
        forwarder.take_publishes(step)
        for sequence, message in [*forwarder.in_flight.items()]:
            is_ack = len(stored) < capacity
            if is_ack:
                stored.append(message.tag)
            forwarder.on_confirm(sequence, step, is_multiple=False, is_ack=is_ack)
            # A consumer makes room after the last nack of a window.
            if not is_ack and not forwarder.in_flight:
                capacity += 1
    assert stored == list(range(1, 401))


def count_rejected_attempts(forwarder: ForwardingWindow) -> int:
    attempts = 0
    for now in range(0, 30 * 86_400, 3600):
        attempts += len(forwarder.take_publishes(now))
        forwarder.on_confirm(0, now, is_multiple=True, is_ack=False)
    return attempts


def test_retries_that_can_add_duplicates_end() -> None:
    forwarder = create_forwarder(100, "fanout")
    assert count_rejected_attempts(forwarder) == 17
    assert "restart the link" in forwarder.refusal


@pytest.mark.parametrize(("exchange", "is_ordered"), [("", False), ("fanout", True)])
def test_other_retries_continue(exchange: str, is_ordered: bool) -> None:
    forwarder = create_forwarder(100, exchange)
    forwarder.is_ordered = is_ordered
    assert count_rejected_attempts(forwarder) == 30 * 24


def test_message_that_closes_the_destination_gets_about_one_retry_per_minute() -> None:
    forwarder = create_forwarder(100)
    attempts = 0
    for now in range(3600):
        if forwarder.take_publishes(now):
            attempts += 1
            forwarder.on_publish_failed(now)
            forwarder.on_destination_lost()
    assert 60 <= attempts <= 70
    assert forwarder.has_failed_publish
    assert len(forwarder.unacked) == 100


def test_earlier_messages_pass_a_held_one_and_later_ones_wait() -> None:
    forwarder = create_forwarder(2)
    for tag in range(3, 9):
        forwarder.on_delivery(
            Message(tag, False, join_route("", "q"), problem="too large" if tag == 3 else "")
        )
    for now in range(10):
        forwarder.take_publishes(now, max_unacked=4)
        forwarder.on_confirm(0, now, is_multiple=True, is_ack=True)
    assert [message.tag for message in forwarder.take_done()] == [1, 2]
    assert "queue 'q': too large" in forwarder.problem


def test_one_message_probes_the_destination_after_the_source_is_lost() -> None:
    forwarder = create_forwarder(10)
    forwarder.on_source_lost()
    for now, is_ack in enumerate([False, False, True]):
        assert not forwarder.is_idle
        assert [message.tag for message in forwarder.take_publishes(now)] == [1]
        forwarder.on_confirm(0, now, is_multiple=True, is_ack=is_ack)
    assert forwarder.is_idle is True
    assert forwarder.take_done() == []


def test_no_probe_follows_a_whole_prefetch_of_uncommitted_acks() -> None:
    forwarder = create_forwarder(10)
    assert forwarder.take_publishes(0, max_unacked=0) == []
    forwarder.on_source_lost()
    assert forwarder.is_idle


def test_uncommitted_acks_limit_the_publishes() -> None:
    forwarder = create_forwarder(10)
    for _ in range(10):
        forwarder.take_publishes(0, max_unacked=4)
        forwarder.on_confirm(0, 0, is_multiple=True, is_ack=True)
    assert forwarder.forwarded == 4


def test_confirm_of_a_future_publish_is_an_error() -> None:
    with pytest.raises(AmqpError):
        create_forwarder(1).on_confirm(1, 0, is_multiple=True, is_ack=True)


def encode_delivery(body: bytes, size: int | None = None) -> bytes:
    header = encode_header(BasicProperties(headers={"a": [1]}), len(body) if size is None else size)
    return b"".join(content_frames(1, m.encode(m.BasicDeliver("tag", 1, False, "x", "k")), header, body, 20))


@pytest.mark.parametrize("chunk", [1, 7, 1000])
def test_messages_are_assembled_from_any_chunks(chunk: int) -> None:
    bodies = [b"", b"short", b"long" * 9, b"same" * 9]
    reader = FrameReader()
    data = HEARTBEAT.join(map(encode_delivery, bodies))
    items = [item for at in range(0, len(data), chunk) for _, item in reader.feed(data[at : at + chunk])]
    assert [item.body for item in items if isinstance(item, Message)] == bodies


@pytest.mark.parametrize("chunk", [7, 4096, 1 << 20])
def test_oversized_content_is_skipped(chunk: int) -> None:
    header = encode_header(BasicProperties(headers={"a": bytes(2 * FRAME_MAX)}), 30)
    method = m.encode(m.BasicDeliver("tag", 1, False, "x", "k"))
    data = b"".join(content_frames(1, method, header, bytes(30), 20))
    data += encode_delivery(bytes(101)) + encode_delivery(b"next")
    reader = FrameReader(100)
    messages = list[Any]()
    for at in range(0, len(data), chunk):
        messages += [item for _, item in reader.feed(data[at : at + chunk])]
        assert reader.pending_bytes <= 100
    assert [message.problem[:8] for message in messages] == ["its prop", "its body", ""]
    assert [message.body for message in messages] == [b"", b"", b"next"]


@pytest.mark.parametrize("data", [b"HTTP/1.1 400\r\n", encode_delivery(b"abc", 2)])
def test_invalid_input_is_rejected(data: bytes) -> None:
    with pytest.raises(AmqpError):
        list(FrameReader().feed(data))


def test_damaged_input_raises_only_protocol_errors() -> None:
    data = encode_delivery(b"body" * 5) * 2
    for at in range(len(data)):
        for byte in (0, 1, 2, 3, 8, 50, 255):
            with suppress(AmqpError):
                list(FrameReader().feed(data[:at] + bytes([byte]) + data[at + 1 :]))


@pytest.mark.parametrize(("key", "headers"), [("dest-queue", {}), ("dest-exchange", {"CC": ["a"]})])
def test_cc_is_removed_with_the_routing_key(key: str, headers: dict[str, object]) -> None:
    shovel = parse_shovel({"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", key: "b"})
    message = Message(1, False, join_route("", "a"), encode_header(BasicProperties(headers={"CC": ["a"]}), 0))
    ShovelRewriter(shovel, "name", "/", "cluster").rewrite(message, "", "", float)
    assert decode_properties(message.header).headers == headers


def test_only_the_holder_saves_progress_until_the_shovel_is_deleted() -> None:
    metadata = Metadata()
    link = ("/", "shovel:a")
    metadata.apply(commands.SetVhost("/", "", ()))
    metadata.apply(commands.SetParameter(Parameter("/", "shovel", "a", {})))
    for boot in (1, 2):
        for command in (
            commands.AssignLink(*link, None, boot),
            commands.SetLinkCheckpoint(*link, {"n": boot}, boot),
        ):
            assert (metadata.apply(command).error is None) == (boot == 1)
    metadata.restore(metadata.snapshot())
    vhost = metadata.state.vhosts["/"]
    assert vhost.link_holders == {"shovel:a": 1}
    assert vhost.link_checkpoints == {"shovel:a": {"n": 1}}
    metadata.apply(commands.DeleteParameter("/", "shovel", "a"))
    assert vhost.link_holders == {}
    assert vhost.link_checkpoints == {}


@pytest.mark.parametrize(("original", "exchange"), [("shop", "shop"), ("x" * 256, "mqconsole-move-1")])
def test_only_a_valid_exchange_name_is_restored(original: str, exchange: str) -> None:
    ends = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
    shovel = parse_shovel({**ends, "dest-keep-route": True})
    header = encode_header(BasicProperties(headers={"x-moved-from-exchange": original}), 0)
    message = Message(1, False, join_route("mqconsole-move-1", "a"), header)
    ShovelRewriter(shovel, "name", "/", "cluster").rewrite(message, "", "", float)
    assert message.route == join_route(exchange, "a")
