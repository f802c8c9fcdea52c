"""Priority and deduplicating queues: replicated state and dispatch by priority."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.properties import HEADERS, BasicProperties, encode_header
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.consumers import ConsumerState
from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.priorities import (
    BLOCK_MESSAGES,
    PRIORITY_FLAG,
    Priorities,
    get_priority,
)
from brokers.embedded.engine.core.queue.state import QueueState
from tests.unit.engine.queue.ready import purge
from tests.unit.engine.queue.ready import ready as ready_of


def publish(state: QueueState, *properties: BasicProperties, stamp: int = 0) -> None:
    parts: list[bytes] = []
    ends: list[int] = []
    for message_properties in properties:
        header = encode_header(message_properties, 4)
        parts.append(entries.message_prefix(b"\0\1q", header) + b"\0\1q" + header + b"body")
        ends.append(len(parts[-1]) + (ends[-1] if ends else 0))
    batch = entries.encode_batch(
        1, state.origins.get(1, 0) + 1, ends, parts, PRIORITY_FLAG | HEADERS, 4 * len(ends)
    )
    state.apply(state.applied + 1, entries.encode_publish(stamp, batch))


def priorities(*values: int) -> list[BasicProperties]:
    return [BasicProperties(priority=value) for value in values]


def open_state(**arguments: object) -> QueueState:
    state = QueueState.from_arguments({key.replace("_", "-"): value for key, value in arguments.items()})
    state.apply_term_start(1)
    state.apply(2, entries.encode_watermark(1 << 40))
    return state


def dispatch(dispatcher: Dispatcher, credit: int = 100) -> list[int]:
    consumer = dispatcher.attached[1, 1]
    dispatcher.grant(consumer, credit - consumer.credit)
    return [position for a in dispatcher.assign() for position in range(a.first, a.end)]


def make_dispatcher(state: QueueState) -> Dispatcher:
    dispatcher = Dispatcher(state)
    dispatcher.attach(ConsumerState((1, 1), credit=0))
    return dispatcher


@given(
    st.one_of(st.none(), st.integers(0, 255)),
    st.one_of(st.none(), st.text(max_size=20)),
    st.booleans(),
    st.one_of(st.none(), st.integers(1, 2)),
    st.one_of(st.none(), st.text(max_size=20)),
)
def test_priority_is_parsed_after_any_preceding_properties(
    priority: int | None, content_type: str | None, headers: bool, mode: int | None, encoding: str | None
) -> None:
    properties = BasicProperties(
        content_type=content_type,
        content_encoding=encoding,
        headers={"key": "value", "n": 5} if headers else None,
        delivery_mode=mode,
        priority=priority,
        correlation_id="behind",
    )
    assert get_priority(encode_header(properties, 10), 9) == min(priority or 0, 9)


@given(
    st.lists(st.tuples(st.sampled_from((0, 0, 3, 200)), st.integers(1, BLOCK_MESSAGES)), max_size=12),
    st.lists(st.tuples(st.integers(0, 4 * BLOCK_MESSAGES), st.integers(1, BLOCK_MESSAGES)), max_size=8),
)
def test_priority_index_tracks_unsettled_messages(
    published: list[tuple[int, int]], settled: list[tuple[int, int]]
) -> None:
    index = Priorities(200)
    model = b"".join(bytes((priority,)) * count for priority, count in published)
    for start in range(0, len(model), 700):
        index.publish(start, model[start : start + 700])
    for start, count in settled:
        index.settle(start, start + count)
        model = model[:start] + bytes(len(model[start : start + count])) + model[start + count :]
    assert (
        b"".join(bytes((p,)) * (end - first) for p, first, end in index.split_by_priority(0, len(model)))
        == model
    )
    copy = Priorities.load(200, list(index.to_ints()))
    assert list(copy.to_ints()) == list(index.to_ints())
    copy.settle(0, len(model))
    assert list(copy.to_ints()) == []
    for priority in (0, 3, 200):
        first, end = index.find(priority, 5, len(model))
        assert first == max(model.find(priority, 5), 0) or first == end == len(model)
        assert set(model[first:end]) <= {priority}


def test_highest_priority_is_first_and_requeued_message_keeps_priority() -> None:
    state = open_state(x_max_priority=9)
    publish(state, *priorities(1, 9, 5, 9))
    dispatcher = make_dispatcher(state)
    assert dispatch(dispatcher, 2) == [1, 3]
    dispatcher.requeue((1, 1), [(3, 4)])
    publish(state, *priorities(9, 1))
    assert dispatch(dispatcher) == [3, 4, 2, 0, 5]


def test_priority_is_ignored_without_max_priority() -> None:
    state = open_state()
    publish(state, *priorities(1, 9))
    assert state.priorities is None
    assert dispatch(make_dispatcher(state)) == [0, 1]


def test_snapshot_preserves_priorities() -> None:
    state = open_state(x_max_priority=5)
    publish(state, *priorities(0, 3, 3))
    copy = QueueState.load(state.dump())
    assert copy.dump() == state.dump()
    assert dispatch(make_dispatcher(copy)) == [1, 2, 0]


steps = st.lists(
    st.one_of(
        st.tuples(st.just("publish"), st.integers(0, 4)),
        st.tuples(st.just("hand out"), st.integers(1, 4)),
        st.tuples(st.just("ack"), st.integers(0, 9)),
        st.tuples(st.just("back"), st.integers(0, 9)),
        st.tuples(st.just("fail over"), st.booleans()),
        st.tuples(st.just("purge"), st.just(0)),
    ),
    max_size=60,
)


@pytest.mark.slow
@given(steps)
def test_messages_are_never_lost_assigned_twice_or_out_of_priority_order(plan: list[tuple[str, int]]) -> None:
    state = open_state(x_max_priority=4)
    dispatcher = make_dispatcher(state)
    ranks: list[int] = []
    removed: set[int] = set()
    for step, n in plan:
        held = sorted(dispatcher.attached[1, 1].unsettled)
        if step == "publish":
            publish(state, *priorities(n))
            ranks.append(n)
        elif step == "hand out":
            ready = set(ready_of(dispatcher))
            delivered = dispatch(dispatcher, n)
            best = sorted(ready, key=lambda p: -ranks[p])[: len(delivered)]
            assert sorted(ranks[p] for p in delivered) == sorted(ranks[p] for p in best)
            assert len(delivered) == min(n, len(ready))
        elif step == "ack" and held:
            position = held[n % len(held)]
            settled = dispatcher.settle((1, 1), [(position, position + 1)])
            state.apply(state.applied + 1, entries.encode_settle(entries.SettleOutcome.ACK, settled))
            dispatcher.on_committed(settled)
            removed.add(position)
        elif step == "back" and held:
            position = held[n % len(held)]
            requeued = dispatcher.requeue((1, 1), [(position, position + 1)])
            state.apply(state.applied + 1, entries.encode_return(requeued))
        elif step == "fail over":
            state.apply_term_start(state.applied + 1)
            dispatcher = Dispatcher(QueueState.load(state.dump()))
            state = dispatcher.state
            dispatcher.attach(ConsumerState((1, 1), credit=0), [(p, p + 1) for p in held] if n else [])
        elif step == "purge":
            dropped = purge(dispatcher)
            state.apply(state.applied + 1, entries.encode_settle(entries.SettleOutcome.PURGE, dropped))
            dispatcher.on_committed(dropped)
            removed.update(p for first, end in dropped for p in range(first, end))
        ready = set(ready_of(dispatcher))
        holding = set(dispatcher.attached[1, 1].unsettled)
        assert ready.isdisjoint(holding)
        assert ready | holding | removed == set(range(len(ranks)))
        assert dispatcher.ready == len(ready)
