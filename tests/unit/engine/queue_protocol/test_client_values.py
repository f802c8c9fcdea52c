"""No client-supplied header or argument can break a queue's leader, log or snapshot."""

from __future__ import annotations

from typing import cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import check_header, decode_properties
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.dead_lettering import REASONS, build_dead_letter
from brokers.embedded.engine.core.peer_stream import frame_parts
from brokers.embedded.engine.core.queue import settings as queue_settings
from brokers.embedded.engine.core.queue.arguments import check_consumer_arguments
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION, DeduplicationRule, exchange_rule
from brokers.embedded.engine.core.queue.entries import RETURN, decode_return, encode_return
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol.codec import decode, encode
from brokers.embedded.engine.core.queue_protocol.settlements import ACK, REJECT, REQUEUE
from brokers.embedded.engine.core.queue_protocol.stream import parse_offset
from tests.hypothesis_profiles import scale_examples
from tests.unit.engine import value_strategies
from tests.unit.engine.queue_protocol.test_expiry_and_limits import Queue
from tests.unit.engine.queue_protocol.test_leader_and_proxy import FakeConsumer, World

pytestmark = pytest.mark.slow

ROUTE = b"\x00\x01q"


class UnvalidatedQueue(Queue):
    """A queue with arbitrary arguments, including invalid ones."""

    def __init__(self, arguments: dict[str, object], policy: dict[str, object]) -> None:
        rule = exchange_rule("", DEDUPLICATION, arguments)
        self.exchanges: dict[str, DeduplicationRule] = {"": rule} if rule is not None else {}
        super().__init__()
        self.settings = queue_settings.resolve_settings(
            arguments, str(arguments.get("x-queue-type", "quorum")), policy
        )
        self.state = QueueState.from_arguments(arguments)
        self.fail_over()

    def fail_over(self) -> None:
        super().fail_over()
        self.leader.publishes.exchange_deduplication = lambda: self.exchanges

    def republish_dead_letters(self) -> None:
        """Publish all dead letters back into this queue, as a dead-letter cycle does."""
        letters = self.take_dead_letters()
        republished = []
        for letter in letters:
            dead_letter = build_dead_letter(
                letter.route,
                letter.header,
                queue="q",
                reason=REASONS[letter.outcome],
                seconds=letter.stamp // 1000,
                exchange=self.settings.dead_letter_exchange or "",
                key=self.settings.dead_letter_key,
            )
            check_header(dead_letter.header)
            republished.append((dead_letter.route, dead_letter.header, bytes(letter.body)))
        if republished:
            self.publish_raw(republished)
        self.confirm_dead_letters(letters)


@settings(max_examples=scale_examples(60))
@given(
    value_strategies.queue_arguments,
    value_strategies.queue_arguments,
    st.lists(value_strategies.content_headers, min_size=1, max_size=3),
    st.lists(st.sampled_from([ACK, REJECT, REJECT, REQUEUE, REQUEUE, None]), max_size=6),
)
def test_queue_works_with_arbitrary_arguments_and_headers(
    given_arguments: value_strategies.Fields,
    policy: value_strategies.Fields,
    headers: list[bytes],
    outcomes: list[int | None],
) -> None:
    queue = UnvalidatedQueue(
        value_strategies.read(given_arguments),
        {name.removeprefix("x-"): value for name, value in value_strategies.read(policy).items()},
    )
    queue.publish_raw([(ROUTE, header, b"") for header in headers])
    queue.consume()
    for outcome in outcomes:
        queue.republish_dead_letters()
        held = queue.delivered()
        if outcome is None:
            queue.fail_over()
            queue.consume()
        elif held:
            queue.settle(outcome, *held)
        queue.wait(2000)
    restored = QueueState.load(queue.state.dump())
    assert restored.dump() == queue.state.dump()


@pytest.mark.parametrize("name", ["x-priority", "x-stream-offset"])
@pytest.mark.parametrize(
    "value", [True, 1.0, "\udcff", -(2**63), 5, 2**64 - 1, Timestamp(5), Timestamp(2**64 - 1)]
)
def test_consumer_argument_is_rejected_or_decodable_by_the_leader(name: str, value: object) -> None:
    arguments = {name: value}
    world = World()
    try:
        check_consumer_arguments("q", arguments)
        parse_offset(arguments.get("x-stream-offset", 0))
    except AmqpError, ValueError:
        return
    world.elect(1)
    world.settle()
    world.proxies[2].consumers.attach(
        cast(Consumer, FakeConsumer(arguments=arguments)), 1, lambda in_use: None
    )
    ((_, _, message),) = world.wire
    assert decode(b"".join(frame_parts(encode(message)))) == [message]


@pytest.mark.parametrize("limit", [2**31 - 1, 2**31, 2**63 - 1])
def test_unreachable_delivery_limit_is_treated_as_unlimited(limit: int) -> None:
    queue = Queue(delivery_limit=limit)
    queue.publish(b"m")
    queue.consume()
    for _ in range(3):
        queue.settle(REQUEUE, 0)
    assert queue.state.counts == {0: 3}
    assert encode_return([(0, 1)], 2**40)[0] == RETURN
    assert decode_return(encode_return([(0, 1)], 2**40))[0] is None


@given(value_strategies.content_headers)
def test_dead_letter_preserves_publisher_headers(header: bytes) -> None:
    before = decode_properties(header)
    letter = build_dead_letter(ROUTE, header, queue="q", reason="rejected", seconds=1, exchange="", key=None)
    after = decode_properties(letter.header)
    assert after.headers is not None
    publisher_headers = {
        name: repr(value) for name, value in (before.headers or {}).items() if "death" not in name
    }
    assert publisher_headers == {
        name: repr(value) for name, value in after.headers.items() if "death" not in name
    }
    latest = after.headers["x-death"][0]  # type: ignore[index]  # an array, as any dead letter has
    assert latest["queue"] == "q"
    assert latest["reason"] == "rejected"
    assert -(2**63) < latest["count"] < 2**63
