"""The test suite of amqplib, the Node.js client."""

from __future__ import annotations

from pathlib import Path

from tests.browser.npm import install_packages
from tests.client_suites import runner
from tests.prerequisites import require_program


def test_amqplib_suite_passes(tmp_path: Path, record_property: runner.RecordProperty) -> None:
    require_program("node", "nodejs")
    require_program("npm", "npm")
    modules = install_packages(runner.REQUIREMENTS_DIR / "amqplib-suite", tmp_path)
    # The test runner of Node.js ignores files below node_modules.
    source = (modules / "amqplib").rename(tmp_path / "amqplib")
    report = tmp_path / "junit.xml"
    reporters = ["--test-reporter=spec", "--test-reporter-destination=stdout"]
    reporters += ["--test-reporter=junit", f"--test-reporter-destination={report}"]
    # "npm test" sets a timeout of one second, which Node.js 20 applies to a whole file.
    command = ["node", "--test", *reporters]
    with runner.isolated_cluster(tmp_path):
        status = runner.run([*command, *sorted(source.glob("test/*.test.js"))], source)
    runner.check_result(status, runner.count_outcomes(report), 336, record_property)
