"""The safeguards of the controller, one by one. ``test_controller_model`` combines them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import pytest

from brokers.adapters.queue_behavior import behavior_of
from brokers.domain.types import Queue
from brokers.features.moves import controller
from brokers.features.moves.controller import Decision, Mode, Rules, State, decide, record_starts
from brokers.features.moves.delays import DelayedExchange
from brokers.features.moves.direction import SETTLE_PERIOD_S, Side
from brokers.features.moves.observation import (
    Inspection,
    Observation,
    Phase,
    QueueObservation,
    RouteKey,
    ShovelObservation,
)

START: Final = 1_000_000.0
IDLE_S: Final = 30.0
BLOCKED_S: Final = 200.0
CONNECT_S: Final = 60.0
RUNNING: Final = ShovelObservation("old")
DOWN: Final = ShovelObservation("old", outage="cannot connect")
DELAY_QUEUE: Final = {"dead_letter_exchange": "", "message_ttl": 60_000}

in_both_modes = pytest.mark.parametrize("mode", [Mode.MOVE, Mode.MIGRATION])


def end(messages: int | None = 0, **fields: Any) -> Queue:
    return replace(Queue("/", "orders", leader="node1", messages=messages, ready=messages), **fields)


def pair(old: Queue | None, new: Queue | None, name: str = "orders", **facts: Any) -> QueueObservation:
    ends: dict[Side, Queue | None] = {"old": old, "new": new}
    queues = {side: queue for side, queue in ends.items() if queue}
    behaviors = {side: behavior_of(queue, {}) for side, queue in queues.items()}
    return replace(QueueObservation(RouteKey("/", name), name, queues, behaviors), **facts)


class Run:
    """A transfer whose clients have left the old side."""

    def __init__(self, mode: Mode, idle_period_s: float = IDLE_S) -> None:
        self.rules = Rules(mode, idle_period_s, BLOCKED_S, CONNECT_S)
        self.state = State()
        self.now = START + SETTLE_PERIOD_S

    def poll(
        self,
        *queues: QueueObservation,
        after_s: float = 1,
        error: str | None = None,
        exchanges: tuple[DelayedExchange, ...] = (),
    ) -> Decision:
        self.now += after_s
        phase = Phase(self.now, START, cutover_at=START, is_ending=True)
        decision = decide(self.rules, self.state, Observation(phase, queues, exchanges))
        errors = {start.queue.key: error for start in decision.starts}
        decision = record_starts(self.rules, decision, errors, self.now)
        self.state = decision.state
        return decision


def failure_of(decision: Decision) -> str | None:
    return decision.routes[0].history.failure


@in_both_modes
def test_a_backlog_gets_a_shovel_whose_reconnects_spare_the_delivery_limit(mode: Mode) -> None:
    [start] = Run(mode).poll(pair(end(5, arguments={"x-delivery-limit": 20}), end())).starts
    assert start.source == "old"
    assert start.max_messages is None
    assert start.reconnect_delay_s == 24


@in_both_modes
@pytest.mark.parametrize(("present", "capacities"), [(7, [3]), (10, []), (12, [])])
def test_a_shovel_stops_at_the_free_capacity(mode: Mode, present: int, capacities: list[int]) -> None:
    queue = pair(end(5), end(present, arguments={"x-max-length": 10}))
    assert [start.max_messages for start in Run(mode).poll(queue).starts] == capacities
    [start] = Run(mode).poll(replace(queue, overflowing_sources=frozenset({"old"}))).starts
    assert start.max_messages is None


@in_both_modes
def test_a_shovel_is_restarted_when_a_limit_appears(mode: Mode) -> None:
    run = Run(mode)
    run.poll(pair(end(50), end()))
    limited = end(4, arguments={"x-max-length": 10})
    decision = run.poll(pair(end(46), limited, shovel=RUNNING))
    assert decision.stops
    assert not decision.starts
    assert decision.routes[0].history.is_interrupted
    polls = [run.poll(pair(end(46), limited), after_s=SETTLE_PERIOD_S) for _ in range(2)]
    assert next(start for poll in polls for start in poll.starts).max_messages == 6


@in_both_modes
def test_an_unknown_count_is_not_zero(mode: Mode) -> None:
    run = Run(mode)
    for _ in range(3):
        decision = run.poll(pair(end(None), end()), after_s=IDLE_S)
    assert decision.progress.left == 1
    assert not decision.progress.is_finished
    assert not decision.starts


@in_both_modes
@pytest.mark.parametrize("messages", [2, None])
def test_a_delayed_exchange_keeps_the_transfer_open(mode: Mode, messages: int | None) -> None:
    run = Run(mode)
    for _ in range(3):
        decision = run.poll(
            pair(end(), end()), after_s=IDLE_S, exchanges=(DelayedExchange("/", "later", messages),)
        )
    assert not decision.progress.is_finished


@in_both_modes
def test_delayed_messages_stay_until_the_risk_is_accepted_or_a_consumer_starts(mode: Mode) -> None:
    queue = pair(end(5, **DELAY_QUEUE), end())
    decision = Run(mode).poll(queue)
    assert not decision.starts
    assert not decision.inspections
    assert decision.progress.left == 5
    assert "waiting for expiry by" in decision.routes[0].status
    assert Run(mode).poll(replace(queue, accepts_delay=True)).starts
    assert Run(mode).poll(pair(end(5, **DELAY_QUEUE), end(consumers=1))).starts


@in_both_modes
@pytest.mark.parametrize("has_ttl", [False, True])
def test_only_an_inspection_shows_that_messages_have_no_ttl(mode: Mode, has_ttl: bool) -> None:
    queue = pair(end(5, dead_letter_exchange=""), end())
    uninspected = Run(mode).poll(queue)
    assert uninspected.inspections == [queue]
    assert not uninspected.starts
    run = Run(mode)
    inspected = run.poll(replace(queue, inspection=Inspection(has_ttl, run.now)))
    later = run.poll(queue, after_s=SETTLE_PERIOD_S)
    assert not later.inspections
    assert bool(inspected.starts or later.starts) is not has_ttl


def test_a_move_that_cannot_wait_fails_only_after_the_inspection() -> None:
    queue = pair(end(5, dead_letter_exchange=""), end(), delay_refusal="would be late")
    assert failure_of(Run(Mode.MOVE).poll(queue)) is None
    assert (
        failure_of(Run(Mode.MOVE).poll(replace(queue, inspection=Inspection(True, START)))) == "would be late"
    )


@pytest.mark.parametrize("messages", [3, None])
def test_a_move_waits_for_a_feeder_but_does_not_move_it(messages: int | None) -> None:
    feeder = pair(end(messages, **DELAY_QUEUE), None, "retry", is_feeder=True, lasting=frozenset())
    decision = Run(Mode.MOVE).poll(pair(end(), end()), feeder)
    assert decision.progress.left == (messages or 1)
    assert not decision.starts
    assert Run(Mode.MOVE).poll(pair(end(), end()), replace(feeder, accepts_delay=True)).progress.left == 0


@pytest.mark.parametrize(
    ("broken", "reason"),
    [
        (pair(None, None, is_deleted=True, shovel=RUNNING), "has expired"),
        (pair(end(5), None, shovel=RUNNING), "destination queue was deleted"),
        (pair(end(5), end(), refusal="drops the oldest", shovel=RUNNING), "drops the oldest"),
    ],
)
def test_an_obstacle_fails_only_its_own_queue(broken: QueueObservation, reason: str) -> None:
    run = Run(Mode.MOVE)
    other = pair(end(5), end(), "mail")
    run.poll(pair(end(5), end()), other)
    decision = run.poll(broken, replace(other, shovel=RUNNING))
    assert reason in str(failure_of(decision))
    assert [stop.queue.name for stop in decision.stops] == ["orders"]
    assert not decision.progress.is_finished
    assert run.poll(broken).progress.is_finished


@pytest.mark.parametrize("has_planned_backlog", [False, True])
def test_a_source_that_disappears_before_the_first_poll_is_reported_if_it_had_messages(
    has_planned_backlog: bool,
) -> None:
    queue = pair(None, None, is_deleted=True, has_planned_backlog=has_planned_backlog)
    assert bool(failure_of(Run(Mode.MOVE).poll(queue))) is has_planned_backlog


@pytest.mark.parametrize(
    ("mode", "delivery_limit", "fails"),
    [(Mode.MOVE, -1, True), (Mode.MIGRATION, 20, True), (Mode.MIGRATION, -1, False)],
)
def test_a_flapping_shovel_is_withdrawn_unless_a_migration_can_safely_wait(
    mode: Mode, delivery_limit: int, fails: bool
) -> None:
    run = Run(mode)
    queue = pair(end(5, arguments={"x-delivery-limit": delivery_limit}), end())
    run.poll(queue)
    polls = [run.poll(replace(queue, shovel=DOWN if second % 5 else RUNNING)) for second in range(100)]
    assert failure_of(polls[50]) is None
    assert bool(failure_of(polls[-1])) is fails
    assert bool(polls[-1].stops) is fails


def test_neither_a_pause_nor_a_repaired_connection_counts_as_an_outage() -> None:
    run = Run(Mode.MOVE)
    queue = pair(end(5), end())
    for _ in range(20):
        run.poll(replace(queue, shovel=DOWN))
        run.poll(replace(queue, shovel=DOWN), after_s=3600)
        decision = run.poll(replace(queue, shovel=RUNNING), after_s=controller.STABLE_CONNECTION_S)
    assert failure_of(decision) is None
    assert decision.routes[0].history.is_interrupted


def test_a_rejected_start_fails_a_move_and_delays_a_migration() -> None:
    queue = pair(end(5), end())
    assert failure_of(Run(Mode.MOVE).poll(queue, error="access refused")) == "access refused"
    run = Run(Mode.MIGRATION)
    assert run.poll(queue, error="access refused").routes[0].status == "access refused"
    assert not run.poll(queue).starts
    assert run.poll(queue, after_s=SETTLE_PERIOD_S).starts


@in_both_modes
def test_the_transfer_ends_only_after_half_of_the_idle_period_without_a_shovel(mode: Mode) -> None:
    run = Run(mode)
    queue = pair(end(), end())
    for _ in range(3):
        decision = run.poll(replace(queue, shovel=RUNNING), after_s=IDLE_S)
        assert not decision.progress.is_finished
    assert decision.stops
    assert not run.poll(queue, after_s=IDLE_S / 2 - 1).progress.is_finished
    assert run.poll(queue).progress.is_finished


@in_both_modes
@pytest.mark.parametrize("others", [0, 1])
def test_the_transfer_ends_if_only_blocked_messages_remain(mode: Mode, others: int) -> None:
    run = Run(mode)
    for _ in range(3):
        decision = run.poll(
            pair(end(50, ready=0), end()), pair(end(others), end(), "mail"), after_s=BLOCKED_S
        )
    assert decision.progress.is_finished is not bool(others)


@in_both_modes
@pytest.mark.parametrize(("leader", "is_caught_up"), [("node1", True), ("node1", False), (None, True)])
def test_a_stream_keeps_its_shovel_and_must_be_copied(
    mode: Mode, leader: str | None, is_caught_up: bool
) -> None:
    run = Run(mode)
    shovel = ShovelObservation("old", is_caught_up=is_caught_up)
    queue = pair(end(9, type="stream", leader=leader), end(type="stream"), shovel=shovel)
    polls = [run.poll(queue, after_s=IDLE_S) for _ in range(3)]
    assert not any(poll.stops for poll in polls)
    assert polls[-1].progress.is_finished is bool(leader and is_caught_up)


@in_both_modes
def test_both_sides_of_an_expiring_queue_are_renewed(mode: Mode) -> None:
    arguments = {"x-expires": 5000}
    decision = Run(mode).poll(pair(end(1, arguments=arguments), end(arguments=arguments)))
    assert [renewal.side for renewal in decision.renewals] == ["old", "new"]


def test_a_migration_fills_no_queue_that_would_expire() -> None:
    queue = pair(end(5), end())
    behaviors = {**queue.behaviors, "new": replace(queue.behaviors["new"], needs_consumers=True)}
    decision = Run(Mode.MIGRATION).poll(replace(queue, behaviors=behaviors))
    assert not decision.starts
    assert "would expire" in decision.routes[0].status


def test_a_shovel_whose_exchange_was_deleted_is_stopped() -> None:
    shovel = ShovelObservation("old", lacks_exchange=True)
    assert Run(Mode.MIGRATION).poll(pair(end(5), end(), shovel=shovel)).stops


def test_an_idle_shovel_makes_room_for_a_queue_with_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller, "MAX_SHOVELS", 1)
    queues = [pair(end(), end(consumers=1), "idle", shovel=RUNNING), pair(end(5), end(consumers=1), "busy")]
    phase = Phase(START + IDLE_S, START, cutover_at=None, is_ending=False)
    decision = decide(Run(Mode.MIGRATION).rules, State(), Observation(phase, queues))
    assert [stop.queue.name for stop in decision.stops] == ["idle"]
    assert [start.queue.name for start in decision.starts] == ["busy"]


@pytest.mark.parametrize("consumers", [0, 1])
def test_a_stand_in_is_deleted_only_if_no_client_takes_it_over(consumers: int) -> None:
    run = Run(Mode.MIGRATION)
    queue = pair(None, end(consumers=consumers), stand_ins=frozenset({"new"}), lasting=frozenset())
    assert not run.poll(queue).deletions
    assert bool(run.poll(queue, after_s=SETTLE_PERIOD_S + 1).deletions) is not bool(consumers)


def test_a_conversion_runs_one_shovel_and_waits_until_its_consumer_has_left() -> None:
    run = Run(Mode.CONVERSION, idle_period_s=0)
    assert [start.max_messages for start in run.poll(pair(end(5), end())).starts] == [5]
    for queue in (pair(end(0), end(), shovel=RUNNING), pair(end(0, consumers=1), end())):
        assert not any(run.poll(queue).progress.is_finished for _ in range(3))
    decision = run.poll(pair(end(2), end()))  # Dead letters are left to the next pass.
    assert not decision.starts
    assert decision.progress.is_finished
    assert not decision.progress.blocked


@pytest.mark.parametrize(("change", "is_stalled"), [(-1, False), (0, True), (1, True)])
def test_a_conversion_ends_if_its_shovel_stalls(change: int, is_stalled: bool) -> None:
    run = Run(Mode.CONVERSION, idle_period_s=0)
    run.poll(pair(end(50), end()))
    for number in range(1, 4):
        decision = run.poll(pair(end(50 + change * number), end(), shovel=RUNNING), after_s=BLOCKED_S)
    assert decision.progress.is_finished is is_stalled
    assert bool(decision.progress.blocked) is is_stalled


def scheduled_end(messages: int, **arguments: object) -> Queue:
    return end(messages, ready=0, scheduled=messages, arguments={"x-due-header": "eta", **arguments})


@in_both_modes
def test_scheduled_messages_move_and_take_no_room(mode: Mode) -> None:
    decision = Run(mode).poll(pair(scheduled_end(5), scheduled_end(10, **{"x-max-length": 10})))
    [start] = decision.starts
    assert start.includes_scheduled
    assert not decision.progress.blocked


def test_scheduled_messages_stay_unless_their_early_delivery_is_accepted() -> None:
    queue = pair(scheduled_end(5), end())
    decision = Run(Mode.MIGRATION).poll(queue)
    assert [start.includes_scheduled for start in decision.starts] == [False]
    assert decision.progress.left == 5
    [start] = Run(Mode.MIGRATION).poll(replace(queue, accepts_early_delivery=True)).starts
    assert start.includes_scheduled


def test_scheduled_messages_do_not_follow_the_consumers_to_the_old_side() -> None:
    old = replace(scheduled_end(0), consumers=1)
    [start] = Run(Mode.MIGRATION).poll(pair(old, scheduled_end(5))).starts
    assert start.source == "new"
    assert not start.includes_scheduled
