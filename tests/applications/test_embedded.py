"""Every event on this broker alone. Without RabbitMQ's counts, only the unavoidable repetitions are allowed."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.applications.__main__ import main
from tests.applications.events import EVENTS, MACHINE_EVENTS, SHORT_KILL
from tests.applications.fleet import Fleet
from tests.applications.judge import violations
from tests.applications.runner import Outcomes, run_brokers
from tests.cluster.harness import Cluster
from tests.cluster.machines import require_namespaces

SHORT_EVENTS: Final = ("tasks-20s", "failing-dependency", "pause-4s", SHORT_KILL)
LONG_EVENTS: Final = tuple(event for event in EVENTS if event not in (*SHORT_EVENTS, *MACHINE_EVENTS))
SERIES: Final = (SHORT_EVENTS, LONG_EVENTS, tuple(MACHINE_EVENTS))
"""The events of a series share a cluster and its applications."""

RunSeries = Callable[[tuple[str, ...]], Outcomes]


@pytest.fixture(scope="module")
def run_series(tmp_path_factory: pytest.TempPathFactory) -> RunSeries:
    require_namespaces()

    @cache
    def run(events: tuple[str, ...]) -> Outcomes:
        return run_brokers(["mqconsole"], events, tmp_path_factory.mktemp("applications"))["mqconsole"]

    return run


@pytest.mark.parametrize(
    ("series", "event"),
    [
        pytest.param(series, event, id=event, marks=() if series is SHORT_EVENTS else pytest.mark.slow)
        for series in SERIES
        for event in series
    ],
)
def test_event_costs_the_applications_nothing(
    run_series: RunSeries, series: tuple[str, ...], event: str
) -> None:
    assert violations(run_series(series)[event]) == []


def list_urls(cluster: Cluster) -> list[str]:
    return [f"amqp://guest:guest@127.0.0.1:{node.amqp}" for node in cluster.config.nodes]


@pytest.mark.slow
@pytest.mark.parametrize("work", [("--seconds", "5"), ("--events", "deployment")], ids=" ".join)
def test_command_runs_against_a_url(tmp_path: Path, work: tuple[str, str]) -> None:
    with Cluster(tmp_path / "broker", nodes=1) as cluster:
        assert main(["--urls", *list_urls(cluster.start()), *work, "--out", str(tmp_path)]) == 0


@pytest.mark.slow
def test_applications_move_to_another_broker(tmp_path: Path) -> None:
    with Cluster(tmp_path / "old", nodes=1) as old, Cluster(tmp_path / "new", nodes=1) as new:
        with Fleet(list_urls(old.start()), tmp_path) as fleet:
            new.start()
            with fleet.traffic():
                fleet.settle()
                fleet.move_workers(list_urls(new))
                fleet.move_producers(list_urls(new))
            old.close()
            fleet.hold(fleet.workers)
            fleet.dependency.release()
            assert violations(fleet.finish()) == []
