"""The recorded calls per message, and their comparison with a new measurement."""

from __future__ import annotations

import csv
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

BASELINE_FILE: Final = Path(__file__).with_name("baseline.csv")
PYTHON: Final = f"{sys.implementation.name}-{sys.version_info.major}.{sys.version_info.minor}"
"""Counts differ between minor versions."""
MAX_CHANGE: Final = 0.05
"""A larger decrease fails too, because an outdated baseline would hide the next increase."""
MIN_LISTED_SHARE: Final = 0.0005
OTHER_FUNCTIONS: Final = "(other functions)"
UPDATE_COMMAND: Final = "python -m tests.sim.system.cost --update"

Profile = Mapping[str, float]
"""The calls per message of each function."""


def write_baseline(path: Path, profiles: Mapping[str, Profile]) -> None:
    """Write a column for each workload, and a row for each function that matters in any of them."""
    listed: set[str] = set()
    for profile in profiles.values():
        minimum = MIN_LISTED_SHARE * sum(profile.values())
        listed |= {function for function, calls in profile.items() if calls >= minimum}
    columns = [_merge_unlisted(profile, listed) for profile in profiles.values()]
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow([PYTHON, *profiles])
        for function in (*sorted(listed), OTHER_FUNCTIONS):
            writer.writerow([function, *(f"{round(column.get(function, 0), 3):g}" for column in columns)])


def read_baseline(path: Path) -> tuple[str, dict[str, Profile]]:
    """Return the Python version that recorded a baseline, and the profile of each workload."""
    (python, *names), *rows = csv.reader(path.read_text(encoding="utf-8").splitlines())
    return python, {name: {row[0]: float(row[at]) for row in rows} for at, name in enumerate(names, 1)}


def _merge_unlisted(profile: Profile, listed: set[str]) -> Profile:
    merged = {function: calls for function, calls in profile.items() if function in listed}
    return merged | {OTHER_FUNCTIONS: sum(profile.values()) - sum(merged.values())}


def compare(
    name: str, recorded: Profile, measured: Profile, function_count: int, unit: str = "calls per message"
) -> tuple[bool, str]:
    """Return whether a workload is within ``MAX_CHANGE``, and a report with the functions that changed most."""
    before = sum(recorded.values())
    after = sum(measured.values())
    change = after / before - 1
    lines = [f"{name}: {after:.1f} {unit}, baseline {before:.1f} ({change:+.1%})"]
    if change > MAX_CHANGE:
        lines += [f"  FAILED: remove the new cost, or justify it and run `{UPDATE_COMMAND}`"]
    elif change < -MAX_CHANGE:
        lines += [f"  FAILED: keep this gain by lowering the baseline with `{UPDATE_COMMAND}`"]
    new = {function for function, calls in measured.items() if calls >= MIN_LISTED_SHARE * after}
    measured = _merge_unlisted(measured, {*recorded, *new})
    changes = {key: measured.get(key, 0) - recorded.get(key, 0) for key in sorted({*recorded, *measured})}
    for function in sorted(changes, key=lambda key: -abs(changes[key]))[:function_count]:
        if abs(changes[function]) >= 0.005:
            lines += [f"  {changes[function]:+9.2f} to {measured.get(function, 0):8.2f}  {function}"]
    return abs(change) <= MAX_CHANGE, "\n".join(lines)
