"""Compare the dispatcher with a list-based model: assignment, order and the redelivered flag."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.consumers import ConsumerState
from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.entries import Run, SettleOutcome
from brokers.embedded.engine.core.queue.state import QueueState
from tests.unit.engine.queue.ready import purge
from tests.unit.engine.queue.ready import ready as ready_of
from tests.unit.engine.queue.test_priorities import open_state, priorities, publish

pytestmark = pytest.mark.slow

CONSUMERS = 3
STEPS = (
    "publish",
    "hand_out",
    "hand_out",
    "settle",
    "late",
    "give_back",
    "park",
    "restore",
    "leave",
    "purge",
    "drop",
    "die",
    "bury",
    "fail_over",
)


@dataclass
class Message:
    """A message in the reference model.

    ``where`` is "ready", "parked", "settling", "dying", "settled", or the number of the consumer that holds
    the message.
    """

    priority: int
    where: str | int = "ready"
    sent: bool = False


@dataclass
class Model:
    messages: list[Message] = field(default_factory=list)

    def positions_in(self, where: str | int) -> list[int]:
        return [position for position, message in enumerate(self.messages) if message.where == where]

    def move(self, ranges: list[Run], where: str | int) -> None:
        for first, end in ranges:
            for message in self.messages[first:end]:
                message.where = where

    @property
    def order(self) -> list[int]:
        return sorted(self.positions_in("ready"), key=lambda position: -self.messages[position].priority)


def to_ranges(positions: list[int]) -> list[Run]:
    return [(position, position + 1) for position in positions]


def to_positions(ranges: list[Run]) -> list[int]:
    return [position for run in ranges for position in range(*run)]


steps = st.lists(
    st.tuples(
        st.sampled_from(STEPS),
        st.integers(0, CONSUMERS - 1),
        st.lists(st.integers(0, 20), min_size=1, max_size=4),
    ),
    max_size=50,
)


@given(st.sampled_from((0, 3)), steps)
def test_dispatcher_matches_reference_model(
    max_priority: int, plan: list[tuple[str, int, list[int]]]
) -> None:
    state = open_state(**({"x_max_priority": max_priority} if max_priority else {}))
    harness = Harness(state)
    for step, consumer, numbers in plan:
        getattr(harness, step)(consumer, numbers)
        harness.check()


class Harness:
    def __init__(self, state: QueueState) -> None:
        self.state = state
        self.model = Model()
        self.dispatcher = Dispatcher(state)
        for number in range(CONSUMERS):
            self.dispatcher.attach(ConsumerState((1, number), 0))

    def commit(self, payload: bytes) -> None:
        self.state.apply(self.state.applied + 1, payload)

    def choose_ranges(self, where: str | int, numbers: list[int]) -> list[Run]:
        """Select some of the messages in state ``where``, using ``numbers`` as indexes."""
        positions = self.model.positions_in(where)
        return to_ranges(sorted({positions[n % len(positions)] for n in numbers})) if positions else []

    def publish(self, consumer: int, numbers: list[int]) -> None:
        max_priority = self.state.priorities.max_priority if self.state.priorities is not None else 0
        publish(self.state, *priorities(*numbers))
        self.model.messages += [Message(min(n, max_priority)) for n in numbers]

    def hand_out(self, consumer: int, numbers: list[int]) -> None:
        state = self.dispatcher.attached[1, consumer]
        self.dispatcher.grant(state, numbers[0])
        expected = self.model.order[: numbers[0]]
        deliveries = [
            (position, given.redelivered)
            for given in self.dispatcher.assign()
            for position in range(given.first, given.end)
        ]
        assert [position for position, _ in deliveries] == expected
        for position, redelivered in deliveries:
            message = self.model.messages[position]
            assert redelivered == message.sent
            message.where = consumer
            message.sent = True
        self.dispatcher.grant(state, -state.credit)

    def settle(self, consumer: int, numbers: list[int]) -> None:
        settled = self.dispatcher.settle((1, consumer), self.choose_ranges(consumer, numbers))
        assert set(to_positions(settled)) <= set(self.model.positions_in(consumer))
        self.model.move(settled, "settled")
        self.commit(entries.encode_settle(SettleOutcome.ACK, settled))
        self.dispatcher.on_committed(settled)

    def late(self, consumer: int, numbers: list[int]) -> None:
        """Settle arbitrary messages from a consumer that the queue considers gone."""
        requested = to_ranges(sorted({n % (len(self.model.messages) + 1) for n in numbers}))
        unsettled = [p for p in to_positions(requested) if p < len(self.model.messages)]
        unsettled = [
            p for p in unsettled if self.model.messages[p].where not in ("settled", "dying", "settling")
        ]
        settled = self.dispatcher.settle((2, 1), requested)
        assert to_positions(settled) == unsettled
        assert self.dispatcher.settle((2, 1), requested) == []
        self.model.move(settled, "settled")
        self.commit(entries.encode_settle(SettleOutcome.ACK, settled))
        self.dispatcher.on_committed(settled)

    def give_back(self, consumer: int, numbers: list[int]) -> None:
        back = self.choose_ranges(consumer, numbers)
        assert to_positions(self.dispatcher.requeue((1, consumer), back)) == to_positions(back)
        assert self.dispatcher.requeue((1, consumer), back) == []
        self.model.move(back, "ready")

    def park(self, consumer: int, numbers: list[int]) -> None:
        back = self.choose_ranges(consumer, numbers)
        if numbers[0] % 2:
            self.dispatcher.requeue((1, consumer), back, park=True)
        else:
            self.dispatcher.park(self.dispatcher.settle((1, consumer), back, allow_late=False))
        self.model.move(back, "parked")

    def restore(self, consumer: int, numbers: list[int]) -> None:
        requested = self.choose_ranges("parked", numbers)
        self.dispatcher.unpark(
            [*requested, (0, 1)] if self.model.positions_in("parked")[:1] == [0] else requested
        )
        self.model.move(
            [*requested, (0, 1)] if self.model.positions_in("parked")[:1] == [0] else requested, "ready"
        )

    def leave(self, consumer: int, numbers: list[int]) -> None:
        self.dispatcher.detach((1, consumer))
        self.dispatcher.attach(ConsumerState((1, consumer), 0))
        self.model.move(to_ranges(self.model.positions_in(consumer)), "ready")

    def purge(self, consumer: int, numbers: list[int]) -> None:
        dropped = purge(self.dispatcher)
        assert to_positions(dropped) == self.model.positions_in("ready")
        self.model.move(dropped, "settled")
        self.commit(entries.encode_settle(SettleOutcome.PURGE, dropped))
        self.dispatcher.on_committed(dropped)

    def drop(self, consumer: int, numbers: list[int]) -> None:
        expected = self.model.order[: numbers[0]]
        dropped = self.dispatcher.drop_head(numbers[0])
        assert to_positions(dropped) == expected
        self.model.move(dropped, "settled")
        self.commit(entries.encode_settle(SettleOutcome.DROP, dropped))
        self.dispatcher.on_committed(dropped)

    def die(self, consumer: int, numbers: list[int]) -> None:
        settled = self.dispatcher.settle((1, consumer), self.choose_ranges(consumer, numbers))
        self.model.move(settled, "dying")
        self.commit(entries.encode_dead(SettleOutcome.REJECT, 0, settled))
        self.dispatcher.on_committed(settled)

    def bury(self, consumer: int, numbers: list[int]) -> None:
        buried = self.choose_ranges("dying", numbers)
        self.model.move(buried, "settled")
        self.commit(entries.encode_settle(SettleOutcome.REJECT, buried))
        self.dispatcher.on_committed(buried)

    def fail_over(self, consumer: int, numbers: list[int]) -> None:
        """Change the leader. Some consumers report their unacked messages, and the others are gone."""
        self.state.apply_term_start(self.state.applied + 1)
        self.state = QueueState.load(self.state.dump())
        self.dispatcher = Dispatcher(self.state)
        self.model.move(to_ranges(self.model.positions_in("parked")), "ready")
        for message in self.model.messages:
            message.sent = True
        for number in range(CONSUMERS):
            held = to_ranges(self.model.positions_in(number)) if number in numbers else []
            assert to_positions(self.dispatcher.attach(ConsumerState((1, number), 0), held)) == to_positions(
                held
            )
            if not held:
                self.model.move(to_ranges(self.model.positions_in(number)), "ready")

    def check(self) -> None:
        dispatcher = self.dispatcher
        model = self.model
        assert ready_of(dispatcher) == model.positions_in("ready")
        assert dispatcher.ready == len(model.positions_in("ready"))
        assert list(dispatcher.parked) == model.positions_in("parked")
        assert sorted(self.state.dying) == model.positions_in("dying")
        assert len(dispatcher.held) == sum(len(model.positions_in(number)) for number in range(CONSUMERS))
        for number in range(CONSUMERS):
            consumer = dispatcher.attached[1, number]
            assert [p for p in consumer.unsettled if p in dispatcher.held] == model.positions_in(number)
