"""The stored result of each part, and the report that combines them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import msgspec

from tests.prerequisites import MISSING_PREREQUISITE
from tests.release_check.parts import UNAVAILABLE_CHECKS, Part

PASSED: Final = "passed"
FAILED: Final = "failed"
TIMED_OUT: Final = "timed out"
INCOMPLETE: Final = "incomplete"
"""No test has failed, but a prerequisite was missing."""
MAX_REASON_LENGTH: Final = 200


class Result(msgspec.Struct):
    """The outcome of the latest run of one part."""

    revision: str
    outcome: str = PASSED
    duration_s: float = 0.0
    seeds: tuple[int, int] | None = None
    """The first and the last of the fresh seeds."""
    counts: dict[str, int] = {}
    """The number of tests by outcome."""
    failures: list[str] = []
    skips: dict[str, int] = {}
    """The number of skipped tests and expected failures by reason."""
    summaries: list[str] = []
    """The ``summary`` properties that tests have recorded."""

    def fail(self, description: str, outcome: str = FAILED) -> None:
        self.outcome = outcome
        if description not in self.failures:
            self.failures.append(description)

    def add_junit_report(self, path: Path) -> None:
        try:
            root = ElementTree.parse(path)  # noqa: S314  # pytest wrote the file
        except ElementTree.ParseError as error:
            self.fail(f"the JUnit report is unreadable: {error}")
            return
        # An interrupted test has no name, and a test that was rerun has one element for each attempt.
        named = [case for case in root.iter("testcase") if case.get("name")]
        cases = {f"{case.get('classname')}::{case.get('name')}": case for case in named}
        if rerun_count := len(named) - len(cases):
            self.counts["repeated"] = self.counts.get("repeated", 0) + rerun_count
        for name, case in cases.items():
            outcome = PASSED
            if case.find("failure") is not None or case.find("error") is not None:
                outcome = FAILED
                self.fail(f"`{name}`")
            elif (skipped := case.find("skipped")) is not None:
                outcome = "xfailed" if skipped.get("type") == "pytest.xfail" else "skipped"
                reason = " ".join(skipped.get("message", "").split())[:MAX_REASON_LENGTH]
                self.skips = dict(Counter(self.skips) + Counter([f"{outcome}: {reason}"]))
                if reason.startswith(MISSING_PREREQUISITE) and self.outcome == PASSED:
                    self.outcome = INCOMPLETE
            self.counts[outcome] = self.counts.get(outcome, 0) + 1
            for summary in case.iterfind("properties/property[@name='summary']"):
                self.summaries.append(f"`{case.get('name')}`: {summary.get('value')}")


class ResultStore:
    """The result and the log of each part, the report, and the failed seeds, below ``reports_dir``."""

    def __init__(self, reports_dir: Path) -> None:
        self.directory = reports_dir / "release-check"
        self.report_path = self.directory / "report.md"
        # The seeds are separate, so that they outlive the deletion of the results.
        self._seeds_dir = reports_dir / "failed-seeds"
        for directory in (self.directory, self._seeds_dir):
            directory.mkdir(parents=True, exist_ok=True)

    def log_path(self, part: Part) -> Path:
        return self.directory / f"{part.name}.log"

    def load(self, part: Part) -> Result | None:
        path = self.directory / f"{part.name}.json"
        return msgspec.json.decode(path.read_bytes(), type=Result) if path.exists() else None

    def save(self, part: Part, result: Result) -> None:
        _write_json(self.directory / f"{part.name}.json", result)

    def discard(self, part: Part) -> None:
        (self.directory / f"{part.name}.json").unlink(missing_ok=True)
        self.log_path(part).unlink(missing_ok=True)

    def load_suspect_seeds(self, part: Part) -> dict[int, bool]:
        """Return the seeds to repeat: True for one that has failed, and False for one whose outcome is unknown."""
        path = self._seeds_dir / f"{part.name}.json"
        return msgspec.json.decode(path.read_bytes(), type=dict[int, bool]) if path.exists() else {}

    def save_suspect_seeds(self, part: Part, seeds: dict[int, bool]) -> None:
        _write_json(self._seeds_dir / f"{part.name}.json", seeds)

    def has_passed(self, part: Part, revision: str) -> bool:
        result = self.load(part)
        return result is not None and (result.revision, result.outcome) == (revision, PASSED)

    def write_report(self, parts: Sequence[Part], revision: str) -> str:
        """Write the report on ``revision``, and return its verdict. Results of other commits are labeled."""
        passed_count = sum(self.has_passed(part, revision) for part in parts)
        verdict = f"{'Passed' if passed_count == len(parts) else 'Not passed'}: "
        verdict += f"{passed_count} of {len(parts)} parts have passed on commit {revision}."
        rows = ["| Part | Commit | Seeds | Result | Tests | Minutes |", "| --- " * 6 + "|"]
        failures, summaries = [], []
        skips = [f"- {name}: {reason}" for name, reason in UNAVAILABLE_CHECKS.items()]
        for part in parts:
            if (result := self.load(part)) is None:
                rows.append(f"| {part.name} | | | not run | | |")
                continue
            seeds = "{} to {}".format(*result.seeds) if result.seeds else ""
            outcome = result.outcome + ("" if result.revision == revision else " (other commit)")
            counts = ", ".join(f"{count} {name}" for name, count in sorted(result.counts.items()))
            cells = part.name, result.revision, seeds, outcome, counts, f"{result.duration_s / 60:.1f}"
            rows.append(f"| {' | '.join(cells)} |")
            failures += [f"- {part.name}: {failure}" for failure in result.failures]
            skips += [f"- {part.name}: {count} {reason}" for reason, count in result.skips.items()]
            summaries += [f"- {part.name}: {summary}" for summary in result.summaries]
        lines = ["# Release check", "", verdict, "", *rows]
        for heading, items in ("Failures", failures), ("Skipped", skips), ("Client suites", summaries):
            if items:
                lines += ["", f"## {heading}", "", *items]
        self.report_path.write_text("\n".join(lines) + "\n", encoding="utf-8")
        return verdict


def _write_json(path: Path, value: object) -> None:
    partial = path.with_suffix(".partial")
    partial.write_bytes(msgspec.json.encode(value))
    partial.replace(path)
