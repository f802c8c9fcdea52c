"""Runs a sequence of events on one broker, or on several brokers side by side."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Final

from tests.applications.catalog import APPLICATIONS
from tests.applications.clusters import BROKERS, Cluster, start_cluster
from tests.applications.events import APPLICATION_EVENTS, CLUSTER_EVENTS
from tests.applications.fleet import JOB_TYPES, Fleet
from tests.applications.judge import Outcome, Period, VoidRun, evaluate

REFERENCE_SETTLE_TIMEOUT_S: Final = 15.0
"""Jobs that RabbitMQ loses must not prolong the run. A job that ends in a later event does not count as lost."""

Outcomes = dict[str, Outcome]
"""By the name of the event."""


def run_events(fleet: Fleet, events: Sequence[str], cluster: Cluster | None = None) -> Outcomes:
    """Run the events, each after all earlier jobs have ended. A void event ends the run."""
    periods = {event: Period(ended_at=0.0, void_reason="an earlier event was void") for event in events}
    with fleet.traffic():
        fleet.settle()
        try:
            for event in events:
                period = periods[event] = Period(time.time())
                with fleet.traffic(*JOB_TYPES):
                    if event in APPLICATION_EVENTS:
                        APPLICATION_EVENTS[event](fleet, period)
                    else:
                        assert cluster is not None, f"{event} needs a cluster"
                        CLUSTER_EVENTS[event](fleet, period, cluster)
                fleet.dependency.release()
                fleet.settle()
                period.ended_at = time.time()
                print(
                    f"{fleet.folder.name}: {event} took {period.ended_at - period.started_at:.0f} s",
                    file=sys.stderr,
                )
            fleet.finish()
        except VoidRun as error:
            period.void_reason = str(error)
        records = fleet.records()
    return {event: evaluate(records, fleet.names, period) for event, period in periods.items()}


def run_broker(broker: str, events: Sequence[str], folder: Path, names: Sequence[str]) -> Outcomes:
    with (
        start_cluster(BROKERS[broker], folder / broker) as cluster,
        Fleet(cluster.urls, folder / broker, names) as fleet,
    ):
        if broker == "rabbitmq":
            fleet.settle_timeout_s = REFERENCE_SETTLE_TIMEOUT_S
        return run_events(fleet, events, cluster)


def _clean_up_on_sigterm() -> None:
    """Unwind as after Ctrl-C. Namespaces, control groups and paused nodes would outlive the process."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def run_brokers(
    brokers: Sequence[str],
    events: Sequence[str],
    folder: Path,
    names: Sequence[str] = tuple(APPLICATIONS),
) -> dict[str, Outcomes]:
    """Run the brokers at the same time, so that the load of the machine affects them alike."""
    with ProcessPoolExecutor(
        len(brokers), get_context("spawn"), _clean_up_on_sigterm, max_tasks_per_child=1
    ) as pool:
        runs = {broker: pool.submit(run_broker, broker, events, folder, names) for broker in brokers}
        return {broker: run.result() for broker, run in runs.items()}
