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
    "all",
    *SECTIONS,
    "sweeps",
    *dict.fromkeys(entry.key for entries in SECTIONS.values() for entry in entries),
    *(sweep.key for sweep in SWEEPS),
)
DEFAULT_SELECTORS: Final = tuple(section for section in SECTIONS if section != "standby")
"""The sweeps and the standby rows would add about 25 minutes."""
NODE_START_S: Final = {**dict.fromkeys(BUILDS, 0.8), RABBITMQ: 4.5}
"""The expected time for the start of each node."""
REALISTIC_SETUP_S: Final = 12.0
"""The expected time for the import, the failover and the start of the console."""
FLOOR_PHASES: Final = 2.5
STAGES: Final = (
    ("light-load",),
    ("one-node",),
    (
        "applications",
        "table",
        "mqtt-qos1",
        "size",
        "connections",
        "features",
        "64-kib",
        "shovel",
        "after-failover",
        "queues",
        "idle-queues",
    ),
    ("scheduled", "backlog", "idle", "failures", "mqtt", "machines", "noisy-neighbor", "replicas", "standby"),
)
"""The order of sections, sweeps and single rows. A stage completes all its runs before the next one starts.

The README's rows are in the first three stages. The third stage shares one cluster in each run. The disk stalls for
seconds after the gigabytes that ``64-kib`` writes, so the latency rows precede it.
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
    def cluster(self) -> tuple[object, ...]:
        """Consecutive steps with the same value can share a cluster."""
        return self.subject, self.case.starter, self.case.nodes


def plan(
    only: Collection[str], runs: int, brokers: Collection[str], *, max_point: float, interpreted_runs: int = 1
) -> list[Step]:
    """Return the steps on ``brokers`` for the ``SELECTORS`` in ``only``, or for ``DEFAULT_SELECTORS``.

    The brokers alternate after each run of a stage, so that a slow period of the machine affects one run of each.
    They do not run together, because a second cluster would disturb the measurement, and suspending a cluster
    causes elections and reconnections.
    """
    selected = {*SECTIONS, "sweeps"} if "all" in only else only or DEFAULT_SELECTORS
    parts: dict[str, list[Step]] = {name: [] for stage in STAGES for name in stage}
    planned: set[str] = set()
    for section, cases in SECTIONS.items():
        for case in cases:
            if case.key not in planned and (section in selected or case.key in selected):
                planned.add(case.key)
                parts[case.key if case.key in parts else section] += _row_steps(case, runs)
    for sweep in SWEEPS:
        if "sweeps" in selected or sweep.key in selected:
            parts[sweep.key] += _sweep_steps(sweep, max_point)
    subjects = [broker for broker in (COMPILED, RABBITMQ, INTERPRETED, MOSQUITTO) if broker in brokers]
    subjects += [DISK, FLOOR]

    def is_included(step: Step) -> bool:
        if step.subject not in subjects:
            return False
        is_fallback = step.subject == INTERPRETED and COMPILED in brokers
        return not is_fallback or (step.case.measures_both_builds and step.run < interpreted_runs)

    def position(step: Step) -> tuple[int, int]:
        # A row with one run uses the last run's cluster, so it neither delays the main rows nor needs its own.
        return runs - 1 if step.case.max_runs == 1 else step.run, subjects.index(step.subject)

    steps: list[Step] = []
    for stage in STAGES:
        steps += sorted((step for name in stage for step in parts[name] if is_included(step)), key=position)
    return steps


def _row_steps(case: Case, runs: int) -> Iterator[Step]:
    for run in range(min(runs, case.max_runs or runs)):
        for subject in case.subjects:
            # RabbitMQ takes long to start, so it gets further new clusters only if a target depends on it.
            is_compared = any(target.reference == RABBITMQ for target in case.targets)
            if is_compared or not (run and subject == RABBITMQ and case.needs_new_cluster):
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


def _estimate_start_s(step: Step) -> float:
    case = step.case
    seconds = case.nodes * NODE_START_S.get(step.subject, 0)
    if case.starter is None and step.subject in BROKERS:
        seconds += REALISTIC_SETUP_S
    return seconds


def estimate_seconds(steps: Sequence[Step], limits: Limits) -> list[float]:
    """Return the expected duration of each step on two cores, including the start of its cluster."""
    phase_s = limits.warmup_s + limits.seconds
    durations = []
    for previous, step in zip([None, *steps], steps, strict=False):
        case = step.case
        start_s = 0 if _can_share_cluster(previous, step) else _estimate_start_s(step)
        timed_s = case.phases * phase_s + case.settle_phases * limits.settle_s
        if step.subject == FLOOR:
            timed_s = FLOOR_PHASES * phase_s
        durations.append(start_s + min(case.setup_s, limits.setup_s) + timed_s + 0.5)
    return durations


def _format_duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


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
            if special := with_mosquitto if step.subject == MOSQUITTO else case.starter:
                self._deployment = self.enter_context(special(step.subject))
            else:
                starter = realistic if self.is_realistic(case) else on_loopback
                self._deployment = self.enter_context(starter(step.subject, case.nodes))
        self._previous = step
        deployment = self._deployment
        if case.settle_phases and not case.needs_new_cluster:  # Leaders must be free to follow the traffic.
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
    print(f"Running {len(steps)} steps, in about {sum(expected_s) / 60:.0f} min.", flush=True)
    started_at = time.monotonic()
    with Clusters(is_best_case=is_best_case) as clusters:
        for at, step in enumerate(steps):
            step_started_at = time.monotonic()
            # The speed so far corrects the estimate. The added minute limits the weight of the first steps.
            speed = (step_started_at - started_at + 60) / (sum(expected_s[:at]) + 60)
            progress = f"[{at + 1}/{len(steps)}, about {_format_duration(sum(expected_s[at:]) * speed)} left]"
            print(f"{progress} {step.case.key} on {step.subject}: ", end="", flush=True)
            setup = REALISTIC if clusters.is_realistic(step.case) else BEST_CASE
            result = results.setdefault(step.case.key, Result({SETUP: setup, **conditions}))
            if step.case.starter is on_machines and (reason := unavailable_reason()):
                result.skip_reason = reason
                summary = f"skipped: {reason}"
            else:
                outcome = _run_step(step, clusters, limits, results)
                result.runs.setdefault(step.subject, []).append(outcome)
                summary = f"FAILED: {outcome.error}" if outcome.error else _summarize(outcome.metrics)
            duration_s = time.monotonic() - step_started_at
            print(f"{summary} (took {duration_s:.0f} s, expected {expected_s[at]:.0f} s)", flush=True)
            on_result(results)
    print(f"All steps took {_format_duration(time.monotonic() - started_at)}.", flush=True)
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
            measure_disk(limits, LARGE_MESSAGE_BYTES, step.case.nodes)
            if step.subject == DISK
            else light_load.measure_floor(limits)
        )
    deployment = clusters.provide(step)
    os.sync()  # The previous step's unwritten pages would slow down this step's syncs.
    with closing(Trial(deployment, limits, step.case.queue_type, step.run)) as trial:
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
