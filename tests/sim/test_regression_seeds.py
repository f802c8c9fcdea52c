"""Every seed that has ever failed runs for each change. ``regression_seeds.toml`` lists them."""

from __future__ import annotations

import re
import subprocess
import tomllib
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.prerequisites import skip_loudly
from tests.sim.commands import run_module

pytestmark = pytest.mark.integration

SEEDS_FILE: Final = Path(__file__).with_name("regression_seeds.toml")
SEED_OPTION: Final = re.compile(r"--seed[ =](\d+)")


class KnownViolation(Exception):
    """A seed has failed in the way that its open issue describes."""


def as_parameter(command: str, fault: str, issue: int | None = None, violation: str | None = None) -> object:
    xfail = pytest.mark.xfail(reason=f"issue {issue}: {fault}", raises=KnownViolation, strict=True)
    return pytest.param(
        command, violation, id=command.removeprefix("tests.sim."), marks=[xfail] * bool(issue)
    )


@pytest.mark.parametrize(
    ("command", "violation"),
    [as_parameter(**seed) for seed in tomllib.loads(SEEDS_FILE.read_text(encoding="utf-8"))["seeds"]],
)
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
    history = subprocess.check_output(
        ["git", "log", "--patch", "--format=", "--", SEEDS_FILE], cwd=PROJECT_ROOT
    )
    removed = set(SEED_OPTION.findall(history.decode())) - set(SEED_OPTION.findall(SEEDS_FILE.read_text()))
    assert not removed, (
        f"Restore these seeds. If one fails, fix the fault or name its issue in {SEEDS_FILE.name}."
    )
