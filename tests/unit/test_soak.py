"""The verdicts of the soak test. All series here are test data."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.soak.report import PAGE_FILE, Report
from tests.soak.verdicts import DAY_S, RULES, Outcome, judge

pytestmark = pytest.mark.slow

RUN_S = 7200
TALLY = {"submitted": 9, "unconfirmed": 0, "lost": [], "repeated": ["job-1"]}
END = {
    "jobs": {"celery": TALLY},
    "problems": [],
    "messages": {"confirmed": 1},
    "completed": {"durable queues": 1},
    "failed": {},
    "recovery_points_s": {"standby": 0.1},
}


@pytest.mark.parametrize(
    ("metric", "value_at", "duration_s", "outcome"),
    [
        pytest.param("memory", lambda s: 50 + min(s, 1500) / 10, RUN_S, Outcome.LEVEL, id="plateau"),
        pytest.param("memory", lambda s: 50 + s % 120 / 4, RUN_S, Outcome.LEVEL, id="sawtooth"),
        pytest.param("memory", lambda s: 50 + (20 if s > 3000 else 0), RUN_S, Outcome.LEVEL, id="one step"),
        pytest.param("memory", lambda s: 50 + s / 1000, RUN_S, Outcome.GROWS, id="1 KB per second"),
        pytest.param(
            "memory", lambda s: 50 + s % 120 / 4 + s / 500, RUN_S, Outcome.GROWS, id="under a sawtooth"
        ),
        pytest.param("memory", lambda s: max(50, s / 100), RUN_S, Outcome.GROWS, id="late leak"),
        pytest.param("descriptors", lambda s: 30 + s // 120, RUN_S, Outcome.GROWS, id="one per fault"),
        pytest.param("memory", lambda s: 50, 600, Outcome.TOO_SHORT, id="short and flat"),
        pytest.param("raft log", lambda s: 200, 600, Outcome.TOO_SHORT, id="short and bounded"),
        pytest.param("raft log", lambda s: 200, RUN_S, Outcome.WITHIN_BOUND, id="reclaimed"),
        pytest.param("raft log", lambda s: s / 2, RUN_S, Outcome.EXCEEDS_BOUND, id="never reclaimed"),
        pytest.param("archive", lambda s: s / 10, RUN_S, Outcome.FILLING, id="before retention"),
        pytest.param("database", lambda s: s / 1e4, RUN_S, Outcome.FILLING, id="slowly before retention"),
        pytest.param("archive", lambda s: s * s / 1e4, RUN_S, Outcome.GROWS, id="quadratic"),
        pytest.param("archive", lambda s: s / 10, 5 * DAY_S, Outcome.GROWS, id="after retention"),
    ],
)
def test_verdict(metric: str, value_at: Callable[[int], float], duration_s: int, outcome: Outcome) -> None:
    noise = random.Random(0)
    points = [(at_s, value_at(at_s) + noise.uniform(-0.5, 0.5)) for at_s in range(0, duration_s, 10)]
    assert judge(RULES[metric], points, duration_s) is outcome


def test_a_series_that_ends_early_is_not_judged() -> None:
    assert judge(RULES["memory"], [(at_s, 50) for at_s in range(RUN_S // 2)], RUN_S) is Outcome.TOO_SHORT


def report_of(
    folder: Path, *, leak_mb: float = 0, restarted: str = "", end: dict[str, Any] | None = END
) -> Report:
    records: list[dict[str, Any]] = [{"at_s": 0, "start": {"date": "today", "commit": "abc", "cores": 2}}]
    for at_s in range(0, RUN_S, 60):
        pids = {name: at_s if name == restarted else 1 for name in ("node1", "node2")}
        values = {f"{metric}/{name}": 5.0 for metric in RULES for name in pids}
        values["memory/node1"] += leak_mb * at_s / RUN_S
        records.append({"at_s": at_s, "pids": pids, "values": values})
    if end is not None:
        records.append({"at_s": RUN_S, "end": end})
    (folder / "samples.jsonl").write_text("\n".join(map(json.dumps, records)))
    return Report(folder / "samples.jsonl")


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"leak_mb": 10}, "Memory (MB), node1: **grows**"),
        ({"leak_mb": 10, "restarted": "node1"}, "node1 was restarted"),
        ({"end": {**END, "jobs": {"celery": {**TALLY, "lost": ["job-2"]}}}}, "celery lost 1 of its jobs"),
        ({"end": None}, "has not finished"),
        ({"end": {**END, "recovery_points_s": {"standby": None}}}, "standby is not up to date"),
    ],
)
def test_a_run_fails(tmp_path: Path, changes: dict[str, Any], problem: str) -> None:
    (reported,) = report_of(tmp_path, **changes).problems()
    assert problem in reported


def test_the_page_of_a_passed_run_states_its_duration(tmp_path: Path) -> None:
    report = report_of(tmp_path, restarted="node2")
    assert not report.problems()
    report.write(tmp_path)
    assert "**120 minutes**" in (tmp_path / PAGE_FILE).read_text()
    assert len(list(tmp_path.glob("img/*.svg"))) == 2


@pytest.mark.parametrize(("open_files", "outcome"), [(2, Outcome.WITHIN_BOUND), (999, Outcome.EXCEEDS_BOUND)])
def test_a_process_that_rarely_opens_the_log_is_judged(
    tmp_path: Path, open_files: int, outcome: Outcome
) -> None:
    report_of(tmp_path)
    data_file = tmp_path / "samples.jsonl"
    records = [json.loads(line) for line in data_file.read_text().splitlines()]
    for sample in (record for record in records if "values" in record):
        sample["values"]["segment files/node2"] = open_files if sample["at_s"] < RUN_S / 4 else 0
    data_file.write_text("\n".join(map(json.dumps, records)))
    assert Report(data_file).outcome("segment files", "node2") is outcome
