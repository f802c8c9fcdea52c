"""Quorum queue behavior of RabbitMQ 4: delivery counts, requeue order, priorities and delayed retry."""

from __future__ import annotations

import random

import pytest

from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue.settings import resolve_settings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.settlements import ACK, NACK, REJECT, REQUEUE
from tests.unit.engine.queue.ready import purge, ready
from tests.unit.engine.queue_protocol.test_expiry_and_limits import DLX, NODE, Queue

RETRY = {"delayed_retry_type": "all", "delayed_retry_min": 100, "delayed_retry_max": 250}


def quorum(**arguments: object) -> Queue:
    return Queue(queue_type="quorum", **arguments)


def publish(queue: Queue, names: str) -> None:
    """Publish one batch with a message for each name. Names that start with "h" have high priority."""
    queue.publish_raw(
        [
            (
                b"\x00\x01q",
                encode_header(BasicProperties(priority=5 if name[0] == "h" else 4), len(name)),
                name.encode(),
            )
            for name in names.split()
        ]
    )


def name_at(queue: Queue, position: int) -> str:
    entry, base, _ = queue.state.locate(position)
    return bytes(queue.read(entry).message(position - base)[2]).decode()


def drain(queue: Queue) -> str:
    """Return the names of the ready messages in delivery order."""
    queue.consume(9, 10_000)
    return " ".join(name_at(queue, position) for position in queue.delivered(9))


def get(queue: Queue) -> tuple[int, object]:
    """Fetch one message, and return its position and ``x-delivery-count``."""
    queue.leader.receive(NODE, m.Get(1, 1, False))
    queue.run_until_idle()
    response = [message for message in queue.outbox if isinstance(message, m.GetResponse)][-1]
    [(position, _, ends, data)] = response.pieces
    headers = decode_properties(entries.split_view(ends, data)[0][1]).headers or {}
    return position, headers.get("x-delivery-count")


# Queues without a delivery limit


@pytest.mark.parametrize("type_", ["classic", "quorum"])
def test_delivery_count_is_exact_without_a_limit(type_: str) -> None:
    queue = Queue(queue_type=type_, delivery_limit=-1)
    publish(queue, "n")
    counts = [get(queue)[1]]
    for number in range(1, 4):
        # The next get is already waiting when the message is requeued.
        queue.leader.receive(NODE, m.Settle(1, number, 1, REQUEUE, [(0, 1)]))
        counts.append(get(queue)[1])
    assert counts == [None, 1, 2, 3]


@pytest.mark.parametrize(
    ("type_", "limit", "order"),
    [("quorum", -1, "n2 n3 n1 n4"), ("quorum", 5, "n1 n2 n3 n4"), ("classic", -1, "n1 n2 n3 n4")],
)
def test_only_an_unlimited_quorum_queue_requeues_to_the_back(type_: str, limit: int, order: str) -> None:
    queue = Queue(queue_type=type_, delivery_limit=limit)
    publish(queue, "n1 n2 n3")
    queue.settle(REQUEUE, get(queue)[0])
    publish(queue, "n4")
    assert drain(queue) == order


def test_requeued_message_waits_for_a_backlog_beyond_the_watermark() -> None:
    queue = quorum(delivery_limit=-1)
    publish(queue, "bad" + " n" * 500)
    queue.settle(REQUEUE, get(queue)[0])
    assert drain(queue) == "n " * 500 + "bad"


def test_messages_that_were_requeued_together_take_turns() -> None:
    queue = quorum(delivery_limit=-1)
    publish(queue, "n1 n2")
    queue.settle(REQUEUE, get(queue)[0], get(queue)[0])
    for expected in (0, 1, 0, 1):
        assert get(queue)[0] == expected
        queue.settle(REQUEUE, expected)


def test_message_at_the_back_can_be_dropped_expired_and_purged() -> None:
    queue = quorum(delivery_limit=-1, max_length=2, message_ttl=100)
    publish(queue, "n1 n2")
    queue.settle(REQUEUE, get(queue)[0])
    publish(queue, "n3")
    assert ready(queue.leader.dispatcher) == [0, 2]
    queue.wait(200)
    assert queue.state.messages == 0
    publish(queue, "n4 n5")
    queue.settle(REQUEUE, get(queue)[0])
    assert purge(queue.leader.dispatcher) == [(3, 5)]


def test_new_leader_keeps_the_count_of_a_message_at_the_back() -> None:
    queue = quorum(delivery_limit=-1)
    publish(queue, "n1 n2")
    queue.settle(REQUEUE, get(queue)[0])
    queue.fail_over()
    assert get(queue) == (0, 1)
    queue.settle(REQUEUE, 0)
    assert drain(queue) == "n2 n1"


def test_high_priority_message_does_not_keep_older_ones_from_expiring() -> None:
    queue = quorum(message_ttl=100)
    publish(queue, "n1 n2 n3")
    queue.wait(80)
    publish(queue, "h1")
    queue.wait(40)
    assert queue.state.messages == 1
    assert drain(queue) == "h1"


# Priorities. The expected orders were recorded from RabbitMQ 4.2.5.


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize(
    ("published", "delivered"),
    [
        ("n1 n2 n3 n4 h1 h2 h3 h4 h5 h6 h7", "h1 h2 n1 h3 h4 n2 h5 h6 n3 h7 n4"),
        ("h1 h2 h3 h4 h5 n1 h6 h7 h8 n2 h9", "h1 h2 h3 h4 h5 n1 h6 h7 h8 h9 n2"),
        ("n1 h1 n2 h2 h3 h4 h5", "h1 h2 n1 h3 h4 n2 h5"),
    ],
)
def test_two_high_priority_messages_for_each_normal_one(
    published: str, delivered: str, has_failover: bool
) -> None:
    queue = quorum()
    for name in published.split():
        publish(queue, name)
    if has_failover:
        queue.fail_over()
    assert drain(queue) == delivered


@pytest.mark.parametrize(
    ("limit", "before", "after", "order"),
    [(20, "n1 n2", "h1", "n1 h1 n2"), (-1, "h1 n2 n3 h2", "", "h2 n2 n3 h1")],
)
def test_requeue_among_priorities(limit: int, before: str, after: str, order: str) -> None:
    queue = quorum(delivery_limit=limit)
    publish(queue, before)
    position, _ = get(queue)
    if after:
        publish(queue, after)
    queue.settle(REQUEUE, position)
    assert drain(queue) == order


def test_max_length_drops_the_next_message_to_deliver() -> None:
    queue = quorum(max_length=3)
    for name in ("h1", "n1", "h2", "n2", "h3"):
        publish(queue, name)
    assert drain(queue) == "n1 h3 n2"


def test_high_priority_message_beyond_the_watermark_is_next() -> None:
    queue = quorum()
    publish(queue, "n " * 100)
    get(queue)
    publish(queue, "h")
    assert get(queue)[0] == 100


def test_normal_priorities_leave_no_state() -> None:
    queue = quorum()
    publish(queue, "n1 n2")
    queue.publish(b"none")
    assert queue.state.priorities is None


def test_replaying_the_log_restores_the_priorities() -> None:
    queue = quorum()
    publish(queue, "n1")
    publish(queue, "n2 h1")
    replica = QueueState.from_arguments({})
    for index, payload in queue.log.items():
        replica.apply(index, payload)
    assert replica.priorities is not None
    assert list(replica.priorities.split_by_priority(0, 3)) == [(0, 0, 2), (1, 2, 3)]


# Delayed retry


def test_delay_grows_linearly_up_to_the_maximum_and_survives_a_failover() -> None:
    queue = quorum(**RETRY)
    publish(queue, "n1")
    for count, delay in enumerate((100, 200, 250)):
        assert get(queue) == (0, count or None)
        queue.settle(REQUEUE, 0)
        if count == 1:
            queue.fail_over()
        queue.wait(delay - 1)
        assert queue.ready == 0
        queue.wait(1)
        assert queue.ready == 1


@pytest.mark.parametrize("retry", [{}, RETRY])
def test_an_unlimited_nack_is_delayed_but_uses_no_attempt(retry: dict[str, object]) -> None:
    queue = quorum(delivery_limit=1, **retry)
    publish(queue, "n1")
    for outcome in (NACK, NACK, NACK, REQUEUE, NACK):
        queue.settle(outcome, get(queue)[0])
        assert queue.ready == (0 if retry else 1)
        queue.wait(250)
    queue.settle(REQUEUE, get(queue)[0])
    assert queue.state.messages == 0


def test_delayed_retries_count_toward_the_delivery_limit() -> None:
    queue = quorum(delivery_limit=1, **RETRY, **{key[2:]: value for key, value in DLX.items()})
    publish(queue, "n1 n2")
    queue.settle(REQUEUE, get(queue)[0])
    queue.settle(REJECT, get(queue)[0])
    queue.wait(100)
    queue.settle(REQUEUE, get(queue)[0])
    assert [(letter.body, letter.outcome) for letter in queue.take_dead_letters()] == [
        (b"n2", SettleOutcome.REJECT),
        (b"n1", SettleOutcome.LIMIT),
    ]


@pytest.mark.parametrize(
    ("arguments", "policy", "delay"),
    [
        ({}, {"delayed-retry-type": "failed", "delayed-retry-min": 5}, (5, 5)),
        ({"x-delayed-retry-min": 7}, {"delayed-retry-type": "all", "delayed-retry-min": 5}, (7, 7)),
        ({"x-delayed-retry-type": "disabled", "x-delayed-retry-min": 5}, {"delayed-retry-type": "all"}, None),
        ({"x-delayed-retry-min": 5}, {}, None),
        ({"x-delayed-retry-type": "all"}, {}, None),
    ],
)
def test_delayed_retry_settings(
    arguments: dict[str, object], policy: dict[str, object], delay: object
) -> None:
    assert resolve_settings(arguments, "quorum", policy).delayed_retry == delay


@pytest.mark.parametrize("seed", range(30))
def test_random_operations_lose_and_repeat_no_message(seed: int) -> None:
    rng = random.Random(seed)
    queue = quorum(delivery_limit=-1, max_length_bytes=10_000, **(RETRY if seed % 3 == 0 else {}))
    held: set[int] = set()
    for _ in range(150):
        action = rng.random()
        if action < 0.2:
            publish(queue, " ".join(rng.choices("hn", k=rng.randint(1, 4))))
        elif action < 0.6 and queue.ready:
            position, _ = get(queue)
            assert position not in held
            assert position not in queue.state.settled
            held.add(position)
        elif action < 0.9 and held:
            chosen = rng.sample(sorted(held), rng.randint(1, len(held)))
            held.difference_update(chosen)
            queue.settle(rng.choice((ACK, REQUEUE, REQUEUE)), *chosen)
        elif action > 0.97:
            queue.fail_over()
            held.clear()
    queue.wait(1000)
    expected = {
        p for run in queue.state.settled.gaps(0, queue.state.next_position) for p in range(*run)
    } - held
    assert queue.leader.dispatcher.ready_bytes == len(expected)
    queue.consume(9, 10_000)
    assert sorted(queue.delivered(9)) == sorted(expected)
