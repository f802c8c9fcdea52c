"""The judge of tests/applications must notice each kind of fault in doctored records."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest

from tests.applications import report
from tests.applications.judge import Outcome, Period, evaluate, violations
from tests.applications.records import PRODUCER, Kind, Record, RecordReader, append

ONCE = "submitted started finished"
TWICE = f"{ONCE} started finished"


def history(kinds: str, job: str = "a", at: float = 1, application: str = "pika") -> list[Record]:
    return [Record(application, "worker0", cast(Kind, kind), job, at=at) for kind in kinds.split()]


def outcome(kinds: str, **period: Any) -> Outcome:
    return evaluate(history(ONCE, "healthy") + history(kinds), ["pika"], Period(**period))


@pytest.mark.parametrize(
    "kinds",
    [
        ONCE,
        "submitted started failed started finished",
        "submitted started failed parked",
        f"called {ONCE} answered",
    ],
)
def test_correct_history_passes(kinds: str) -> None:
    assert violations(outcome(kinds)) == []


@pytest.mark.parametrize(
    "kinds",
    ["submitted", "submitted started", "submitted started failed", "submitted parked", f"called {ONCE}"],
)
def test_loss_fails_even_if_rabbitmq_has_it_too(kinds: str) -> None:
    assert violations(outcome(kinds), outcome(kinds)) == ["pika: 1 lost, limit 0 (a)"]


@pytest.mark.parametrize(
    ("kinds", "label"),
    [
        (TWICE, "repeated"),
        (f"started {ONCE}", "repeated"),
        (f"started failed {TWICE}", "repeated"),
        (f"started failed parked {ONCE}", "repeated"),
        ("submitted started failed parked parked", "repeated"),
        ("disconnected", "disconnected"),
        ("unconfirmed", "unconfirmed"),
    ],
)
def test_cost_is_limited_by_that_on_rabbitmq(kinds: str, label: str) -> None:
    (problem,) = violations(outcome(kinds), outcome(ONCE))
    assert problem.startswith(f"pika: 1 {label}, limit 0")
    assert violations(outcome(kinds), outcome(kinds)) == []


def test_applications_do_not_share_a_limit() -> None:
    def both(pika: str, celery: str) -> Outcome:
        return evaluate(history(pika) + history(celery, application="celery"), ["pika", "celery"], Period())

    assert violations(both(TWICE, ONCE), both(ONCE, TWICE)) == ["pika: 1 repeated, limit 0 (a)"]


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        (f"{TWICE} disconnected unconfirmed", []),
        (f"{TWICE} disconnected started", ["pika: 2 repeated"]),
        (f"{TWICE} disconnected disconnected", ["pika: 2 disconnected"]),
        (TWICE, ["void: pika did not record that its nodes stopped"]),
        (f"{ONCE} disconnected", ["void: no job of pika was interrupted"]),
    ],
)
def test_restart_has_an_exact_cost(kinds: str, expected: list[str]) -> None:
    restart = outcome(kinds, interrupted_jobs=1, disconnected_workers=1, has_outage=True)
    assert [problem.partition(",")[0] for problem in violations(restart)] == expected


def test_pause_must_not_disconnect_a_producer() -> None:
    records = [*history(ONCE), Record("pika", PRODUCER, "disconnected")]
    assert violations(evaluate(records, ["pika"], Period(has_outage=True)))


def test_late_repetition_belongs_to_the_event_of_its_job() -> None:
    records = history(ONCE) + history("started finished", at=6) + history(ONCE, "b", at=6)
    assert violations(evaluate(records, ["pika"], Period(0, 5))) == ["pika: 1 repeated, limit 0 (a)"]
    assert violations(evaluate(records, ["pika"], Period(5, 9))) == []


def test_stall_fails() -> None:
    assert violations(outcome(ONCE, stalled={"pika"})) == ["pika stalled"]


def test_idle_application_voids_the_run() -> None:
    assert violations(evaluate(history(ONCE), ["pika", "celery"], Period())) == ["void: celery did no work"]


def test_event_without_effect_voids_the_run_on_either_broker() -> None:
    void = outcome(ONCE, void_reason="no effect")
    assert violations(void) == ["void: no effect"]
    assert violations(outcome(ONCE), void) == ["void on RabbitMQ: no effect"]


def test_reader_waits_for_the_end_of_a_line(tmp_path: Path) -> None:
    reader = RecordReader(tmp_path / "records")
    (record,) = history("started")
    append(reader.path, record)
    line = reader.path.read_bytes()
    reader.path.write_bytes(line + line[:9])
    assert reader.read() == [record]
    reader.path.write_bytes(line * 2)
    assert reader.read() == [record] * 2


def test_table_replaces_the_one_in_the_documentation() -> None:
    table = report.format_table(
        {
            "mqconsole": {"pause": outcome(TWICE)},
            "rabbitmq": {"pause": outcome(ONCE, void_reason="no effect")},
        }
    )
    assert table.splitlines()[2:] == [
        "| `pause` | mqconsole | 2 | 0 | 1 | 0 | 0 | repeated: pika |",
        "|  | RabbitMQ | ? | ? | ? | ? | ? | void |",
    ]
    page = report.replace_results(report.PAGE.read_text(encoding="utf-8"), table)
    assert table in page
    assert page.count("| Event | Broker | Jobs |") == 1
