"""Celery's integration tests for tasks and canvases pass with and without a due header.

``test_celery_canvas.py`` runs the canvases without one.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.client_suites import runner
from tests.client_suites.test_celery_canvas import MIN_PASSED, SLOW_TESTS, SUITE_ENVIRONMENT, run_redis

LOG_TESTS: Final = ("test_trace_log_arguments",)
"""These allow the worker 10 ms for its log lines, and fail with and without a due header."""
ERRBACK_TESTS: Final = ("fail_multiple_on_body_failure",)
"""Its two cases wait only for the first of 42 errbacks, and fail if the worker has not also run the others."""


@pytest.mark.parametrize(
    ("suite", "due_header", "min_passed"),
    [("test_tasks.py", "eta", 58), ("test_tasks.py", None, 58), ("test_canvas.py", "eta", MIN_PASSED - 2)],
)
def test_the_suite_passes(
    suite: str,
    due_header: str | None,
    min_passed: int,
    tmp_path: Path,
    record_property: runner.RecordProperty,
) -> None:
    python, source = runner.install_python_suite("celery", tmp_path)
    report = tmp_path / "junit.xml"
    options = ["-p", "celery.contrib.pytest", f"--junitxml={report}", f"t/integration/{suite}"]
    options += ["-k", f"not ({' or '.join(SLOW_TESTS + LOG_TESTS + ERRBACK_TESTS)})"]
    with runner.isolated_cluster(tmp_path) as cluster, run_redis(tmp_path):
        if due_header is not None:
            policy = {"name": "scheduled", "pattern": ".*", "definition": {"due-header": due_header}}
            cluster.control.call("set_policy", policy)
        status = runner.run([*SUITE_ENVIRONMENT, python, "-m", "pytest", *options], source)
        assert cluster.queue("celery")["due_header"] == due_header
    runner.check_result(status, runner.count_outcomes(report), min_passed, record_property)
