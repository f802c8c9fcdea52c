"""Plans the measurements, runs them, and reports progress."""

from __future__ import annotations

import os
import re
import sys
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from tests.bench.cases import LARGE_MESSAGE_BYTES, SECTIONS, SWEEPS, Case, Sweep
from tests.bench.deployments import Pool, Starter
from tests.bench.load import MeasurementError
from tests.bench.machines import on_machines
from tests.bench.results import (
    BROKERS,
    BUILDS,
    CLASSIC,
    DISK,
    INTERPRETED,
    RABBITMQ,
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
EXPECTED_START_S: Final = {**dict.fromkeys(BUILDS, 3.0), RABBITMQ: 20.0}
ORDER: Final = (
    "table",
    "size",
    "queues",
    "frozen-leader",
    "connections",
    "mqtt",
    "noisy-neighbor",
    "features",
    "backlog",
    "replicas",
    "standby",
)
"""The main results come first. Steps that discard a cluster follow those that can share it."""
MAX_ERROR_CHARACTERS: Final = 200


@dataclass(frozen=True)
class Step:
    """One run of one case on one subject."""

    case: Case
    subject: str
    discards_cluster: bool = False
    prerequisite: str | None = None
    """The key of a case whose queues or messages this step needs."""

    @property
    def broker(self) -> str:
        return RABBITMQ if self.subject == CLASSIC else self.subject


def plan(
    only: Collection[str],
    runs: int,
    brokers: Collection[str],
    *,
    max_point: float,
    interpreted_runs: int | None = None,
) -> list[Step]:
    """Return the steps on ``brokers`` for the ``SELECTORS`` in ``only``, or for everything if it is empty."""
    steps: dict[str, list[Step]] = {name: [] for name in ORDER}
    for section, cases in SECTIONS.items():
        for key, case in {case.key: case for case in cases}.items():
            if not only or section in only or key in only:
                steps[key if key in ORDER else section] += _row_steps(case, runs, interpreted_runs or runs)
    for sweep in SWEEPS:
        if not only or "sweeps" in only or sweep.key in only:
            steps[sweep.key] += _sweep_steps(sweep, max_point)
    return [step for part in steps.values() for step in part if step.broker in (*brokers, DISK)]


def _row_steps(case: Case, runs: int, interpreted_runs: int) -> Iterator[Step]:
    # RabbitMQ takes long to start, and the target of a row that needs a new cluster does not depend on it.
    max_runs = {INTERPRETED: interpreted_runs, RABBITMQ: 1 if case.needs_new_cluster else runs}
    for run in range(min(runs, case.max_runs or runs)):
        for subject in case.subjects:
            if run < max_runs.get(subject, runs):
                yield Step(case, subject, discards_cluster=case.needs_new_cluster)


def _sweep_steps(sweep: Sweep, max_point: float) -> Iterator[Step]:
    cases = [sweep.case(point) for point in sweep.points if point <= max_point]
    if not sweep.is_cumulative:
        yield from (Step(case, subject) for case in cases for subject in case.subjects)
        return
    # The brokers do not alternate here: suspending a cluster with many queues would cause as many elections.
    for subject in BROKERS:
        for at, case in enumerate(cases):
            yield Step(case, subject, case is cases[-1], cases[at - 1].key if at else None)


def estimate_seconds(steps: Sequence[Step], limits: Limits) -> list[float]:
    """Return the expected duration of each step, including the start of its cluster."""
    running: set[tuple[Starter, str]] = set()
    durations = []
    for step in steps:
        case, cluster = step.case, (step.case.starter, step.broker)
        is_starting = cluster not in running or case.needs_new_cluster
        start_s = EXPECTED_START_S.get(step.broker, 0) if is_starting else 0
        timed_s = case.phases * (limits.warmup_s + limits.seconds)
        durations.append(start_s + min(case.setup_s, limits.setup_s) + timed_s + 0.5)
        (running.discard if step.discards_cluster else running.add)(cluster)
    return durations


def run(
    steps: Sequence[Step], limits: Limits, conditions: dict[str, str], on_result: Callable[[Results], None]
) -> Results:
    """Run all steps, even if some fail. Call ``on_result`` with the results so far after each."""
    results: Results = {}
    expected_s, started_at = estimate_seconds(steps, limits), time.monotonic()
    with closing(Pool()) as pool:
        for at, step in enumerate(steps):
            # The speed so far corrects the estimate. The added minute limits the weight of the first steps.
            speed = (time.monotonic() - started_at + 60) / (sum(expected_s[:at]) + 60)
            minutes, seconds = divmod(round(sum(expected_s[at:]) * speed), 60)
            progress = f"[{at + 1}/{len(steps)}, about {minutes}:{seconds:02} left]"
            print(f"{progress} {step.case.key} on {step.subject}: ", end="", flush=True)
            result = results.setdefault(step.case.key, Result(conditions))
            if step.case.starter is on_machines and (reason := unavailable_reason()):
                result.skip_reason = reason
                print(f"skipped: {reason}", flush=True)
            else:
                outcome = _run_step(step, pool, limits, results)
                result.runs.setdefault(step.subject, []).append(outcome)
                print(
                    f"FAILED: {outcome.error}" if outcome.error else _summarize(outcome.metrics), flush=True
                )
            on_result(results)
    return results


def _run_step(step: Step, pool: Pool, limits: Limits, results: Results) -> Run:
    if step.prerequisite and results[step.prerequisite].error(step.subject):
        return Run(error="not attempted, because the previous point failed")
    if step.case.needs_new_cluster:
        pool.discard(step.case.starter, step.broker)
    try:
        outcome = Run({name: float(f"{value:.5g}") for name, value in _measure(step, pool, limits).items()})
    except MeasurementError as error:
        outcome = Run(error=str(error))
    except TimeoutError:
        outcome = Run(error="the broker did not reply within the time limit")
    except Exception as error:  # Any failure of a broker is a result, and the other steps still have to run.
        traceback.print_exc(file=sys.stderr)
        outcome = Run(error=describe_error(error))
    if outcome.error or step.discards_cluster:
        pool.discard(step.case.starter, step.broker)
    return outcome


def _measure(step: Step, pool: Pool, limits: Limits) -> Metrics:
    os.sync()  # The previous step's unwritten pages would slow down this step's syncs.
    if step.subject == DISK:
        pool.suspend()
        return measure_disk(limits, LARGE_MESSAGE_BYTES)
    deployment = pool.activate(step.case.starter, step.broker)
    with closing(Trial(deployment, limits, "classic" if step.subject == CLASSIC else "quorum")) as trial:
        return step.case.measure(trial)


def describe_error(error: Exception) -> str:
    """Return one line about ``error`` without this machine's paths, because the results are published."""
    text = f"{type(error).__name__}: {error}".splitlines()[0]
    return re.sub(r"(?<!\w)(/[\w.-]+){2,}", "<path>", text)[:MAX_ERROR_CHARACTERS]


def _summarize(metrics: Metrics) -> str:
    nodes = "/".join(f"{value:,.0f}" for name, value in metrics.items() if name.startswith("node"))
    others = [f"{name} {value:,g}" for name, value in metrics.items() if not name.startswith("node")]
    return ", ".join([*others, *([f"node_cpu_us {nodes}"] if nodes else [])])
