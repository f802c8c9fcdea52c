"""The regression seeds: every command with which a fuzzer has failed."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.timeouts import WAIT_TIMEOUT_S

REGRESSION_SEEDS_FILE: Final = Path(__file__).with_name("regression_seeds.toml")
UNKNOWN_FAULT: Final = "Not analyzed yet."


class RegressionSeed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry of ``REGRESSION_SEEDS_FILE``, which describes the fields."""

    command: str
    fault: str
    issue: int | None = None
    violation: str | None = None
    replaces: tuple[str, ...] = ()

    @property
    def is_simulation(self) -> bool:
        return self.command.startswith("tests.sim.")

    @property
    def test_file(self) -> str | None:
        """The test file that runs these seeds itself, or None if they need their own process and expectation."""
        program, target, *_ = self.command.split()
        path = target.partition("::")[0]
        return path if program == "pytest" and path.endswith(".py") and self.issue is None else None

    @property
    def numbers(self) -> range:
        words = self.command.split()
        first = int(words[words.index("--seed") + 1])
        count = int(words[words.index("--seeds") + 1]) if "--seeds" in words else 1
        return range(first, first + count)


class KnownViolation(Exception):
    """A seed has failed in the way that its open issue describes."""


def load_regression_seeds(path: Path = REGRESSION_SEEDS_FILE) -> list[RegressionSeed]:
    entries = tomllib.loads(path.read_text(encoding="utf-8")).get("seeds", [])
    return msgspec.convert(entries, list[RegressionSeed])


def add_regression_seed(command: str, path: Path = REGRESSION_SEEDS_FILE) -> None:
    if all(seed.command != command for seed in load_regression_seeds(path)):
        with path.open("a", encoding="utf-8") as file:
            file.write(f'\n[[seeds]]\ncommand = {json.dumps(command)}\nfault = "{UNKNOWN_FAULT}"\n')


def as_parameters(seeds: Iterable[RegressionSeed]) -> list[object]:
    """Return a test parameter for each seed. The seed of an open issue is a strict ``xfail``."""
    parameters: list[object] = []
    for seed in seeds:
        xfail = pytest.mark.xfail(
            reason=f"issue {seed.issue}: {seed.fault}", raises=KnownViolation, strict=True
        )
        parameters.append(pytest.param(seed, id=seed.command, marks=[] if seed.issue is None else [xfail]))
    return parameters


def replay(seed: RegressionSeed) -> None:
    """Run the seed's command. Raise ``KnownViolation`` or ``AssertionError`` if it fails."""
    result = subprocess.run(
        [sys.executable, "-m", *seed.command.split()],
        cwd=SOURCE_ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=10 * WAIT_TIMEOUT_S,
    )
    if result.returncode and seed.violation is not None and seed.violation in result.stdout:
        raise KnownViolation(seed.violation)
    assert result.returncode == 0, result.stdout
