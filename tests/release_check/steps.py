"""The steps of the release check, and the order in which they run."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from mqconsole.paths import SOURCE_ROOT

PYTHON_VERSIONS: Final[list[str]] = re.findall(
    r"Python :: (3\.\d+)", (SOURCE_ROOT / "pyproject.toml").read_text(encoding="utf-8")
)
"""The supported versions, oldest first."""

NO_HANG_TIMEOUT: Final = "--override-ini=faulthandler_timeout=0"
"""For the background, where a build can take long without hanging. The step still has its time limit."""

WAITING_PATHS: Final = ("tests/applications",)
"""Tests that wait most of the time, but miss their heartbeats if other tests delay their many processes."""
WHOLE_MACHINE_PATHS: Final = (
    "tests/client_suites/test_java_client.py",
    "tests/isolation",
    "tests/peers/test_task_accounting.py",
    "tests/cluster/standby/test_deployed.py",
    "tests/containers/test_compose_upgrade.py",
    "tests/containers/test_kubernetes.py",
)
"""Tests that must get the cores whenever they want them. Otherwise they miss their probes and deadlines."""
IMAGE_PATHS: Final = ("tests/containers/test_image_build.py",)
CPU_BOUND_PATHS: Final = ("tests/packaging", "tests/sim")
"""Tests whose result does not depend on the CPU time that they get. Console and unit tests have real threads."""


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
    # With --verbose, the log names a failed test at once instead of an hour later.
    options = ("--verbose", f"-n {workers}", *(f"--ignore={path}" for path in ignored))
    return " ".join(("python -m pytest", *options, *arguments))


def _check_python(version: str) -> Step:
    return Step(
        f"python-{version}",
        f"python -m pytest -s {NO_HANG_TIMEOUT} tests/packaging/new_user.py -k {version}",
        "`make run` and `make test` in a fresh copy, without root",
    )


def list_stages(cores: int) -> list[Stage]:
    """Return the stages in their order. Together, they run every test of every tier once."""
    lint = Step(
        "lint", "make --keep-going lint", "Code style, types, the direction of imports, and templates"
    )
    image = Step(
        "image", _run_tests(NO_HANG_TIMEOUT, *IMAGE_PATHS), "The container image, which later tests use"
    )
    applications = Step("applications", _run_tests(*WAITING_PATHS), "Real applications, in real time")
    background = (
        Step(
            "minimum-versions",
            f"python -m tests.release_check.minimum_versions --tier fast -n {cores}",
            "The fast tier with the lowest declared version of every direct dependency",
        ),
        *map(_check_python, PYTHON_VERSIONS),
        # This is last, because it runs beside the busiest foreground, and tolerates that best.
        Step(
            "cpu-bound",
            _run_tests(NO_HANG_TIMEOUT, *CPU_BOUND_PATHS, workers=cores),
            "Simulations, packages, and the compiled build",
        ),
    )
    other_steps_paths = (*WAITING_PATHS, *WHOLE_MACHINE_PATHS, *IMAGE_PATHS, *CPU_BOUND_PATHS)
    processes = Step(
        "processes",
        # These tests often wait for elections and timers, so they use more workers than cores.
        _run_tests("tests", ignored=other_steps_paths, workers=cores * 2),
        "All other tests: units, the console, real nodes, RabbitMQ, Chromium and containers",
    )
    whole_machine = Step(
        "whole-machine",
        _run_tests(*WHOLE_MACHINE_PATHS),
        "The Java client, hostile clients, 10,000 Celery tasks, two sites, and Kubernetes",
    )
    # Most tests are in ``processes``, so most failures show early.
    return [Stage((lint, image, processes)), Stage((applications, whole_machine), background)]
