"""The function calls per message must stay near their baseline. See docs/internals/testing.md."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from brokers.embedded.engine.build_info import BUILD
from brokers.embedded.engine.core.amqp.confirms import Confirms
from tests.prerequisites import skip_loudly
from tests.sim.commands import run_module
from tests.sim.system.cost.baseline import BASELINE_FILE, PYTHON, compare, read_baseline, write_baseline
from tests.sim.system.cost.counter import CallCounter

pytestmark = pytest.mark.skipif(BUILD == "compiled", reason="a profiler does not see compiled functions")


def count_calls(*arguments: str, status: int = 0) -> str:
    if (python := read_baseline(BASELINE_FILE)[0]) != PYTHON:
        skip_loudly(f"the baseline of calls per message is for {python}, not {PYTHON}")
    return run_module("tests.sim.system.cost", *arguments, status=status)


def test_calls_per_message_match_the_baseline() -> None:
    count_calls()


def test_the_trace_of_a_lone_message_is_current() -> None:
    """After an intended change, replace the file with the output of ``--trace``."""
    assert count_calls("--trace") == BASELINE_FILE.with_name("lone_message.txt").read_text(encoding="utf-8")


@pytest.mark.slow
def test_a_planted_regression_fails_and_is_named() -> None:
    output = count_calls("--only", "one-queue", "--bug", "publish_batches_are_small", status=1)
    assert "FAILED: remove the new cost" in output
    assert "storage/batch:frame_batch" in output


@pytest.mark.slow
def test_counts_depend_on_neither_the_environment_nor_earlier_workloads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def record(*arguments: str) -> float:
        count_calls("--update", "--baseline", str(path := tmp_path / "baseline.csv"), "--only", *arguments)
        return sum(read_baseline(path)[1]["fan-out"].values())

    alone = record("fan-out")
    monkeypatch.setenv("PYTHONHASHSEED", "1")
    monkeypatch.setenv("MQ_MEMORY_LIMIT", "100000000")
    assert record("one-queue", "fan-out") == pytest.approx(alone, rel=1e-4)  # The rows are rounded.
    assert record("fan-out", "--seed", "1") == pytest.approx(alone, rel=0.02)


@pytest.mark.parametrize(
    ("added_calls", "advice"), [(4, ""), (-4, ""), (6, "remove the new cost"), (-6, "lowering the baseline")]
)
def test_a_change_beyond_the_limit_fails(tmp_path: Path, added_calls: int, advice: str) -> None:
    profile = {"apply": 79.99, "send": 20.0, "rare": 0.01}
    write_baseline(path := tmp_path / "baseline.csv", {"workload": profile})
    recorded = read_baseline(path)[1]["workload"]
    has_passed, report = compare("workload", recorded, profile | {"send": 20 + added_calls}, 1)
    assert has_passed == (not advice)
    assert advice in report
    assert report.endswith(f"{added_calls:+.2f} to {20 + added_calls:8.2f}  send")


def test_only_calls_of_the_product_are_counted() -> None:
    counter = CallCounter()
    confirms = Confirms(1)
    with counter.counting():
        json.dumps(time.monotonic())
        confirms.encode_acks(1, 1)
    assert counter.by_function() == {"core/amqp/confirms:Confirms.encode_acks": 2}  # It calls ``pack``.
