"""Every seed that has ever failed runs for each change. ``regression_seeds.toml`` lists them."""

from __future__ import annotations

import re
import subprocess
from typing import Any

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.prerequisites import skip_loudly
from tests.sim.commands import REGRESSION_SEEDS_FILE, load_regression_seeds, run_module


class KnownViolation(Exception):
    """A seed has failed in the way that its open issue describes."""


def as_parameter(seed: dict[str, Any]) -> object:
    xfail = pytest.mark.xfail(
        reason=f"issue {seed.get('issue')}: {seed['fault']}", raises=KnownViolation, strict=True
    )
    marks = [xfail] if "issue" in seed else []
    return pytest.param(seed["command"], seed.get("violation"), id=seed["command"], marks=marks)


@pytest.mark.parametrize(("command", "violation"), list(map(as_parameter, load_regression_seeds())))
def test_seed_passes(command: str, violation: str | None) -> None:
    try:
        run_module(*command.split())
    except AssertionError as error:
        if violation is not None and violation in str(error):
            raise KnownViolation(violation) from error
        raise


def test_no_seed_was_removed() -> None:
    if not (PROJECT_ROOT / ".git").exists():
        skip_loudly("the history of the regression seeds needs a Git checkout")
    git_log = ["git", "log", "--patch", "--format=", "--", str(REGRESSION_SEEDS_FILE)]
    history = subprocess.check_output(git_log, cwd=PROJECT_ROOT, text=True)
    kept = {
        command
        for seed in load_regression_seeds()
        for command in (seed["command"], *seed.get("replaces", ()))
    }
    removed = set(re.findall(r'^\+command = "(.*)"', history, re.MULTILINE)) - kept
    assert not removed, (
        f"Restore these seeds. If one fails, fix the fault or name its issue in {REGRESSION_SEEDS_FILE}."
    )
