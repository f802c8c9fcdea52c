"""The stored result of each part, and the report that combines them."""

from __future__ import annotations

import os
import platform
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import msgspec

from brokers.embedded.engine import PRODUCT_NAME, RELEASE
from tests.prerequisites import MISSING_PREREQUISITE
from tests.release_check.descriptions import INTRODUCTION, describe_parts
from tests.release_check.parts import AUDIT_PART, UNAVAILABLE_CHECKS, Part

PASSED: Final = "passed"
FAILED: Final = "failed"
TIMED_OUT: Final = "timed out"
INCOMPLETE: Final = "incomplete"
"""No test has failed, but a prerequisite was missing."""
SKIPPED: Final = "skipped"
XFAILED: Final = "xfailed"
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
    date: str = ""
    machine: str = ""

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
                outcome = XFAILED if skipped.get("type") == "pytest.xfail" else SKIPPED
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
        results = {part.name: self.load(part) for part in parts}
        current = {name: result for name, result in results.items() if result and result.revision == revision}
        if AUDIT_PART in results:
            verdict += f" {_describe_audit(current.get(AUDIT_PART))}"
        sections = {
            "Summary": _summarize(list(current.values())),
            "Failures": [f"- {name}: {text}" for name, result in current.items() for text in result.failures],
            "Not run": [
                *(f"- {name}: no result on this commit" for name in results if name not in current),
                *_list_skips(current, SKIPPED),
                *(f"- {name}: {reason}" for name, reason in UNAVAILABLE_CHECKS.items()),
            ],
            "Expected failures": _list_skips(current, XFAILED),
            "Client suites and audits": [
                f"- {name}: {text}" for name, result in current.items() for text in result.summaries
            ],
            "Results by part": [
                "| Part | Commit | Seeds | Result | Tests | Minutes |",
                "| --- " * 6 + "|",
                *(_format_row(name, result, revision) for name, result in results.items()),
            ],
            "What the parts check": describe_parts(parts),
        }
        lines = [f"# Release check of {PRODUCT_NAME} {RELEASE}", "", f"**{verdict}**", "", INTRODUCTION]
        for heading, items in sections.items():
            lines += ["", f"## {heading}", "", *(items or ["None."])]
        self.report_path.write_text("\n".join(lines) + "\n", encoding="utf-8")
        return verdict


def describe_machine() -> str:
    """Describe the hardware and the software. The report is published, so this omits the host's name."""
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    system = f"{platform.system()} {platform.release().partition('-')[0]} ({platform.machine()})"
    return f"{os.cpu_count()} cores, {memory_gib:.0f} GiB, {system}, Python {platform.python_version()}"


def _describe_audit(result: Result | None) -> str:
    if result is None or result.outcome == INCOMPLETE:
        return "The online audit of the dependencies did not run here. It must pass before publishing."
    if result.outcome == PASSED:
        return "The online audit of the dependencies has passed."
    return "The online audit of the dependencies has failed or could not run. It must pass before publishing."


def _summarize(results: Sequence[Result]) -> list[str]:
    if not results:
        return []
    counts = sum((Counter(result.counts) for result in results), Counter[str]())
    seed_count = sum(result.seeds[1] - result.seeds[0] + 1 for result in results if result.seeds)
    rows = {
        "Dates (UTC)": ", ".join(sorted({result.date for result in results})),
        "Machines": "; ".join(sorted({result.machine for result in results})),
        "Parts": _format_counts(Counter(result.outcome for result in results)),
        "Test runs": _format_counts(counts) or "0",
        "Fresh seeds": f"{seed_count:,}",
        "Minutes, summed over parts that run in parallel": f"{sum(r.duration_s for r in results) / 60:.0f}",
    }
    return ["| Subject | On this commit |", "| --- | --- |", *(f"| {k} | {v} |" for k, v in rows.items())]


def _list_skips(results: Mapping[str, Result], outcome: str) -> list[str]:
    return [
        f"- {name}: {count} {reason}"
        for name, result in results.items()
        for reason, count in result.skips.items()
        if reason.startswith(outcome)
    ]


def _format_row(name: str, result: Result | None, revision: str) -> str:
    if result is None:
        return f"| {name} | | | not run | | |"
    seeds = "{} to {}".format(*result.seeds) if result.seeds else ""
    outcome = result.outcome + ("" if result.revision == revision else " (other commit)")
    minutes = f"{result.duration_s / 60:.1f}"
    return (
        f"| {' | '.join((name, result.revision, seeds, outcome, _format_counts(result.counts), minutes))} |"
    )


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in sorted(counts.items()))


def _write_json(path: Path, value: object) -> None:
    partial = path.with_suffix(".partial")
    partial.write_bytes(msgspec.json.encode(value))
    partial.replace(path)
