"""kombu's integration tests for the py-amqp transport."""

from __future__ import annotations

from pathlib import Path

from tests.client_suites import runner


def test_kombu_suite_passes(tmp_path: Path, record_property: runner.RecordProperty) -> None:
    python, source = runner.install_python_suite("kombu", tmp_path)
    report = tmp_path / "junit.xml"
    with runner.isolated_cluster(tmp_path):
        status = runner.run(
            [python, "-m", "pytest", f"--junitxml={report}", "t/integration/test_py_amqp.py"], source
        )
    runner.check_result(status, runner.count_outcomes(report), 51, record_property)
