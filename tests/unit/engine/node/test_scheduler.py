"""The scheduler and the checks of connections, on virtual time."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from math import inf
from typing import Any
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.node.listeners import amqp, consumer_timeouts
from brokers.embedded.engine.node.scheduler import TICK_S, Phase, RecurringCheck, Scheduler
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import Broker, Run


class VirtualScheduler(Scheduler):
    """A scheduler whose time advances only in ``ticks``."""

    def __init__(self) -> None:
        self.time = 0.0
        self.fake_loop = Mock(time=lambda: self.time)
        super().__init__(self.fake_loop, lambda: None)

    def ticks(self, seconds: float) -> Iterator[float]:
        """Run the ticks of the next ``seconds``, and yield the time after each."""
        for _ in range(round(seconds / TICK_S)):
            self.time += TICK_S
            self.tick(self.time)
            yield self.time

    def advance(self, seconds: float) -> None:
        list(self.ticks(seconds))


def fake_socket(heartbeat: int, channels: int = 0) -> Any:
    channel = Mock(**{"ack_timeout.check.return_value": None})
    connection = Mock(
        vhost="/", heartbeat=heartbeat, is_closed=False, channels=dict.fromkeys(range(channels), channel)
    )
    return Mock(connection=connection, is_idle=False, idle_time_s=lambda: 0.0)


def test_a_long_iteration_is_logged_with_its_slowest_work(caplog: pytest.LogCaptureFixture) -> None:
    scheduler = VirtualScheduler()
    scheduler.slice.clock = lambda: scheduler.time

    def work(secret: str, seconds: float) -> None:
        scheduler.time += seconds

    for stall_s in (0.05, 0.25, 0.25):
        scheduler.slice.defer(partial(work, "hunter2", 0.001), vhost="small")
        scheduler.slice.defer(partial(work, "hunter2", stall_s), vhost="large")
        while scheduler.slice.run_deferred():
            pass
        scheduler.record_stall(stall_s, scheduler.time)
    (message,) = caplog.messages
    assert "by 250 ms" in message
    assert message.endswith("work in vhost 'large'")
    assert "hunter2" not in message


def test_tick_runs_phases_in_order_and_slow_checks_twice_a_second() -> None:
    scheduler = VirtualScheduler()
    calls = list[str]()
    scheduler.on_tick(Phase.SLOW_CHECKS, lambda: calls.append("slow"))
    scheduler.on_tick(Phase.QUEUES, lambda: calls.append("first"), lambda: calls.append("second"))
    scheduler.on_tick(Phase.LEASE, lambda: calls.append("lease"))
    scheduler.advance(1.1)
    assert calls[:4] == ["lease", "first", "second", "lease"]
    assert calls.count("lease") == 55
    assert calls.count("slow") == 2


def run_timers(scheduler: VirtualScheduler, seconds: float) -> int:
    """Run the ticks that the scheduler plans for the next ``seconds``, and return their number."""
    end = scheduler.time + seconds
    scheduler._tick_at = inf
    scheduler._planned_for = None
    for tick_count in range(1000):
        scheduler.end_turn()
        due, on_timer = scheduler.fake_loop.call_at.call_args.args
        if due > end:
            scheduler.time = end
            return tick_count
        scheduler.time = due
        on_timer()
    raise AssertionError("the scheduler does not sleep")


@pytest.fixture
def idle(monkeypatch: pytest.MonkeyPatch) -> VirtualScheduler:
    """Return a scheduler that uses no CPU time, 50 ms after its first tick."""
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)
    scheduler = VirtualScheduler()
    scheduler.slice.clock = lambda: scheduler.time
    run_timers(scheduler, 0.05)
    return scheduler


def test_an_idle_node_ticks_only_with_its_heartbeats(idle: VirtualScheduler) -> None:
    idle.on_tick(Phase.QUEUES, work := Mock(), is_pending=lambda: False, due_in=lambda: inf)
    assert run_timers(idle, 10) == work.call_count == 40


def test_a_deadline_wakes_only_its_own_component(idle: VirtualScheduler) -> None:
    ran_at = list[float]()
    idle.on_tick(Phase.QUEUES, other := Mock())
    idle.on_tick(
        Phase.QUEUES, lambda: ran_at.append(idle.time), due_in=lambda: inf if ran_at else 0.13 - idle.time
    )
    assert run_timers(idle, 0.15) == 1
    assert other.call_count == 0
    assert ran_at == pytest.approx([0.13], abs=0.002)


def test_pending_work_runs_in_every_tick_until_it_is_done(idle: VirtualScheduler) -> None:
    idle.on_tick(Phase.QUEUES, work := Mock(), is_pending=lambda: work.call_count < 3)
    assert run_timers(idle, 3.5 * TICK_S) == 3
    assert run_timers(idle, 0.1) == 0
    assert work.call_count == 3


def test_reported_deadlines_are_not_polled_after_each_turn(idle: VirtualScheduler) -> None:
    idle.on_deadline(Phase.QUEUES, Mock(), is_pending=(is_pending := Mock(return_value=False)))
    for _ in range(10):
        idle.end_turn()
    assert is_pending.call_count == 1


def test_work_that_has_gone_causes_no_tick(idle: VirtualScheduler) -> None:
    pending = [True]
    reschedule = idle.on_deadline(Phase.QUEUES, Mock(), is_pending=lambda: pending)
    idle.end_turn()
    assert idle.fake_loop.call_at.call_args.args[0] == pytest.approx(idle.time + TICK_S)
    pending.clear()
    reschedule()
    idle.end_turn()
    assert idle.fake_loop.call_at.call_args.args[0] == pytest.approx(0.25, abs=0.002)


def test_frequent_changes_do_not_postpone_pending_work(idle: VirtualScheduler) -> None:
    reschedule = idle.on_deadline(Phase.QUEUES, Mock(), is_pending=lambda: True)
    due_at = idle.time + TICK_S
    for _ in range(4):
        reschedule()
        idle.end_turn()
        idle.time += TICK_S / 4
    assert idle.fake_loop.call_at.call_args.args[0] == pytest.approx(due_at)


@pytest.mark.parametrize("is_busy", [False, True])
def test_cpu_time_or_a_request_causes_a_full_tick(
    idle: VirtualScheduler, monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    idle.on_tick(Phase.THROTTLE, work := Mock())
    if is_busy:
        monkeypatch.setattr(time, "thread_time", lambda: TICK_S)
    else:
        idle.request_tick()
    assert run_timers(idle, TICK_S) == 1
    assert run_timers(idle, 0.1) == 0
    assert work.call_count == 1


@pytest.mark.parametrize("has_work", [False, True])
def test_another_turn_follows_only_if_a_source_has_work(has_work: bool) -> None:
    scheduler = VirtualScheduler()
    scheduler.add_work_source(lambda: False)
    scheduler.add_work_source(lambda: has_work)
    scheduler.wake()
    scheduler.wake()
    scheduler.end_turn()
    assert scheduler.fake_loop.call_soon.call_count == (2 if has_work else 1)


def test_item_is_checked_at_its_own_deadline_until_it_is_discarded() -> None:
    scheduler = VirtualScheduler()
    checked_at = list[float]()

    def check(item: str) -> int:
        checked_at.append(scheduler.time)
        if len(checked_at) == 2:
            recurring.discard(item)
        return 1

    recurring = RecurringCheck(scheduler, Phase.CLIENTS, check, 1.0, 10)
    scheduler.advance(0.3)
    recurring.add("item")
    scheduler.advance(5)
    assert checked_at == pytest.approx([1.3, 2.3], abs=2.5 * TICK_S)


def test_heartbeat_checks_are_spread_over_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp, "MAX_CHECKS_PER_TICK", 2)
    scheduler = VirtualScheduler()
    sockets = amqp.ClientSockets(scheduler)
    clients = [fake_socket(heartbeat=60) for _ in range(5)]
    for client in clients:
        sockets.add(client)
    totals = [sum(client.tick.call_count for client in clients) for _ in scheduler.ticks(0.8)]
    assert [after - before for before, after in pairwise(totals) if after > before] == [2, 2, 1]
    sockets.remove(clients[0])
    scheduler.advance(0.5)
    assert [client.tick.call_count for client in clients] == [1, 2, 2, 2, 2]


def test_short_heartbeats_do_not_wait_for_the_other_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(amqp, "MAX_CHECKS_PER_TICK", 1)
    scheduler = VirtualScheduler()
    sockets = amqp.ClientSockets(scheduler)
    for _ in range(100):
        sockets.add(fake_socket(heartbeat=60))
    scheduler.advance(3)
    sockets.add(short := fake_socket(heartbeat=1))
    scheduler.advance(2.2)
    assert short.tick.call_count == 4


def test_consumer_timeout_checks_are_bounded_by_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_timeouts, "MAX_CHECKS_PER_TICK", 10)
    scheduler = VirtualScheduler()
    sockets = amqp.ClientSockets(scheduler)
    consumer_timeouts.AckTimeouts(scheduler, Mock(), sockets)
    clients = [fake_socket(heartbeat=60, channels=4) for _ in range(5)]
    for client in clients:
        sockets.add(client)
    checks = [client.connection.channels[0].ack_timeout.check for client in clients]
    totals = [sum(check.call_count for check in checks) for _ in scheduler.ticks(1.5)]
    assert [after - before for before, after in pairwise(totals) if after > before] == [8, 8, 4]


def test_consumer_timeout_is_at_most_two_checks_late(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        scheduler = VirtualScheduler()
        sockets = amqp.ClientSockets(scheduler)
        consumer_timeouts.AckTimeouts(scheduler, broker.node.queues, sockets)
        sockets.add(client.socket)
        scheduler.advance(0.1)
        await client.call(
            m.QueueDeclare("q", durable=True, arguments={"x-consumer-timeout": 5000}),
            m.BasicConsume("q", "tag"),
        )
        client.send(publish(1))
        await client.expect(m.BasicDeliver)
        channel = client.socket.connection.channels[1]
        scheduler.advance(5 + 60)  # The timeout has a grace period of a minute.
        assert channel.unacked
        scheduler.advance(2 * (consumer_timeouts.CHECK_INTERVAL_S + TICK_S))
        assert not channel.unacked
        assert (await client.expect(m.ChannelClose)).reply_code == 406

    run(scenario)
