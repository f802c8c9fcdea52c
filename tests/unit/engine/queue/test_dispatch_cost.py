"""Dispatch cost scales with the size of the change.

Four times the input must take less than eight times the work. Work is counted in interpreter instructions, so
machine load has no effect.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.consumers import ConsumerState
from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.entries import SettleOutcome
from brokers.embedded.engine.core.queue.state import QueueState
from tests.unit.engine.queue.ready import purge
from tests.unit.engine.queue.test_priorities import open_state, priorities, publish
from tests.unit.engine.step_counter import count_instructions

pytestmark = pytest.mark.slow

BASE_MESSAGE_COUNT = 300
PRIORITIES = 10
PLAIN = 0
BY_PRIORITY = PRIORITIES - 1


def filled_state(count: int, max_priority: int) -> QueueState:
    state = open_state(**({"x_max_priority": max_priority} if max_priority else {}))
    for start in range(0, count, 100):
        publish(state, *priorities(*(n % PRIORITIES for n in range(start, start + 100))))
    return state


def two_consumer_dispatcher(count: int, max_priority: int) -> Dispatcher:
    """Return a dispatcher whose two consumers hold alternating messages."""
    dispatcher = Dispatcher(filled_state(count, max_priority))
    consumers = [ConsumerState((1, number), 0) for number in (0, 1)]
    for consumer in consumers:
        dispatcher.attach(consumer)
    for n in range(count):
        dispatcher.grant(consumers[n % 2], 1)
        assert len(list(dispatcher.assign())) == 1
    return dispatcher


def detach_consumer(count: int, max_priority: int) -> Callable[[], object]:
    dispatcher = two_consumer_dispatcher(count, max_priority)
    return lambda: dispatcher.detach((1, 0))


def redeliver(count: int, max_priority: int) -> Callable[[], object]:
    """Redeliver a detached consumer's messages to another consumer."""
    dispatcher = two_consumer_dispatcher(count, max_priority)
    dispatcher.detach((1, 0))
    dispatcher.attach(ConsumerState((1, 2), count))
    return lambda: sum(1 for _ in dispatcher.assign())


def settle_late(count: int, max_priority: int) -> Callable[[], object]:
    """Settle, one at a time, messages that other consumers now hold."""
    dispatcher = two_consumer_dispatcher(count, max_priority)
    return lambda: [dispatcher.settle((2, 1), [(n, n + 1)]) for n in range(count)]


def nack_repeatedly(count: int, max_priority: int) -> Callable[[], object]:
    """Requeue one message repeatedly while other messages are waiting."""
    dispatcher = two_consumer_dispatcher(count, max_priority)
    consumer = ConsumerState((1, 2), 0)
    dispatcher.detach((1, 0))
    dispatcher.attach(consumer)

    def run() -> None:
        for _ in range(count):
            dispatcher.grant(consumer, 1)
            (assignment,) = dispatcher.assign()
            dispatcher.requeue(consumer.key, [(assignment.first, assignment.end)])

    return run


def fail_over(count: int, max_priority: int) -> Callable[[], object]:
    """Report unacked messages to a new leader while other messages await dead-lettering."""
    state = filled_state(count, max_priority)
    dying = [(n, n + 1) for n in range(0, count, 4)]
    state.apply(state.applied + 1, entries.encode_dead(SettleOutcome.REJECT, 0, dying))
    state.apply_term_start(state.applied + 1)
    held = [(n, n + 1) for n in range(1, count, 2)]

    def run() -> None:
        dispatcher = Dispatcher(state)
        for _ in range(2):
            dispatcher.attach(ConsumerState((1, 1), 0), held)
        assert dispatcher.ready == count // 4

    return run


def purge_queue(count: int, max_priority: int) -> Callable[[], object]:
    dispatcher = two_consumer_dispatcher(count, max_priority)
    dispatcher.detach((1, 0))
    return lambda: purge(dispatcher)


def churn_consumers(count: int, max_priority: int) -> Callable[[], object]:
    """Attach, serve and detach many consumers."""
    state = filled_state(count, max_priority)
    dispatcher = Dispatcher(state)
    dispatcher.consumers.is_single_active = max_priority == PLAIN

    def run() -> None:
        for number in range(count):
            dispatcher.attach(ConsumerState((1, number), 1, order=number, priority=number % 7))
        for number in range(count):
            assert dispatcher.consumers.total_credit
            assert dispatcher.has_demand()
            assert next(dispatcher.assign(1)) is not None
            if max_priority == PLAIN:
                dispatcher.detach((1, number))
        for number in range(count):
            dispatcher.detach((1, number))

    return run


@pytest.mark.parametrize("max_priority", [PLAIN, BY_PRIORITY])
@pytest.mark.parametrize(
    "scene",
    [detach_consumer, redeliver, settle_late, nack_repeatedly, fail_over, purge_queue, churn_consumers],
    ids=lambda scene: scene.__name__,
)
def test_cost_scales_linearly(scene: Callable[[int, int], Callable[[], object]], max_priority: int) -> None:
    few, many = (
        count_instructions(scene(count, max_priority))
        for count in (BASE_MESSAGE_COUNT, 4 * BASE_MESSAGE_COUNT)
    )
    assert many < 8 * few


def test_detach_cost_is_independent_of_unacked_count() -> None:
    def detach_cost(count: int) -> int:
        dispatcher = Dispatcher(filled_state(count, PLAIN))
        dispatcher.attach(ConsumerState((1, 1), count))
        assert len(list(dispatcher.assign())) == 1
        return count_instructions(lambda: dispatcher.detach((1, 1)))

    assert detach_cost(100_000) == detach_cost(100)


def test_priority_index_does_not_grow_behind_old_unsettled_message() -> None:
    state = open_state(x_max_priority=9)
    publish(state, *priorities(5))
    sizes = []
    for _ in range(20):
        first = state.next_position
        publish(state, *priorities(*(n % PRIORITIES for n in range(5000))))
        state.apply(
            state.applied + 1, entries.encode_settle(SettleOutcome.ACK, [(first, state.next_position)])
        )
        state.keep_from()
        assert state.priorities is not None
        sizes.append(len(list(state.priorities.to_ints())))
    assert len(set(sizes)) == 1
