"""A separate part of the release check: the loss of machines. Only the command judges the stall targets."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.applications import report
from tests.applications.clusters import BROKERS
from tests.applications.events import MACHINE_EVENTS
from tests.applications.judge import violations
from tests.applications.runner import run_brokers
from tests.applications.test_comparison import require_both_brokers

pytestmark = pytest.mark.slow


def test_no_lost_machine_costs_more_than_on_rabbitmq(tmp_path: Path) -> None:
    require_both_brokers()
    results = run_brokers(list(BROKERS), list(MACHINE_EVENTS), tmp_path)
    print(report.format_machine_tables(results))
    problems = [
        f"{event}: {problem}"
        for event in MACHINE_EVENTS
        for problem in violations(results["mqconsole"][event], results["rabbitmq"][event])
    ]
    assert problems == []
