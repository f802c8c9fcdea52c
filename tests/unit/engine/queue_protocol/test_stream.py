"""Reading from an offset returns all retained messages, settled or not, and removes none."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.queue.arguments import STREAM
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.stream import (
    OFFSET_ARGUMENT,
    Start,
    check_reader,
    parse_offset,
)
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue
from tests.unit.engine.queue_protocol.test_leader_and_proxy import Confirms, FakeConsumer, World

HEADER = encode_header(BasicProperties(headers={"own": 1}), 4)


def publish(world: World, count: int) -> None:
    for n in range(count):
        world.proxies[1].publishes.add(Confirms(), n + 1, b"\0\1q", HEADER, b"%04d" % n)
    world.settle()


def reader(offset: object, prefetch: int = 0) -> FakeConsumer:
    return FakeConsumer(prefetch=prefetch, arguments={OFFSET_ARGUMENT: offset})


def attach(world: World, node: int, number: int, consumer: FakeConsumer) -> list[bool | None]:
    answers: list[bool | None] = []
    world.proxies[node].consumers.attach(cast(Consumer, consumer), number, answers.append)
    world.settle()
    return answers


def positions(consumer: FakeConsumer) -> list[int]:
    return [delivery[0] for delivery in consumer.received]


@pytest.fixture
def world() -> World:
    world = World()
    world.elect(1)
    world.state.retain_from = 0
    publish(world, 10)
    recipient = FakeConsumer(no_ack=True)
    attach(world, 1, 1, recipient)
    assert positions(recipient) == list(range(10))
    world.proxies[1].consumers.release(cast(Consumer, recipient))
    world.settle()
    assert world.state.messages == 0
    return world


@pytest.mark.parametrize(
    ("offset", "expected"),
    [("first", 0), ("last", 9), ("next", 10), (4, 4), (99, 10), (Timestamp(10**18), 10)],
)
def test_reader_starts_at_the_requested_offset(world: World, offset: object, expected: int) -> None:
    consumer = reader(offset)
    assert attach(world, 2, 7, consumer) == [False]
    publish(world, 5)
    assert positions(consumer) == list(range(expected, 15))
    assert world.state.messages == 5


def test_a_stream_does_not_deliver_the_duplicates_that_it_has_dropped() -> None:
    world = World()
    world.elect(1)
    assert world.leader is not None
    world.leader.limits.configure(resolve_settings({}, STREAM))
    for tag, key in enumerate([b"a", b"a", b"b", b"b"], 1):
        world.proxies[1].publishes.add_unique(Confirms(), tag, b"\0\1q", HEADER, b"body", [key])
    world.settle()
    consumer = reader("first")
    attach(world, 2, 7, consumer)
    assert positions(consumer) == [0, 2]


def test_delivered_messages_carry_their_offset_and_original_headers(world: World) -> None:
    consumer = reader(8)
    attach(world, 3, 7, consumer)
    headers = [decode_properties(delivery[3]).headers for delivery in consumer.received]
    assert headers == [{"own": 1, OFFSET_ARGUMENT: 8}, {"own": 1, OFFSET_ARGUMENT: 9}]
    assert [delivery[4] for delivery in consumer.received] == [b"0008", b"0009"]


def test_reader_acks_restore_credit_without_settling_messages(world: World) -> None:
    publish(world, 3)
    consumer = reader("first", prefetch=2)
    attach(world, 2, 7, consumer)
    assert positions(consumer) == [0, 1]
    for outcome in (Outcome.ACK, Outcome.REJECT, Outcome.REQUEUE):
        position = consumer.held.pop(0)
        world.proxies[2].settle(cast(Consumer, consumer), [position], outcome)
        world.settle()
    assert positions(consumer) == [0, 1, 2, 3, 4]
    assert world.state.messages == 3


def test_reader_resumes_at_its_position_after_a_leader_change(world: World) -> None:
    consumer = reader("next", prefetch=3)
    attach(world, 2, 7, consumer)
    publish(world, 5)
    assert positions(consumer) == [10, 11, 12]
    world.elect(3)
    world.settle()
    world.proxies[2].settle(cast(Consumer, consumer), [consumer.held.pop(0)], Outcome.ACK)
    world.settle()
    assert positions(consumer) == [10, 11, 12, 13]
    assert world.state.messages == 5


def test_reader_skips_messages_that_are_no_longer_retained(world: World) -> None:
    world.state.retain_from = 6
    world.state.keep_from()
    consumer = reader("first")
    attach(world, 2, 7, consumer)
    assert positions(consumer) == [6, 7, 8, 9]


def test_stream_filter_selects_matching_messages(world: World) -> None:
    filter_arguments = {
        OFFSET_ARGUMENT: "next",
        "x-stream-filter": ["a", "b"],
        "x-stream-match-unfiltered": True,
    }
    narrow_reader = FakeConsumer(prefetch=1, arguments={OFFSET_ARGUMENT: "next", "x-stream-filter": "b"})
    wide_reader = FakeConsumer(prefetch=5, arguments=filter_arguments)
    attach(world, 2, 7, narrow_reader)
    attach(world, 3, 8, wide_reader)
    for value in ("a", "c", "b", None):
        headers: dict[str, object] = {} if value is None else {"x-stream-filter-value": value}
        header = encode_header(BasicProperties(headers=headers), 4)
        world.proxies[1].publishes.add(None, 0, b"\0\1q", header, b"body")
        world.settle()
    assert positions(narrow_reader) == [12]
    assert positions(wide_reader) == [10, 12, 13]


class Stream(Queue):
    """A stream that receives one 1 MiB message per second."""

    def __init__(self, **arguments: object) -> None:
        super().__init__(**arguments)
        self.settings = resolve_settings(
            {f"x-{k.replace('_', '-')}": v for k, v in arguments.items()}, STREAM
        )
        self.fail_over()

    def grow(self, seconds: int) -> None:
        for _ in range(seconds):
            self.publish(bytes(1 << 20))
            self.wait(1000)

    def read_from(self, start: Start, value: int = 0) -> int:
        """Return the first position delivered to a reader that starts at the given offset."""
        self.outbox.clear()
        self.leader.receive(NODE, m.AttachReader(1, 9, 1, False, start, value))
        self.run_until_idle()
        return self.delivered(9)[0]


@pytest.mark.parametrize(
    ("arguments", "kept"),
    [({}, (60, 60)), ({"max_length_bytes": 20 << 20}, (20, 30)), ({"max_age": "30s"}, (30, 42))],
)
def test_stream_retention_depends_only_on_max_length_bytes_and_max_age(
    arguments: dict[str, object], kept: tuple[int, int]
) -> None:
    queue = Stream(**arguments)
    queue.grow(60)
    min_messages, max_messages = kept
    assert min_messages <= queue.state.messages <= max_messages
    assert queue.read_from(Start.FIRST) == 60 - queue.state.messages
    queue.fail_over()
    assert queue.read_from(Start.LAST) == 59
    queue.wait(3_600_000)
    assert 0 < queue.state.messages <= max_messages


def test_timestamp_offset_misses_nothing_when_new_leaders_clock_is_behind() -> None:
    queue = Stream()
    for stamp in (999_000, 1_000_030, 999_990, 999_995, 1_000_100):
        queue.now = stamp
        queue.publish(b"body")
    assert queue.read_from(Start.TIME, 1_000_000) == 1


@pytest.mark.parametrize(
    ("more", "code"),
    [({}, 406), ({"prefetch": 1, "no_ack": True}, 540), ({"prefetch": 1, "offset": "middle"}, 406)],
)
def test_stream_consumer_options_are_validated(more: dict[str, Any], code: int) -> None:
    info = QueueInfo("/", "s", True, False, None, {}, 1, type=STREAM)
    channel = cast(Channel, SimpleNamespace(shared_prefetch_limit=0))
    offset = more.pop("offset", "5m")
    with pytest.raises(AmqpError) as caught:
        check_reader(info, Consumer(channel, "tag", arguments={OFFSET_ARGUMENT: offset}, **more), 0)
    assert caught.value.code == code
    consumer = Consumer(channel, "tag", prefetch=1, arguments={OFFSET_ARGUMENT: "5m"})
    check_reader(info, consumer, 1_000_000)
    assert consumer.arguments == {OFFSET_ARGUMENT: Timestamp(700)}
    consumer = Consumer(channel, "tag", prefetch=1)
    check_reader(info, consumer, 0)
    assert consumer.arguments == {OFFSET_ARGUMENT: "next"}
    assert not consumer.uses_shared_prefetch


def test_parse_offset_accepts_only_valid_offsets() -> None:
    assert parse_offset(Timestamp(5)) == (Start.TIME, 5000)
    assert parse_offset(Timestamp(2**64 - 1)) == (Start.TIME, 2**63 - 1)
    assert parse_offset(0) == (Start.OFFSET, 0)
    invalid_offsets: tuple[object, ...] = ("middle", -1, True, None, 1.5, [])
    for offset in invalid_offsets:
        with pytest.raises(ValueError, match="x-stream-offset"):
            parse_offset(offset)
