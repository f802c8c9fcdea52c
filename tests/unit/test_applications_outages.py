"""The stalls and repetitions that the judge of tests/applications finds in doctored records of a lost machine."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import pytest

from tests.applications import report
from tests.applications.__main__ import list_problems
from tests.applications.judge import Outage, Outcome, Period, Stall, evaluate, missed_targets, violations
from tests.applications.records import PRODUCER, Record

VICTIM: Final = "worker0"
SURVIVOR: Final = "worker1"
KILL: Final = Outage(
    frozenset([VICTIM]), started_at=10, ack_margin_s=2, ended_at=50, observed_until=60, stall_target_s=2
)
TOTAL_STOP: Final = Outage(frozenset([VICTIM, SURVIVOR]), started_at=10, ack_margin_s=0.5, ended_at=15)


def run(job: str, worker: str, at: float, application: str = "pika") -> list[Record]:
    return [
        Record(application, worker, "started", job, at=at),
        Record(application, worker, "finished", job, at=at),
    ]


def finish_jobs(times: Iterable[float], worker: str = SURVIVOR, application: str = "pika") -> list[Record]:
    records = []
    for at in times:
        job = f"{worker}-{at}"
        records += [
            Record(application, PRODUCER, "submitted", job, at=at),
            *run(job, worker, at, application),
        ]
    return records


def skip_seconds(start: int, end: int) -> list[int]:
    """Return each second of a run, except those between ``start`` and ``end``."""
    return [at for at in range(70) if not start < at < end]


def judge(records: list[Record], outage: Outage = KILL) -> Outcome:
    names = dict.fromkeys(record.application for record in records)
    return evaluate(records, names, Period(has_outage=True, outage=outage))


STEADY: Final = finish_jobs(range(70))


@pytest.mark.parametrize(
    ("start", "end", "expected"),
    [
        (9, 14, Stall(5, -1)),
        (43, 47, Stall(4, 33)),
        (52, 58, Stall(6, 42)),
        (20, 65, Stall(40, 10, is_lower_bound=True)),
        (2, 9, Stall(1, 0, is_lower_bound=False)),
    ],
    ids=["at the fault", "when the node is lost", "at the return", "until the end", "before the fault"],
)
def test_longest_stall(start: int, end: int, expected: Stall) -> None:
    assert judge(finish_jobs(skip_seconds(start, end))).tallies["pika"].longest_stall == expected


def test_jobs_of_the_victim_do_not_end_a_stall() -> None:
    records = finish_jobs(skip_seconds(10, 40)) + finish_jobs(range(70), VICTIM)
    assert judge(records).tallies["pika"].longest_stall == Stall(30, 0)


@pytest.mark.parametrize(("application", "expected"), [("symfony", Stall(5, 35)), ("pika", Stall(13, 35))])
def test_returned_worker_counts_only_if_it_polls(application: str, expected: Stall) -> None:
    records = finish_jobs(skip_seconds(45, 58), SURVIVOR, application) + finish_jobs(
        range(70), VICTIM, application
    )
    assert judge(records).tallies[application].longest_stall == expected


def test_each_application_has_to_meet_the_target() -> None:
    outcome = judge(
        finish_jobs(skip_seconds(10, 12)) + finish_jobs(skip_seconds(11, 14), application="celery")
    )
    problem = "celery: no job finished for 3.00 s, target 2 s (from +1.0 s after the fault)"
    assert missed_targets(outcome) == [problem]
    assert violations(outcome) == []
    assert list_problems({"mqconsole": {"kill": outcome}, "rabbitmq": {"kill": outcome}}) == [
        f"kill: {problem}"
    ]


@pytest.mark.parametrize(
    "outcome",
    [judge(finish_jobs(range(20, 70))), judge(STEADY, replace(KILL, observed_until=None))],
    ids=["no earlier work", "no observation"],
)
def test_unknown_stall_misses_the_target(outcome: Outcome) -> None:
    assert missed_targets(outcome) == ["pika: the longest stall is unknown"]
    assert "| mqconsole | ? | ? |" in report.format_machine_tables({"mqconsole": {"kill": outcome}})


@pytest.mark.parametrize(
    ("outage", "runs", "is_allowed"),
    [
        pytest.param(KILL, [(VICTIM, 9), (SURVIVOR, 43)], True, id="acknowledgment in flight"),
        pytest.param(KILL, [(VICTIM, 11), (SURVIVOR, 43)], True, id="prefetched"),
        pytest.param(KILL, [(VICTIM, 7), (SURVIVOR, 43)], False, id="acknowledged"),
        pytest.param(KILL, [(SURVIVOR, 9), (SURVIVOR, 12)], False, id="on a survivor"),
        pytest.param(KILL, [(VICTIM, 9), (SURVIVOR, 43), (SURVIVOR, 44)], False, id="twice"),
        pytest.param(KILL, [(SURVIVOR, 9), (VICTIM, 55)], False, id="after the return"),
        pytest.param(TOTAL_STOP, [(VICTIM, 9.8), (SURVIVOR, 18)], True, id="graceful, in flight"),
        pytest.param(TOTAL_STOP, [(VICTIM, 9), (SURVIVOR, 18)], False, id="graceful, acknowledged"),
        pytest.param(TOTAL_STOP, [(VICTIM, 16), (SURVIVOR, 30)], True, id="graceful, prefetched"),
        pytest.param(TOTAL_STOP, [(VICTIM, 25), (SURVIVOR, 30)], False, id="graceful, after the start"),
    ],
)
def test_only_interrupted_runs_may_repeat(
    outage: Outage, runs: list[tuple[str, float]], is_allowed: bool
) -> None:
    records = STEADY + [record for worker, at in runs for record in run("a", worker, at)]
    expected = [] if is_allowed else ["pika: 1 repeated, limit 0 (a)"]
    assert violations(judge(records, outage)) == expected


@pytest.mark.parametrize(("first_run_at", "avoidable"), [(12, ()), (40, ("a",))])
def test_worker_empties_its_buffer_when_it_notices_a_cut(
    first_run_at: float, avoidable: tuple[str, ...]
) -> None:
    noticed = Record("pika", VICTIM, "disconnected", at=54)
    records = [*STEADY, *run("a", SURVIVOR, first_run_at), noticed, *run("a", VICTIM, 55)]
    assert judge(records).tallies["pika"].avoidable == avoidable


def test_rabbitmq_raises_the_limit_only_by_its_avoidable_repetitions() -> None:
    avoidable = judge(STEADY + run("a", SURVIVOR, 9) + run("a", SURVIVOR, 12))
    interrupted = judge(STEADY + run("a", VICTIM, 9) + run("a", SURVIVOR, 12))
    assert violations(avoidable, avoidable) == []
    assert violations(avoidable, interrupted) == ["pika: 1 repeated, limit 0 (a)"]


def test_graceful_stop_must_keep_acknowledgments_even_if_rabbitmq_does_not() -> None:
    outcome = judge(STEADY + run("a", VICTIM, 9) + run("a", VICTIM, 18), TOTAL_STOP)
    assert violations(outcome, outcome) == ["pika: 1 repeated, limit 0 (a)"]
    assert missed_targets(outcome) == []


def test_surviving_producer_must_stay_connected() -> None:
    records = [*STEADY, *(Record("pika", process, "disconnected", at=10) for process in (VICTIM, PRODUCER))]
    (problem,) = violations(evaluate(records, ["pika"], Period(disconnected_workers=1, outage=KILL)))
    assert problem.startswith("pika: 2 disconnected, limit 1")


@pytest.mark.parametrize("must_disconnect", [True, False])
def test_only_a_cut_may_go_unnoticed(must_disconnect: bool) -> None:
    outage = replace(KILL, must_disconnect=must_disconnect)
    period = Period(interrupted_jobs=1, disconnected_workers=1, outage=outage)
    expected = ["void: pika did not record that its nodes stopped"] if must_disconnect else []
    assert violations(evaluate(STEADY, ["pika"], period)) == expected


def test_tables_name_the_worst_application_and_replace_their_own_section() -> None:
    steady = STEADY + finish_jobs([*skip_seconds(10, 12), 11.41], application="celery")
    stalled = STEADY + finish_jobs(range(11), application="celery")
    stop = judge(finish_jobs([1]), TOTAL_STOP)
    tables = report.format_machine_tables(
        {
            "mqconsole": {"kill": judge(steady), "stop": stop},
            "rabbitmq": {"kill": judge(stalled), "stop": stop},
        }
    )
    lines = tables.splitlines()
    assert lines[2:5] == [
        "| `kill` | mqconsole | 1.5 s (celery) | 2 s: met | 140 | 0 | 0 | 0 | 0 |  |",
        "|  | RabbitMQ | ≥ 50.0 s (celery) | 2 s: missed | 81 | 0 | 0 | 0 | 0 |  |",
        "| `stop` | mqconsole | no survivors |  | 1 | 0 | 0 | 0 | 0 |  |",
    ]
    assert lines[-2:] == ["| `kill` | mqconsole | 1.0 s | 1.5 s |", "|  | RabbitMQ | 1.0 s | ≥ 50.0 s |"]
    page = report.replace_results(report.PAGE.read_text(encoding="utf-8"), tables, report.MACHINE_RESULTS)
    assert tables in page
    assert page.count("| Longest stall | Target |") == 1
    assert "| `rolling-restart` | mqconsole |" in page
