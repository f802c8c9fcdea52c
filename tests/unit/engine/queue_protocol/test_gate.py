"""Pause, delivery rate limit and circuit breaker at a queue leader."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal

import pytest

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata.policies import Policy, merge_policies
from brokers.embedded.engine.core.queue.arguments import check_queue_arguments
from brokers.embedded.engine.core.queue.breaker import FailureWindow
from brokers.embedded.engine.core.queue.settings import NO_GATE_RULES, BreakerRules, resolve_settings
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.core.queue_protocol.recorder import ConsumerIdentity, encode_identity
from brokers.embedded.engine.core.queue_protocol.settlements import ACK, REJECT, REQUEUE, UNSENT
from tests.unit.engine.queue_protocol.test_expiry_and_limits import NODE, Queue

TICK_MS = 20
"""A node checks its timers at this interval."""


def filled(count: int, **arguments: object) -> Queue:
    queue = Queue(**arguments)
    for start in range(0, count, 1000):
        queue.publish(*[b"m"] * min(1000, count - start))
    return queue


def pause(queue: Queue, duration_ms: int | None = None, resume_rate: float | None = None) -> None:
    until = None if duration_ms is None else queue.now + duration_ms
    queue.leader.gate.pause(queue.now, "ana", "deployment", until, resume_rate)
    queue.run_until_idle()


def resume(queue: Queue, rate: float | None = None, until: int | None = None) -> None:
    queue.leader.gate.resume(rate, until)
    queue.run_until_idle()


def apply_policy(queue: Queue, **definition: object) -> None:
    policy = {key.replace("_", "-"): value for key, value in definition.items()}
    queue.settings = resolve_settings({}, "classic", policy)
    queue.leader.limits.configure(queue.settings)
    queue.run_until_idle()


def run_ticks(queue: Queue, milliseconds: int) -> None:
    """Advance time with timers as coarse as a node's."""
    for _ in range(milliseconds // TICK_MS):
        queue.now += TICK_MS
        if queue.leader.due <= queue.now:
            queue.run_until_idle()


def get(queue: Queue) -> None:
    queue.leader.receive(NODE, m.Get(1, 50, False))
    queue.run_until_idle()


def take_get_results(queue: Queue) -> list[int | None]:
    responses = [message for message in queue.outbox if isinstance(message, m.GetResponse)]
    queue.outbox = [message for message in queue.outbox if not isinstance(message, m.GetResponse)]
    return [response.pieces[0][0] if response.pieces else None for response in responses]


def process(queue: Queue, outcome: Callable[[int], int], max_rounds: int = 500) -> list[int]:
    """Settle each delivery separately until none arrives. Return the delivered positions."""
    seen: list[int] = []
    while max_rounds and (positions := queue.delivered()):
        max_rounds -= 1
        seen += positions
        for position in positions:
            queue.settle(outcome(position), position)
    return seen


def is_open(queue: Queue) -> bool:
    assert (queue.state.gate.breaker_opened_at is None) == (queue.leader.gate.probes is None)
    return queue.leader.gate.probes is not None


def tripped(count: int = 100, **arguments: object) -> Queue:
    """Return a queue whose breaker opened after its first 20 messages were rejected."""
    queue = filled(count, breaker_threshold=50, **arguments)
    queue.consume(credit=1)
    assert process(queue, lambda _: REJECT) == list(range(20))
    assert is_open(queue)
    return queue


# Settings


@pytest.mark.parametrize("rate", [2, 2.0, "2", "2.0", Decimal("2.0")])
def test_rate_accepts_every_numeric_encoding(rate: object) -> None:
    assert resolve_settings({"x-delivery-rate": rate}, "quorum").gate.rate == 2


@pytest.mark.parametrize(
    "arguments",
    [
        *({"x-delivery-rate": rate} for rate in (0, -1, True, "fast", float("nan"), 10**400, 2_000_000)),
        {"x-breaker-threshold": 100},
        {"x-breaker-threshold": True},
        {"x-breaker-backoff": "0"},
        {"x-delivery-paused": "yes"},
        {"x-queue-type": "stream", "x-delivery-rate": 1},
    ],
)
def test_invalid_arguments_are_refused(arguments: dict[str, object]) -> None:
    with pytest.raises(AmqpError, match="invalid arg"):
        check_queue_arguments("queue 'q'", arguments)


@pytest.mark.parametrize("is_operator_stricter", [False, True])
def test_stricter_of_policy_and_operator_policy_applies(is_operator_stricter: bool) -> None:
    strict = Policy("a", "", definition={"delivery-paused": True, "delivery-rate": "0.5"})
    lenient = Policy("b", "", definition={"delivery-paused": False, "delivery-rate": 3})
    merged = merge_policies(lenient, strict) if is_operator_stricter else merge_policies(strict, lenient)
    rules = resolve_settings({"x-delivery-rate": 7}, "classic", merged).gate
    assert rules.is_paused is True
    assert rules.rate == 0.5


@pytest.mark.parametrize(("positions", "opens"), [([0, 0, 1, 1, 2, 2, 3, 3], True), ([0] * 20, False)])
def test_retries_do_not_keep_a_small_window_below_its_minimum(positions: list[int], opens: bool) -> None:
    window = FailureWindow(BreakerRules(threshold=50, window=4, min_deliveries=4))
    verdicts = []
    for position in positions:
        window.record([(position, position + 1)], is_success=False)
        verdicts.append(window.should_open())
    assert any(verdicts) == opens


def test_plain_queue_has_no_gate_state() -> None:
    queue = filled(3)
    queue.consume()
    assert queue.settings.gate is NO_GATE_RULES
    assert queue.leader.gate.revision == 0
    assert queue.leader.gate.due == NEVER
    assert b'"gate"' not in queue.state.dump()


# Pause


def test_pause_withholds_new_and_requeued_messages_but_accepts_acks_and_publishes() -> None:
    queue = filled(4)
    queue.consume(credit=2)
    assert queue.delivered() == [0, 1]
    pause(queue)
    queue.settle(ACK, 0)
    queue.settle(REQUEUE, 1)
    queue.publish(b"m")
    get(queue)
    assert queue.delivered() == []
    assert take_get_results(queue) == [None]
    assert queue.ready == 4
    resume(queue)
    assert queue.delivered() == [1, 2]


def test_pause_is_committed_only_with_its_entry() -> None:
    queue = Queue()
    gate = queue.leader.gate
    gate.pause(queue.now, "ana", "", None, None)
    assert gate.committed_revision < gate.revision
    queue.run_until_idle()
    assert gate.committed_revision == gate.revision
    assert queue.state.gate.paused_by == "ana"


def test_timed_pause_survives_failover_and_ends_at_its_resume_rate() -> None:
    queue = filled(100)
    pause(queue, 5000, resume_rate=10)
    queue.wait(2000)
    queue.fail_over()
    queue.consume()
    queue.wait(2999)
    assert queue.delivered() == []
    queue.wait(1000)
    assert len(queue.delivered()) == 10
    assert queue.state.gate.paused_at is None


def test_argument_pauses_until_the_first_resume() -> None:
    queue = filled(1, delivery_paused=True)
    queue.consume()
    assert queue.delivered() == []
    assert queue.state.gate.paused_by_rule_at == queue.now
    resume(queue)
    assert queue.delivered() == [0]
    queue.fail_over()
    queue.consume()
    assert queue.delivered() == [0]


def test_policy_pauses_while_it_applies() -> None:
    queue = filled(1)
    apply_policy(queue, delivery_paused=True)
    queue.consume()
    assert queue.delivered() == []
    apply_policy(queue)
    assert queue.delivered() == [0]
    assert queue.state.gate.paused_by_rule_at is None


def test_pause_applies_to_no_ack_consumers() -> None:
    queue = filled(1, delivery_paused=True)
    queue.leader.receive(NODE, m.Attach(1, 1, 100, True, False, False, False, False, 0, 0, []))
    queue.run_until_idle()
    assert queue.delivered() == []
    resume(queue)
    assert queue.delivered() == [0]


def test_paused_messages_expire_but_a_consumer_keeps_the_queue_alive() -> None:
    queue = Queue(delivery_paused=True, message_ttl=100, expires=200)
    queue.consume()
    queue.publish(b"m")
    queue.wait(1000)
    assert queue.state.messages == 0
    assert queue.leader.commands.closed is False


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish"])
def test_unusable_credit_does_not_raise_the_max_length(overflow: str) -> None:
    queue = Queue(delivery_paused=True, max_length=2, overflow=overflow)
    queue.consume()
    queue.publish(*[b"m"] * 5)
    assert queue.state.messages == 2


def test_paused_queue_can_be_purged() -> None:
    queue = filled(3, delivery_paused=True)
    queue.request(m.Query(1, 1, True))
    queue.run_until_idle()
    assert queue.state.messages == 0


# Rate limit


@pytest.mark.parametrize(("rate", "seconds"), [(0.2, 200), (1, 40), (33, 4), (1000, 2), (40_000, 1)])
def test_rate_is_accurate_with_coarse_timers(rate: float, seconds: int) -> None:
    queue = filled(int(2 * rate * seconds), delivery_rate=rate)
    queue.consume(credit=1_000_000)
    run_ticks(queue, seconds * 1000)
    assert len(queue.delivered()) == pytest.approx(rate * seconds, abs=1)


def test_idleness_causes_no_burst() -> None:
    queue = filled(1, delivery_rate=1000)
    queue.consume(credit=5000)
    queue.wait(60_000)
    queue.publish(*[b"m"] * 1000)
    assert queue.delivered() == [0, 1]


def test_absent_consumers_cause_no_burst() -> None:
    queue = filled(1000, delivery_rate=1000)
    queue.wait(60_000)
    queue.consume(credit=5000)
    assert queue.delivered() == [0]


def test_new_leader_waits_for_one_interval() -> None:
    queue = filled(5, delivery_rate=1)
    queue.consume()
    queue.settle(ACK, *queue.delivered())
    queue.fail_over()
    queue.consume()
    queue.wait(999)
    assert queue.delivered() == []
    queue.wait(1)
    assert queue.delivered() == [1]


@pytest.mark.parametrize("rate", [30, 3000])
def test_consumers_share_the_rate(rate: int) -> None:
    queue = filled(10 * rate, delivery_rate=rate)
    for consumer in (1, 2, 3):
        queue.consume(consumer, 100_000)
    run_ticks(queue, 3000)
    assert [len(queue.delivered(consumer)) for consumer in (1, 2, 3)] == pytest.approx([rate] * 3, rel=0.05)


def test_single_active_consumer_gets_the_whole_rate() -> None:
    queue = filled(100, delivery_rate=10, single_active_consumer=True)
    queue.consume(1)
    queue.consume(2)
    queue.wait(999)
    assert len(queue.delivered(1)) == 10
    assert queue.delivered(2) == []


def test_delivery_that_a_full_channel_returns_does_not_count_toward_the_rate() -> None:
    queue = filled(5, delivery_rate=1)
    queue.consume()
    queue.leader.receive(NODE, m.Limit(1, 1, 0, True))
    queue.settle(UNSENT, *queue.delivered())
    queue.wait(5)
    queue.leader.receive(NODE, m.Limit(1, 1, 3, True))
    queue.run_until_idle()
    assert queue.delivered() == [0]


def test_get_and_consumers_take_turns() -> None:
    queue = filled(100, delivery_rate=10)
    queue.consume()
    get(queue)
    get(queue)
    queue.wait(400)
    assert queue.delivered() == [0, 2, 4]
    assert take_get_results(queue) == [1, 3]


def test_get_does_not_wait_for_a_distant_token() -> None:
    queue = filled(2, delivery_rate=0.1)
    get(queue)
    get(queue)
    assert take_get_results(queue) == [0, None]


def test_resume_rate_survives_failover_and_ends_with_the_backlog() -> None:
    queue = filled(10, delivery_paused=True)
    resume(queue, rate=10)
    queue.fail_over()
    queue.consume()
    queue.wait(450)
    assert len(queue.delivered()) == 5
    queue.wait(450)
    queue.publish(*[b"m"] * 50)
    assert len(queue.delivered()) == 55
    assert queue.state.gate.resume_rate is None


def test_resume_rate_ends_at_its_deadline() -> None:
    queue = filled(50, delivery_paused=True)
    queue.consume()
    resume(queue, rate=1, until=queue.now + 1500)
    queue.wait(1499)
    assert len(queue.delivered()) == 2
    queue.wait(1)
    assert len(queue.delivered()) == 48


# Circuit breaker


def test_breaker_probes_with_backoff_and_closes_after_successes() -> None:
    queue = tripped()
    for position, delay_ms in enumerate([1000, 5000, 15_000, 60_000, 60_000], 20):
        queue.wait(delay_ms - 1)
        assert queue.delivered() == []
        queue.wait(1)
        assert queue.delivered() == [position]
        queue.settle(REJECT, position)
    queue.wait(60_000)
    process(queue, lambda _: ACK, max_rounds=2)
    assert is_open(queue)
    process(queue, lambda _: ACK, max_rounds=1)
    assert not is_open(queue)
    assert len(process(queue, lambda _: ACK)) == 72
    assert queue.state.gate.breaker_trips == 1


def test_failures_up_to_the_threshold_keep_the_breaker_closed() -> None:
    queue = filled(300, breaker_threshold=50)
    queue.consume(credit=1)
    assert len(process(queue, lambda position: REJECT if position % 2 else ACK)) == 300


def test_batched_acks_and_rejections_are_judged_together() -> None:
    queue = filled(1000, breaker_threshold=50)
    queue.consume(credit=1000)
    queue.leader.receive(NODE, m.Settle(1, 1, 1, ACK, [(0, 850)]))
    queue.leader.receive(NODE, m.Settle(1, 2, 1, REJECT, [(850, 1000)]))
    queue.run_until_idle()
    assert not is_open(queue)


def test_one_poison_message_cannot_open_the_breaker() -> None:
    queue = filled(1, breaker_threshold=10, breaker_min_deliveries=1)
    queue.consume(credit=1)
    assert len(process(queue, lambda _: REQUEUE, max_rounds=300)) == 300


@pytest.mark.parametrize("count", [22, 100])
@pytest.mark.parametrize("type_", ["classic", "quorum"])
def test_poison_probe_does_not_hold_the_breaker_open(type_: str, count: int) -> None:
    queue = tripped(count, queue_type=type_)
    queue.wait(1000)
    assert process(queue, lambda _: REQUEUE) == [20]
    queue.wait(5000)
    assert process(queue, lambda position: REQUEUE if position == 20 else ACK, max_rounds=4)[0] == 21
    assert not is_open(queue)


def test_requeues_open_the_breaker_before_the_delivery_limit_is_reached() -> None:
    queue = filled(100, queue_type="quorum", breaker_threshold=50)
    queue.consume(credit=10)
    process(queue, lambda _: REQUEUE)
    assert is_open(queue)
    assert queue.state.messages == 100


def test_consumer_that_leaves_counts_as_one_failure() -> None:
    queue = filled(100, breaker_threshold=50)
    queue.consume()
    queue.leader.receive(NODE, m.Detach(1, 1, True))
    queue.run_until_idle()
    assert not is_open(queue)
    assert queue.ready == 100


def test_probe_fails_with_its_consumer_but_not_with_its_node() -> None:
    queue = tripped()
    queue.wait(1000)
    queue.leader.node_lost(NODE)
    queue.run_until_idle()
    queue.consume(2)
    assert queue.delivered(2) == [20]
    assert queue.state.gate.failed_probes == 0
    queue.leader.receive(NODE, m.Detach(1, 2, True))
    queue.run_until_idle()
    assert queue.state.gate.failed_probes == 1


def test_unanswered_probe_is_followed_by_another() -> None:
    queue = tripped()
    queue.consume(2)
    queue.wait(61_000)
    assert sorted(queue.delivered(1) + queue.delivered(2)) == [20, 21]


def test_get_can_be_a_probe() -> None:
    queue = tripped(breaker_probes=1)
    queue.leader.receive(NODE, m.Detach(1, 1, True))
    get(queue)
    queue.wait(1000)
    get(queue)
    assert take_get_results(queue) == [None, 20]
    queue.settle(ACK, 20, consumer=50)
    assert not is_open(queue)


def test_open_breaker_survives_failover_and_can_be_reset() -> None:
    queue = tripped()
    queue.fail_over()
    queue.consume()
    assert is_open(queue)
    assert queue.delivered() == []
    queue.leader.gate.close_breaker()
    queue.run_until_idle()
    assert len(queue.delivered()) == 80


def test_paused_queue_sends_no_probes() -> None:
    queue = tripped()
    pause(queue)
    queue.wait(600_000)
    assert queue.delivered() == []


def test_removing_the_breaker_resumes_deliveries() -> None:
    queue = tripped()
    apply_policy(queue)
    assert not is_open(queue)
    assert queue.delivered() == [20]


def test_breaker_that_was_removed_without_a_leader_does_not_return_open() -> None:
    queue = tripped()
    queue.settings = resolve_settings({}, "classic")
    queue.fail_over()
    apply_policy(queue, breaker_threshold=50)
    assert not is_open(queue)


@pytest.mark.parametrize("poison", [{0, 1}, {0, 2, 5}])
def test_known_poison_messages_do_not_open_the_breaker_again(poison: set[int]) -> None:
    queue = filled(6, breaker_threshold=50, breaker_backoff="100")
    queue.consume(credit=10)

    def run(failing: set[int]) -> None:
        for _ in range(40):
            if positions := queue.delivered():
                queue.settle(REQUEUE, *failing.intersection(positions))
                queue.settle(ACK, *set(positions) - failing)
            queue.wait(100)

    run(poison)
    assert is_open(queue)
    queue.publish(b"m")
    run(poison)
    assert not is_open(queue)
    assert queue.state.gate.breaker_trips == 1
    queue.publish(*[b"m"] * 10)
    run(set(range(100)))
    assert is_open(queue)


@pytest.mark.parametrize("outcome", [REQUEUE, REJECT])
def test_poison_message_at_the_end_of_the_queue_does_not_hold_the_breaker_open(outcome: int) -> None:
    queue = tripped(22)
    queue.wait(1000)
    process(queue, lambda position: outcome if position == 21 else ACK, max_rounds=2)
    queue.wait(5000)
    assert not is_open(queue)


def test_peeking_through_the_management_api_does_not_open_the_breaker() -> None:
    queue = filled(30, breaker_threshold=50)
    identity = encode_identity(ConsumerIdentity("", "", "", "ana", False, True, is_direct=True))
    for _ in range(30):
        queue.leader.receive(NODE, m.Get(1, 50, False, identity))
        queue.run_until_idle()
    queue.settle(REQUEUE, *range(30), consumer=50)
    assert not is_open(queue)
    assert queue.ready == 30


def test_resume_rate_also_limits_messages_that_wait_for_a_retry() -> None:
    queue = filled(50, retry_attempts=1, retry_backoff="1000")
    queue.consume()
    queue.settle(REJECT, *queue.delivered())
    resume(queue, rate=10)
    queue.wait(1999)
    assert len(queue.delivered()) == 10
