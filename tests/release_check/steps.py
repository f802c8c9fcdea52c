"""The steps of the release check, and the order in which they run."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from typing import Final

from mqconsole.paths import SOURCE_ROOT

PYTHON_VERSIONS: Final[list[str]] = re.findall(
    r"Python :: (3\.\d+)", (SOURCE_ROOT / "pyproject.toml").read_text(encoding="utf-8")
)
"""The supported versions, oldest first."""

NO_HANG_TIMEOUT: Final = "--override-ini=faulthandler_timeout=0"
"""For a single test that takes many minutes of CPU time at a low priority. The step still has its time limit."""
IMAGE_PATH: Final = "tests/containers/test_image_build.py"
REAL_TIME_PATHS: Final = (
    "tests/applications",
    "tests/isolation",
    "tests/cluster/standby/test_deployed.py",
    "tests/containers/test_compose_upgrade.py",
    "tests/containers/test_kubernetes.py",
)
"""Tests whose many processes miss heartbeats and probes, or send too little, without a whole machine."""
CPU_BOUND_PATHS: Final = (
    "tests/packaging/test_compiled_build.py",
    "tests/sim",
    "tests/console",
    "tests/unit",
)
"""Tests whose result does not depend on the CPU time that they get."""


@dataclass(frozen=True)
class Step:
    """A shell command. If it runs pytest, the report counts its tests."""

    name: str
    command: str
    description: str


@dataclass(frozen=True)
class Stage:
    """Two sequences of steps that run at the same time. The background gets the CPU time that is left over."""

    foreground: tuple[Step, ...]
    background: tuple[Step, ...] = ()


def _run_tests(*arguments: str, ignored: tuple[str, ...] = (), workers: int = 0) -> str:
    return " ".join(
        ("python -m pytest", f"-n {workers}", *arguments, *(f"--ignore={path}" for path in ignored))
    )


def _check_python(version: str) -> Step:
    # The fast tier already runs on this interpreter.
    is_running = version == "{}.{}".format(*sys.version_info)
    selection = f"{version} and test_make_run" if is_running else version
    return Step(
        f"python-{version}",
        f"python -m pytest -s {NO_HANG_TIMEOUT} tests/packaging/new_user.py -k '{selection}'",
        f"`make run`{'' if is_running else ' and `make test`'} in a fresh copy, without root",
    )


def list_stages(cores: int) -> list[Stage]:
    """Return the stages in their order. Together, they run every test of every tier once."""
    return [
        Stage(
            foreground=(
                Step("real-time", _run_tests(*REAL_TIME_PATHS), "The tests that need the whole machine"),
            ),
            background=(
                Step(
                    "image",
                    _run_tests(NO_HANG_TIMEOUT, IMAGE_PATH),
                    "The container image, which later tests use",
                ),
                Step(
                    "lint", "make --keep-going lint", "Code style, types, the direction of imports, templates"
                ),
                Step(
                    "cpu-bound",
                    _run_tests(*CPU_BOUND_PATHS, workers=cores),
                    "Unit and console tests, simulations, and the compiled build",
                ),
                Step(
                    "minimum-versions",
                    f"python -m tests.release_check.minimum_versions --tier fast -n {cores}",
                    "The fast tier with the lowest declared version of every direct dependency",
                ),
                *map(_check_python, PYTHON_VERSIONS),
            ),
        ),
        Stage(
            foreground=(
                # These tests often wait for elections and timers.
                Step(
                    "processes",
                    _run_tests(
                        "tests", ignored=(IMAGE_PATH, *REAL_TIME_PATHS, *CPU_BOUND_PATHS), workers=2 * cores
                    ),
                    "All other tests: real nodes, RabbitMQ, Chromium, packages and containers",
                ),
            )
        ),
    ]
