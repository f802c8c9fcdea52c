"""The results of the steps, and the report with the verdict."""

from __future__ import annotations

import os
import platform
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from brokers.embedded.engine import PRODUCT_NAME, RELEASE
from tests.commands import Outcome
from tests.prerequisites import MISSING_PREREQUISITE
from tests.release_check.steps import Step

MAX_REASON_LENGTH: Final = 200
INTRODUCTION: Final = """\
One run of `make release-check` generated this page. To repeat it, check out the commit, and run that command.
It uses only fixed seeds. `tests/data/fixed_faults.toml` lists the faults that were found earlier."""
FOLDER_DESCRIPTIONS: Final = {
    "applications": "Applications on real frameworks, through slow tasks, upgrades and machine faults",
    "browser": "The console's pages in Chromium",
    "client_suites": "The test suites of client libraries, against this broker",
    "cluster": "Real node processes: protocols, failover, partitions, disk damage, backups, upgrades and the APIs",
    "console": "The console's permissions, operations and alerts",
    "containers": "The image, the Compose files, systemd, and the Helm chart on a Kubernetes cluster of one node",
    "isolation": "A hostile client cannot stop the clients of another virtual host",
    "packaging": "The sdist, the wheels, the compiled engine, each supported Python, and the release workflow",
    "peers": "Real RabbitMQ: comparisons, operations, migration, shovels and federation",
    "sim": "Simulations with fixed seeds, including those that once failed, and with planted bugs",
    "smoke": "One path through the broker, the console and the simulator",
    "unit": "Single modules of the broker and the console, and the documentation",
    "upgrade": "The stored data and the stable names of earlier releases",
}
OMITTED_CHECKS: Final = {
    "the audit of the dependencies": "it needs the online advisory databases; the release workflow requires it",
    "fresh seeds": "`make fuzz` runs them",
    "pika's acceptance tests": "no package contains them (see tests/client_suites/README.md)",
    "the current Java client's tests": "Debian has only those of release 5.0.0, which run instead",
    "Paho's MQTT and RabbitMQ's STOMP suites": "they need a checkout of their repositories",
    "some tests of aio-pika and the Java client": "tests/client_suites/ gives the reason for each",
    "arm64, and the build of the attached files": 'see "What is tested" in docs/internals/releasing.md',
}
"""The checks that no step runs, with the reason. Every report lists them."""


class CaseOutcome(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"
    XFAILED = "xfailed"


@dataclass(frozen=True)
class Case:
    """One run of a test."""

    node_id: str
    """The name with which pytest selects the test."""
    outcome: CaseOutcome
    duration_s: float
    reason: str
    """Why the test was skipped, or is expected to fail."""
    summaries: tuple[str, ...]
    """The ``summary`` properties that the test has recorded."""

    @property
    def folder(self) -> str:
        return self.node_id.removeprefix("tests/").partition("/")[0]


@dataclass(frozen=True)
class StepResult:
    step: Step
    outcome: Outcome
    duration_s: float
    cases: Sequence[Case] = ()

    def list_failed_tests(self) -> list[str]:
        """Return a command for each failed test that runs it again."""
        return [
            shlex.join([".venv/bin/pytest", case.node_id])
            for case in self.cases
            if case.outcome == CaseOutcome.FAILED
        ]


@dataclass(frozen=True)
class Run:
    """One invocation of the release check."""

    commit: str
    changed_files: Sequence[str]
    """The files that differed from the commit at the start or at the end."""
    date: str
    duration_s: float
    results: Sequence[StepResult]

    @property
    def cases(self) -> list[Case]:
        return [case for result in self.results for case in result.cases]

    def list_problems(self) -> list[str]:
        """Return every reason why the commit has not passed."""
        problems = [f"`{name}` differs from the commit" for name in self.changed_files]
        for result in self.results:
            name = result.step.name
            if result.outcome == Outcome.INTERRUPTED:
                problems.append(f"{name}: the check was interrupted before this step had finished")
            elif result.outcome != Outcome.PASSED:
                problems.append(f"{name}: {result.outcome}; see `{name}.log`")
            problems += [f"{name}: `{command}`" for command in result.list_failed_tests()]
        missing = (case.reason for case in self.cases if case.reason.startswith(MISSING_PREREQUISITE))
        return [*problems, *dict.fromkeys(missing)]

    @property
    def verdict(self) -> str:
        return f"{'Not passed' if self.list_problems() else 'Passed'}: commit {self.commit}."


def read_junit_report(path: Path) -> Iterator[Case]:
    for element in ElementTree.parse(path).iter("testcase"):  # noqa: S314  # pytest wrote the file
        if not element.get("name"):  # The test was interrupted.
            continue
        outcome = CaseOutcome.PASSED
        reason = ""
        if element.find("failure") is not None or element.find("error") is not None:
            outcome = CaseOutcome.FAILED
        elif (skipped := element.find("skipped")) is not None:
            outcome = CaseOutcome.XFAILED if skipped.get("type") == "pytest.xfail" else CaseOutcome.SKIPPED
            reason = " ".join(skipped.get("message", "").split())[:MAX_REASON_LENGTH]
        summaries = element.iterfind("properties/property[@name='summary']")
        yield Case(
            node_id=_restore_node_id(element.get("classname", ""), element.get("name", "")),
            outcome=outcome,
            duration_s=float(element.get("time", 0)),
            reason=reason,
            summaries=tuple(summary.get("value", "") for summary in summaries),
        )


def _restore_node_id(classname: str, name: str) -> str:
    """Convert JUnit's dotted name back. For a module that could not be collected, ``name`` is the module."""
    module, *classes = re.split(r"\.(?=Test)", classname or name)
    path = module.replace(".", "/") + ".py"
    return "::".join([path, *classes, name]) if classname else path


def format_report(run: Run) -> str:
    cases = run.cases
    sections = {
        "Summary": _format_table(
            ("Subject", "Value"),
            [
                ("Date (UTC)", run.date),
                ("Machine", describe_machine()),
                ("Minutes", f"{run.duration_s / 60:.0f}"),
                ("Test runs", _count_outcomes(cases)),
            ],
        ),
        "Failures": [f"- {problem}" for problem in run.list_problems()],
        "Not run": [
            *_list_reasons(cases, CaseOutcome.SKIPPED),
            *(f"- {name}: {reason}" for name, reason in OMITTED_CHECKS.items()),
        ],
        "Expected failures": _list_reasons(cases, CaseOutcome.XFAILED),
        "Client suites": [f"- `{case.node_id}`: {text}" for case in cases for text in case.summaries],
        "Results by step": _format_table(
            ("Step", "Checks", "Result", "Tests", "Minutes"), map(_describe_step, run.results)
        ),
        "Results by folder": _format_table(
            ("Folder", "Checks", "Tests", "Minutes, summed over workers"), _describe_folders(cases)
        ),
    }
    lines = [f"# Release check of {PRODUCT_NAME} {RELEASE}", "", f"**{run.verdict}**", "", INTRODUCTION]
    for heading, items in sections.items():
        lines += ["", f"## {heading}", "", *(items or ["None."])]
    return "\n".join(lines) + "\n"


def describe_machine() -> str:
    """Describe the hardware and the software. The report is published, so this omits the host's name."""
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    system = f"{platform.system()} {platform.release().partition('-')[0]} ({platform.machine()})"
    return f"{os.cpu_count()} cores, {memory_gib:.0f} GiB, {system}, Python {platform.python_version()}"


def _describe_step(result: StepResult) -> tuple[str, ...]:
    minutes = f"{result.duration_s / 60:.1f}"
    return result.step.name, result.step.description, result.outcome, _count_outcomes(result.cases), minutes


def _describe_folders(cases: Sequence[Case]) -> Iterator[tuple[str, ...]]:
    folders: dict[str, list[Case]] = defaultdict(list)
    for case in cases:
        folders[case.folder].append(case)
    for folder, members in sorted(folders.items()):
        minutes = sum(case.duration_s for case in members) / 60
        yield folder, FOLDER_DESCRIPTIONS.get(folder, ""), _count_outcomes(members), f"{minutes:.1f}"


def _count_outcomes(cases: Sequence[Case]) -> str:
    counts = Counter(case.outcome for case in cases)
    return ", ".join(f"{counts[outcome]:,} {outcome}" for outcome in CaseOutcome if counts[outcome])


def _list_reasons(cases: Sequence[Case], outcome: CaseOutcome) -> list[str]:
    reasons = Counter(case.reason for case in cases if case.outcome == outcome)
    return [f"- {count} {outcome}: {reason}" for reason, count in reasons.items()]


def _format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    return [f"| {' | '.join(row)} |" for row in (headings, ["---"] * len(headings), *rows)]
