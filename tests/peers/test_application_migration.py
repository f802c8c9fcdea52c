"""The applications of ``tests/applications`` lose no job in a migration and its rollback, by their own records."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import pytest

from tests.applications.catalog import unavailable_reason
from tests.applications.fleet import Fleet
from tests.applications.judge import void_reasons
from tests.peers.test_migration import Site, site
from tests.prerequisites import skip_loudly

pytestmark = pytest.mark.slow

__all__ = ["site"]

LONG_DELAY_S: Final = 60
"""Long enough for a job to be waiting when the last client has left."""


def list_urls(port: int) -> list[str]:
    return [f"amqp://guest:guest@127.0.0.1:{port}"]


def expect_work(fleet: Fleet) -> None:
    """Wait until each application has finished a new job that needs a retry."""
    since = time.time()

    def list_idle() -> set[str]:
        jobs = {item.job for item in fleet.records("submitted", since=since) if item.job.endswith("retried")}
        return set(fleet.names) - {item.application for item in fleet.records("finished") if item.job in jobs}

    fleet.require(list_idle, "applications have stalled")


def switch(site: Site, fleet: Fleet, port: int, first: str, *options: str) -> None:
    def move_workers() -> None:
        fleet.hold(fleet.workers)
        for name in fleet.names:
            for job_type in ("plain", "retried", "delayed") * 2:
                fleet.submit(name, job_type)
        fleet.move_workers(list_urls(port))

    def move_producers() -> None:
        for name in fleet.names:
            fleet.submit(name, "scheduled", delay_s=LONG_DELAY_S)
        fleet.move_producers(list_urls(port))

    command = site.adopt(*options, until_output="still connected")
    for move in (move_workers, move_producers) if first == "consumers" else (move_producers, move_workers):
        move()
        expect_work(fleet)
    fleet.require(lambda: [command] if command.poll() is None else [], "the command did not end")
    assert command.returncode == 0
    fleet.settle()  # Otherwise, the rollback would return the workers to a job that was left behind.
    assert not fleet.abandoned_jobs


@pytest.mark.parametrize("first", ["consumers", "publishers"])
def test_no_job_is_lost_in_either_direction(site: Site, tmp_path: Path, first: str) -> None:
    if reason := unavailable_reason():
        skip_loudly(reason)
    with Fleet(list_urls(site.old_port), tmp_path / "fleet", interval_s=2.0) as fleet:
        # Without results, because a new reply queue is unreachable until it has a stand-in.
        with fleet.traffic("plain", "delayed", "retried"):
            switch(site, fleet, site.new_port, first)
            switch(site, fleet, site.old_port, first, "--roll-back")
        outcome = fleet.finish()
    print(outcome)
    assert void_reasons(outcome) == []
    assert [job for tally in outcome.tallies.values() for job in tally.lost] == []
    assert fleet.records("parked", "unconfirmed") == []


@pytest.mark.parametrize("broker", ["rabbit", "nodes"])
def test_a_rascal_worker_that_stops_during_a_retry_parks_no_job(
    broker: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """A migration stops the workers, but only sometimes in the second for which Rascal defers a retry."""
    if reason := unavailable_reason(["rascal"]):
        skip_loudly(reason)
    cluster = request.getfixturevalue(broker)
    port = cluster.ports[0] if broker == "rabbit" else cluster.config.nodes[0].amqp
    with Fleet(list_urls(port), tmp_path, ["rascal"]) as fleet, fleet.traffic():
        fleet.submit("rascal", "retried")
        fleet.require(lambda: [] if fleet.records("failed") else ["rascal"], "the job did not fail")
        fleet.move_workers(list_urls(port))
        outcome = fleet.finish()
    assert fleet.records("parked") == []
    assert not outcome.tallies["rascal"].lost
