"""Plans the measurements, runs them, and reports progress."""

from __future__ import annotations

import os
import re
import sys
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Final

from tests.bench import light_load
from tests.bench.cases import LARGE_MESSAGE_BYTES, SECTIONS, SWEEPS, Case, Sweep
from tests.bench.deployments import Deployment, on_loopback, realistic
from tests.bench.load import MeasurementError
from tests.bench.machines import on_machines
from tests.bench.mqtt import with_mosquitto
from tests.bench.results import (
    BEST_CASE,
    BROKERS,
    BUILDS,
    CLASSIC,
    COMPILED,
    DISK,
    FLOOR,
    INTERPRETED,
    MOSQUITTO,
    RABBITMQ,
    REALISTIC,
    SETUP,
    Metrics,
    Result,
    Results,
    Run,
)
from tests.bench.workloads import Limits, Trial, measure_disk
from tests.cluster.machines import unavailable_reason

SELECTORS: Final = (
    *SECTIONS,
    "sweeps",
    *dict.fromkeys(entry.key for entries in SECTIONS.values() for entry in entries),
    *(sweep.key for sweep in SWEEPS),
)
EXPECTED_START_S: Final = {**dict.fromkeys(BUILDS, 25.0), RABBITMQ: 40.0}
ORDER: Final = (
    "light-load",
    "table",
    "applications",
    "mqtt-qos1",
    "size",
    "connections",
    "features",
    "scheduled",
    "64-kib",
    "shovel",
    "after-failover",
    "queues",
    "idle-queues",
    "backlog",
    "idle",
    "failures",
    "mqtt",
    "machines",
    "noisy-neighbor",
    "replicas",
    "standby",
)
"""The order of sections, sweeps and single rows. From ``table`` to ``idle-queues``, they share one cluster.

The disk stalls for seconds after the gigabytes that ``64-kib`` writes, so the latency rows precede it.
"""
MAX_ERROR_CHARACTERS: Final = 200


@dataclass(frozen=True)
class Step:
    """One run of one case on one subject."""

    case: Case
    subject: str
    run: int = 0
    needs_new_cluster: bool = False
    prerequisite: str | None = None
    """The key of a case whose queues or messages this step needs."""

    @property
    def broker(self) -> str:
        return RABBITMQ if self.subject == CLASSIC else self.subject

    @property
    def cluster(self) -> tuple[object, ...]:
        """Consecutive steps with the same value can share a cluster."""
        return self.broker, self.case.starter, self.case.nodes


def plan(
    only: Collection[str], runs: int, brokers: Collection[str], *, max_point: float, interpreted_runs: int = 1
) -> list[Step]:
    """Return the steps on ``brokers`` for the ``SELECTORS`` in ``only``, or for everything if it is empty.

    The brokers alternate after each run of all rows, so that a slow period of the machine affects one run of each.
    They do not run together, because a second cluster would disturb the measurement, and suspending a cluster
    causes elections and reconnections. Rows with ``alternates_brokers`` come first, and alternate after each step.
    """
    parts: dict[str, list[Step]] = {name: [] for name in ORDER}
    planned: set[str] = set()
    for section, cases in SECTIONS.items():
        for case in cases:
            if case.key not in planned and (not only or section in only or case.key in only):
                planned.add(case.key)
                parts[case.key if case.key in ORDER else section] += _row_steps(case, runs)
    for sweep in SWEEPS:
        if not only or "sweeps" in only or sweep.key in only:
            parts[sweep.key] += _sweep_steps(sweep, max_point)
    steps = [step for part in parts.values() for step in part]
    if COMPILED in brokers:
        steps = [
            step
            for step in steps
            if step.subject != INTERPRETED or (step.case.measures_both_builds and step.run < interpreted_runs)
        ]
    order = [broker for broker in (COMPILED, RABBITMQ, INTERPRETED, MOSQUITTO) if broker in brokers]
    steps = [step for broker in (*order, DISK, FLOOR) for step in steps if step.broker == broker]
    return sorted(steps, key=lambda step: (not step.case.alternates_brokers, step.run))


def _row_steps(case: Case, runs: int) -> Iterator[Step]:
    for run in range(min(runs, case.max_runs or runs)):
        for subject in case.subjects:
            # RabbitMQ takes long to start, and the targets of other rows with a new cluster do not depend on it.
            if case.alternates_brokers or not (run and subject == RABBITMQ and case.needs_new_cluster):
                yield Step(case, subject, run, case.needs_new_cluster)


def _sweep_steps(sweep: Sweep, max_point: float) -> Iterator[Step]:
    cases = [sweep.case(point) for point in sweep.points if point <= max_point]
    for subject in BROKERS:
        for at, case in enumerate(cases):
            prerequisite = cases[at - 1].key if at and sweep.is_cumulative else None
            yield Step(case, subject, 0, sweep.needs_new_cluster and not at, prerequisite)


def _can_share_cluster(previous: Step | None, step: Step) -> bool:
    if previous is None or previous.case.needs_new_cluster or step.needs_new_cluster:
        return False
    return previous.cluster == step.cluster


def estimate_seconds(steps: Sequence[Step], limits: Limits) -> list[float]:
    """Return the expected duration of each step, including the start of its cluster."""
    durations = []
    for previous, step in zip([None, *steps], steps, strict=False):
        case = step.case
        start_s = 0 if _can_share_cluster(previous, step) else EXPECTED_START_S.get(step.broker, 0)
        timed_s = case.phases * (limits.warmup_s + limits.seconds) + case.settle_phases * limits.settle_s
        durations.append(start_s + min(case.setup_s, limits.setup_s) + timed_s + 0.5)
    return durations


class Clusters(ExitStack):
    """Runs one cluster at a time, and retains it for as long as the steps can share it."""

    def __init__(self, *, is_best_case: bool) -> None:
        super().__init__()
        self._is_best_case = is_best_case
        self._previous: Step | None = None
        self._deployment = Deployment([])

    def is_realistic(self, case: Case) -> bool:
        return not self._is_best_case and case.starter is None

    def provide(self, step: Step) -> Deployment:
        case = step.case
        if not _can_share_cluster(self._previous, step):
            self.discard()
            if special := with_mosquitto if step.broker == MOSQUITTO else case.starter:
                self._deployment = self.enter_context(special(step.broker))
            else:
                starter = realistic if self.is_realistic(case) else on_loopback
                self._deployment = self.enter_context(starter(step.broker, case.nodes))
        self._previous = step
        deployment = self._deployment
        if not case.needs_new_cluster:  # The other rows wait after their setup, if they have to.
            deployment.wait_until_balanced()
        deployment.wait_until_idle()
        return deployment

    def discard(self) -> None:
        """Stop the cluster, if one is running, and delete its data."""
        self._previous = None
        self.close()


def run(
    steps: Sequence[Step],
    limits: Limits,
    conditions: dict[str, str],
    on_result: Callable[[Results], None],
    *,
    is_best_case: bool = False,
) -> Results:
    """Run all steps, even if some fail. Call ``on_result`` with the results so far after each."""
    results: Results = {}
    expected_s = estimate_seconds(steps, limits)
    started_at = time.monotonic()
    with Clusters(is_best_case=is_best_case) as clusters:
        for at, step in enumerate(steps):
            # The speed so far corrects the estimate. The added minute limits the weight of the first steps.
            speed = (time.monotonic() - started_at + 60) / (sum(expected_s[:at]) + 60)
            minutes, seconds = divmod(round(sum(expected_s[at:]) * speed), 60)
            progress = f"[{at + 1}/{len(steps)}, about {minutes}:{seconds:02} left]"
            print(f"{progress} {step.case.key} on {step.subject}: ", end="", flush=True)
            setup = REALISTIC if clusters.is_realistic(step.case) else BEST_CASE
            result = results.setdefault(step.case.key, Result({SETUP: setup, **conditions}))
            if step.case.starter is on_machines and (reason := unavailable_reason()):
                result.skip_reason = reason
                print(f"skipped: {reason}", flush=True)
            else:
                outcome = _run_step(step, clusters, limits, results)
                result.runs.setdefault(step.subject, []).append(outcome)
                print(
                    f"FAILED: {outcome.error}" if outcome.error else _summarize(outcome.metrics), flush=True
                )
            on_result(results)
    return results


def _run_step(step: Step, clusters: Clusters, limits: Limits, results: Results) -> Run:
    if step.prerequisite and results[step.prerequisite].error(step.subject):
        return Run(error="not attempted, because the previous point failed")
    try:
        return Run({name: float(f"{value:.5g}") for name, value in _measure(step, clusters, limits).items()})
    except MeasurementError as error:
        outcome = Run(error=str(error))
    except TimeoutError:
        outcome = Run(error="the broker did not reply within the time limit")
    except Exception as error:  # Any failure of a broker is a result, and the other steps still have to run.
        traceback.print_exc(file=sys.stderr)
        outcome = Run(error=describe_error(error))
    clusters.discard()
    return outcome


def _measure(step: Step, clusters: Clusters, limits: Limits) -> Metrics:
    if step.subject in (DISK, FLOOR):
        clusters.discard()
        os.sync()
        return (
            measure_disk(limits, LARGE_MESSAGE_BYTES)
            if step.subject == DISK
            else light_load.measure_floor(limits)
        )
    deployment = clusters.provide(step)
    os.sync()  # The previous step's unwritten pages would slow down this step's syncs.
    queue_type = "classic" if step.subject == CLASSIC else "quorum"
    with closing(Trial(deployment, limits, queue_type, step.run)) as trial:
        metrics = step.case.measure(trial)
    if deployment.console is not None and deployment.console.poll() is not None:
        raise MeasurementError("the console has exited")
    return metrics


def describe_error(error: Exception) -> str:
    """Return one line about ``error`` without this machine's paths, because the results are published."""
    text = f"{type(error).__name__}: {error}".splitlines()[0]
    return re.sub(r"(?<!\w)(/[\w.-]+){2,}", "<path>", text)[:MAX_ERROR_CHARACTERS]


def _summarize(metrics: Metrics) -> str:
    nodes = "/".join(f"{value:,.0f}" for name, value in metrics.items() if name.startswith("node"))
    others = [f"{name} {value:,g}" for name, value in metrics.items() if not name.startswith("node")]
    return ", ".join([*others, *([f"node_cpu_us {nodes}"] if nodes else [])])
