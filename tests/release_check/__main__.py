"""Run every deterministic check on this commit, and write the verdict to reports/release-check/report.md."""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from mqconsole.paths import SOURCE_ROOT
from tests.commands import CommandRunner, Outcome
from tests.release_check.report import Run, StepResult, format_report, read_junit_report
from tests.release_check.revisions import list_changed_files, run_git
from tests.release_check.steps import Stage, Step, list_stages

STEP_TIMEOUT_S: Final = 4 * 3600
"""The limit for a step that hangs. pytest ends a single test that hangs much earlier."""
MAX_CORES: Final = 8
"""This keeps the workers within the port ranges of tests/cluster/harness.py."""


def run_step(runner: CommandRunner, step: Step, directory: Path, has_low_priority: bool) -> StepResult:
    if runner.stopping.is_set():
        return StepResult(step, Outcome.INTERRUPTED, duration_s=0)
    print(f"{time.strftime('%H:%M')} {step.name}: started. {step.description}.", flush=True)
    junit_path = directory / f"{step.name}.xml"
    pytest_options = shlex.join([f"--junitxml={junit_path}", "--override-ini=junit_family=xunit1"])
    started_at = time.monotonic()
    outcome = runner.run(
        step.command,
        directory / f"{step.name}.log",
        STEP_TIMEOUT_S,
        variables={"PYTEST_ADDOPTS": pytest_options},
        has_low_priority=has_low_priority,
    )
    duration_s = time.monotonic() - started_at
    cases = list(read_junit_report(junit_path)) if junit_path.exists() else []
    result = StepResult(step, outcome, duration_s, cases)
    headline = f"{time.strftime('%H:%M')} {step.name}: {outcome} after {duration_s / 60:.1f} min"
    print("\n    ".join([headline, *result.list_failed_tests()]), flush=True)
    return result


def run_stage(runner: CommandRunner, stage: Stage, directory: Path) -> list[StepResult]:
    def run_steps(steps: Sequence[Step], has_low_priority: bool) -> list[StepResult]:
        return [run_step(runner, step, directory, has_low_priority) for step in steps]

    with ThreadPoolExecutor(2) as pool:
        foreground = pool.submit(run_steps, stage.foreground, has_low_priority=False)
        background = pool.submit(run_steps, stage.background, has_low_priority=True)
        return [*foreground.result(), *background.result()]


def run_release_check(runner: CommandRunner, stages: Sequence[Stage], directory: Path) -> Run:
    """Run all steps, also after a failure. Replace ``directory`` with their logs and the report."""
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    started_at = time.monotonic()
    date = time.strftime("%Y-%m-%d", time.gmtime())
    commit = run_git(runner.root, "rev-parse", "HEAD").strip()
    changed_files = set(list_changed_files(runner.root, commit))
    if changed_files:
        print("The checkout has uncommitted changes, so the report will say that the commit has not passed.")
    print(f"Checking commit {commit}. The logs are in {directory}.", flush=True)
    names = [step.name for stage in stages for step in (*stage.foreground, *stage.background)]
    print(f"The steps are: {', '.join(names)}.", flush=True)
    results = [result for stage in stages for result in run_stage(runner, stage, directory)]
    changed_files.update(list_changed_files(runner.root, commit))
    run = Run(commit, sorted(changed_files), date, time.monotonic() - started_at, results)
    (directory / "report.md").write_text(format_report(run), encoding="utf-8")
    return run


def main() -> int:
    argparse.ArgumentParser(prog="make release-check", description=__doc__).parse_args()
    runner = CommandRunner(SOURCE_ROOT)
    runner.stop_on_signals()
    directory = SOURCE_ROOT / "reports" / "release-check"
    run = run_release_check(runner, list_stages(min(os.cpu_count() or 1, MAX_CORES)), directory)
    problems = run.list_problems()
    print(*problems, f"{run.verdict} See {directory / 'report.md'}.", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
