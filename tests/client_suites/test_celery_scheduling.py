"""Celery's integration tests for tasks and canvases give the same results with and without a due header."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Final

from tests.client_suites import runner
from tests.client_suites.test_celery_canvas import SLOW_TESTS, SUITE_ENVIRONMENT, run_redis

SUITES: Final = ("t/integration/test_tasks.py", "t/integration/test_canvas.py")
MIN_PASSED: Final = 250


def run_suites(python: Path, source: Path, folder: Path, due_header: str | None) -> dict[str, str]:
    folder.mkdir()
    outcomes: dict[str, str] = {}
    with runner.isolated_cluster(folder) as cluster, run_redis(folder):
        if due_header is not None:
            policy = {"name": "scheduled", "pattern": ".*", "definition": {"due-header": due_header}}
            cluster.control.call("set_policy", {"vhost": "/", **policy})
        for number, suite in enumerate(SUITES):
            report = folder / f"junit{number}.xml"
            options = ["-p", "celery.contrib.pytest", f"--junitxml={report}", suite]
            options += ["-k", f"not ({' or '.join(SLOW_TESTS)})"]
            runner.run([*SUITE_ENVIRONMENT, python, "-m", "pytest", *options], source)
            outcomes.update(runner.read_outcomes(report))
        assert cluster.queue("celery")["due_header"] == due_header
    return outcomes


def test_a_due_header_changes_no_result(tmp_path: Path, record_property: runner.RecordProperty) -> None:
    python, source = runner.install_python_suite("celery", tmp_path)
    with_header = run_suites(python, source, tmp_path / "on", "eta")
    without_header = run_suites(python, source, tmp_path / "off", None)
    record_property("with", dict(Counter(with_header.values())))
    record_property("without", dict(Counter(without_header.values())))
    assert with_header == without_header
    assert Counter(with_header.values())["passed"] >= MIN_PASSED
