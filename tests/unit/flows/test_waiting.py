"""Messages that wait longer than a flow's rhythm explains."""

from __future__ import annotations

from dataclasses import replace

import pytest

from brokers.embedded.engine.control.rows import Evidence
from monitoring.flows.waiting import MAX_POLLING_S
from tests.unit.flows.simulation import Broker, Load, SimulatedQueue, phases, steady

GONE = Load(consumers=0)


def run_job_every(period_s: int, until_s: int = 10**9) -> SimulatedQueue:
    return SimulatedQueue(
        "work", lambda at: Load(publish=0.2, consumers=int(at % period_s == 10 and at < until_s))
    )


@pytest.mark.parametrize(("fault", "reason"), [(GONE, "stalled"), (Load(capacity=2), "behind")])
def test_fault_fires_once_and_never_becomes_normal(fault: Load, reason: str) -> None:
    broker = Broker(SimulatedQueue("work", phases(Load(), (600, fault))))
    broker.run(6 * 3600)
    assert broker.reasons == [("work", reason)]
    assert broker.fired[0][0] <= 900
    assert broker.problems


@pytest.mark.parametrize("period_s", [300, 3600])
def test_periodic_job_is_known_after_one_cycle_and_missed_when_it_stops(period_s: int) -> None:
    broker = Broker(run_job_every(period_s, until_s=6 * period_s))
    broker.run(6 * period_s)
    assert [at for at, _ in broker.fired if at > period_s] == []
    broker.run(0.3 * period_s + 240)
    assert broker.fired[-1][0] > 6 * period_s


def schedule_for_hours(*, consumers: int, later: Load) -> Broker:
    """Return a broker whose queue has only received scheduled messages for 3 hours, and then releases many."""
    scheduling = Load(publish=0, schedule=50, consumers=consumers)
    release = replace(later, release=20_000)
    broker = Broker(SimulatedQueue("work", phases(scheduling, (10_800, release), (10_810, later))))
    broker.run(10_800)
    return broker


@pytest.mark.parametrize("consumers", [0, 2])
@pytest.mark.parametrize("release", [0, 400], ids=["at-once", "faster-than-consumers"])
def test_scheduled_messages_and_their_release_are_no_problem(consumers: int, release: int) -> None:
    later = Load(publish=0, schedule=50, capacity=30, release=release)
    broker = schedule_for_hours(consumers=consumers, later=later)
    broker.run(600)
    assert broker.queues["work"].depth
    assert broker.reasons == []


@pytest.mark.parametrize(
    ("later", "reason"),
    [(Load(publish=0, consumers=0), "stalled"), (Load(publish=0, capacity=2, release=50), "behind")],
)
def test_released_messages_that_wait_are_a_problem(later: Load, reason: str) -> None:
    broker = schedule_for_hours(consumers=2, later=later)
    broker.run(1500)
    assert broker.reasons == [("work", reason)]


def test_one_outage_does_not_excuse_the_next() -> None:
    broker = Broker(SimulatedQueue("work", phases(Load(), (600, GONE), (4200, Load()), (4500, GONE))))
    broker.run(4800)
    assert len(broker.fired) == 2


def test_missed_runs_do_not_extend_a_rhythm() -> None:
    def load(at: int) -> Load:
        return Load(publish=0.5, consumers=int(at % 300 == 10 and not 1500 < at < 9000 and at < 9400))

    broker = Broker(SimulatedQueue("work", load))
    broker.run(9310 + 600)
    assert broker.fired[-1][0] > 9310


def test_gap_of_the_collector_is_not_waiting_time() -> None:
    broker = Broker(SimulatedQueue("work", phases(Load(), (600, GONE))))
    broker.run(610)
    broker.at += 3600
    broker.step()
    assert not [problem for problem in broker.problems if problem.reason == "stalled"]


def poll(broker: Broker, seconds: int) -> None:
    """Retry one message each second, and then let it complete."""
    for elapsed_s in range(0, seconds, 10):
        broker.queues["work"].fields["evidence"] = Evidence(max_polls=elapsed_s)
        broker.step()
    broker.queues["work"].fields["evidence"] = Evidence()
    broker.run(600)


def test_polling_is_tolerated_for_as_long_as_it_has_taken_before() -> None:
    broker = Broker(steady("work"))
    for seconds, alert_count in ((150, 0), (600, 1), (600, 1), (10**4, 2), (int(MAX_POLLING_S) + 100, 3)):
        poll(broker, seconds)
        assert broker.reasons == [("work", "endless")] * alert_count
