"""The rules that choose the direction of a queue's shovel during a migration."""

from __future__ import annotations

from typing import Any, Final

import pytest

from brokers.adapters.queue_behavior import behavior_of
from brokers.domain.types import Queue
from brokers.features.moves.controller import free_capacity
from brokers.features.moves.direction import (
    MIN_POLLS_WITH_GETS,
    POLLER_TIMEOUT_S,
    SETTLE_PERIOD_S,
    UNUSED_PERIOD_S,
    QueueHistory,
    Side,
    choose_source,
)

START: Final = 1_000_000.0


def queue(**fields: Any) -> Queue:
    return Queue("/", "orders", **fields)


class Poller:
    """Polls one queue, whose old side is RabbitMQ and has a backlog."""

    def __init__(self, **old_fields: Any) -> None:
        self.history = QueueHistory()
        self.now = START
        self._old_fields = old_fields
        self.shovel: Side | None = None
        self.cutover_at: float | None = None

    def poll(
        self, old: int = 0, new: int = 0, after: float = 1, gets: int = 0, delivered: int = 0
    ) -> Side | None:
        """Return the source after a poll that counts ``old`` and ``new`` consumers, including any shovel."""
        self.now += after
        queues: dict[Side, Queue] = {
            "old": queue(consumers=old, messages=10, gets=gets, **self._old_fields),
            "new": queue(consumers=new, counts={"delivered": delivered}),
        }
        self.history.observe(queues, self.shovel, self.now)
        if self.history.is_delay_queue(queues):
            return None
        return choose_source(
            self.history, queues["old"], now=self.now, started_at=START, cutover_at=self.cutover_at
        )


@pytest.mark.parametrize(("old", "new", "source"), [(1, 0, "new"), (0, 1, "old"), (1, 1, None), (0, 0, None)])
def test_messages_flow_to_the_consumers(old: int, new: int, source: Side | None) -> None:
    assert Poller().poll(old, new) == source


def test_a_shovel_is_not_a_consumer() -> None:
    poller = Poller()
    poller.shovel = "old"
    assert poller.poll(old=1, new=1) == "old"
    assert poller.poll(old=2, new=1) is None


def test_a_stopped_shovel_neither_attracts_messages_nor_overlaps_its_successor() -> None:
    poller = Poller()
    poller.shovel = "old"
    poller.poll(old=1, new=1)
    poller.shovel = None
    assert poller.poll(old=1) is None
    assert "old" not in poller.history.consumed_at
    assert poller.poll(old=1, after=SETTLE_PERIOD_S) == "new"


def test_a_consumer_that_restarts_keeps_its_backlog() -> None:
    poller = Poller()
    poller.poll(old=1, after=2 * UNUSED_PERIOD_S)
    assert poller.poll(after=UNUSED_PERIOD_S - 1) is None
    assert poller.poll() == "old"


def test_the_cutover_moves_a_backlog_at_once() -> None:
    poller = Poller()
    poller.cutover_at = START
    assert poller.poll() == "old"


def test_a_client_that_polls_rabbitmq_is_a_consumer() -> None:
    poller = Poller()
    assert poller.poll(gets=1, after=2 * UNUSED_PERIOD_S) == "new"
    assert poller.poll(gets=1, after=POLLER_TIMEOUT_S) is None


def test_deliveries_show_a_polling_client_only_without_another_explanation() -> None:
    poller = Poller()
    poller.poll(new=1)
    assert poller.poll(delivered=5) is None, "the consumer has just left"
    assert poller.poll(delivered=6, after=SETTLE_PERIOD_S) == "old"
    poller = Poller()
    poller.shovel = "new"
    assert poller.poll(old=1, delivered=5) == "new"


@pytest.mark.parametrize("ttl_ms", [400_000, 86_400_000, None])
def test_messages_of_a_delay_queue_stay_until_it_has_consumers(ttl_ms: int | None) -> None:
    poller = Poller(message_ttl=ttl_ms, dead_letter_exchange="")
    poller.cutover_at = START
    assert poller.poll(after=10**6) is None
    assert poller.poll(new=1) == "old"


def test_a_peek_does_not_turn_a_delay_queue_into_a_work_queue() -> None:
    poller = Poller(dead_letter_exchange="", counts={"delivered": 50})
    sources = [poller.poll(gets=50 + number) for number in range(MIN_POLLS_WITH_GETS)]
    assert sources == [*[None] * (MIN_POLLS_WITH_GETS - 1), "new"]


def test_an_earlier_ack_does_not_turn_a_delay_queue_into_a_work_queue() -> None:
    poller = Poller(message_ttl=86_400_000, dead_letter_exchange="", counts={"acked": 1})
    poller.cutover_at = START
    assert poller.poll() is None
    assert poller.poll(new=1) == "old"


@pytest.mark.parametrize(
    ("policy", "target", "capacity"),
    [
        ({}, {"messages": 95}, None),
        ({"max-length": 100}, {"messages": 90}, None),
        ({"max-length": 100}, {"messages": 95}, 5),
        ({}, {"messages": None}, None),
        ({"max-length": 100}, {"messages": None}, 0),
        ({"max-length-bytes": 1000}, {"messages": None}, 0),
        ({"max-length": 100, "overflow": "reject-publish"}, {"messages": 120}, 0),
        ({"max-length-bytes": 1000}, {"messages": 1, "bytes": 900}, None),
        ({"max-length-bytes": 1000}, {"messages": 1, "bytes": 970}, 3),
        ({"max-length-bytes": 1000}, {"messages": 96, "bytes": None}, 4),
        ({"max-length-bytes": 1000}, {"messages": 1, "bytes": None}, None),
    ],
)
def test_a_shovel_does_not_overfill_a_queue(
    policy: dict[str, Any], target: dict[str, Any], capacity: int | None
) -> None:
    source = queue(messages=10, bytes=100)
    assert free_capacity(source, queue(**target), behavior_of(source, policy)) == capacity
