"""Benchmark results, and the JSON file that stores them."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

COMPILED: Final = "compiled"
INTERPRETED: Final = "interpreted"
RABBITMQ: Final = "rabbitmq"
MOSQUITTO: Final = "mosquitto"
DISK: Final = "disk"
FLOOR: Final = "floor"
BUILDS: Final = (COMPILED, INTERPRETED)
BROKERS: Final = (*BUILDS, RABBITMQ)
LABELS: Final = {
    COMPILED: "Compiled",
    INTERPRETED: "Interpreted",
    RABBITMQ: "RabbitMQ",
    MOSQUITTO: "Mosquitto",
    DISK: "disk's limit",
    FLOOR: "Floor",
}

SETUP: Final = "Setup"
"""The name of the condition that is ``REALISTIC`` or ``BEST_CASE``. Older results lack it, and are the latter."""
REALISTIC: Final = "realistic"
BEST_CASE: Final = "best case"

HEADROOM: Final = 0.5
"""The fraction of the measured max rate that a sustained load should stay below."""
RESULTS_FILE: Final = "benchmarks.json"
SETUP_TIMED_OUT: Final = "within the time limit of"
"""Part of the error of a run whose setup took too long, which is not a failure of the broker."""

Metrics = dict[str, float]
"""Values by name. A name ends with its unit, except for ``rate``, which is per second."""


@dataclass
class Run:
    """One measurement: its metrics, or the reason why it has none."""

    metrics: Metrics = field(default_factory=dict)
    error: str | None = None


@dataclass
class Result:
    """All runs of one table row or sweep point. They come from one invocation, so they can be compared."""

    conditions: dict[str, str] = field(default_factory=dict)
    runs: dict[str, list[Run]] = field(default_factory=dict)
    """The runs of each subject, such as ``COMPILED``."""
    skip_reason: str | None = None

    @property
    def is_realistic(self) -> bool:
        return self.conditions.get(SETUP) == REALISTIC

    def error(self, subject: str) -> str | None:
        """Return the error of the subject's first failed run."""
        return next((run.error for run in self.runs.get(subject, []) if run.error), None)

    def values(self, subject: str, metric: str) -> list[float]:
        """Return a metric of every run, or nothing if a run failed: the other runs would hide the failure."""
        runs = [] if self.error(subject) else self.runs.get(subject, [])
        return [run.metrics[metric] for run in runs if metric in run.metrics]

    def median(self, subject: str, metric: str) -> float | None:
        values = self.values(subject, metric)
        return statistics.median(values) if values else None

    def ratio(self, build: str, metric: str, reference: str = RABBITMQ) -> float | None:
        """Return the median of ``build`` divided by that of ``reference``."""
        ours = self.median(build, metric)
        theirs = self.median(reference, metric)
        return ours / theirs if ours is not None and theirs else None


Results = dict[str, Result]
"""Results by the key of their case."""


def load(path: Path) -> Results:
    """Read the results from ``path``. A missing file has none."""
    stored = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    return {
        key: Result(
            result["conditions"],
            {subject: [Run(**run) for run in runs] for subject, runs in result["runs"].items()},
            result["skip_reason"],
        )
        for key, result in stored.items()
    }


def save(results: Results, path: Path) -> None:
    """Replace ``path`` atomically, so that an interrupted run keeps its earlier results."""
    partial = path.with_suffix(".partial")
    stored = {key: asdict(result) for key, result in results.items()}
    partial.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    partial.replace(path)


def merge(stored: Results, new: Results) -> Results:
    """Replace the rows and the whole sweeps that ``new`` has results for. A point's key is ``sweep/value``."""
    replaced = {key.partition("/")[0] for key in new}
    return {key: result for key, result in stored.items() if key.partition("/")[0] not in replaced} | new


def percentile(ordered: Sequence[int], fraction: float) -> int:
    """Return the value below which ``fraction`` of the sorted values lie."""
    return ordered[int(len(ordered) * fraction)]
