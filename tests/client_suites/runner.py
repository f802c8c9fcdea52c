"""Installs a client library's test suite, runs it against a three-node cluster, and checks the result."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, TextIO
from xml.etree import ElementTree

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.cluster.harness import Cluster
from tests.cluster.machines import Machine

REQUIREMENTS_DIR: Final = PROJECT_ROOT / "requirements"
COMMAND_TIMEOUT_S: Final = 1200
"""The limit for a suite that hangs. Celery's canvas tests take 11 minutes, and over 15 on a busy machine."""

RecordProperty = Callable[[str, object], None]


def run(command: Sequence[str | Path], cwd: Path, stdout: TextIO | None = None) -> int:
    """Run a command and return its exit status. pytest captures the output and prints it after a failure."""
    # These variables would configure the suite's pytest, or point the suite at another broker.
    excluded = ("PYTEST_", "PYTHONPATH", "RABBITMQ_", "URL")
    env = {name: value for name, value in os.environ.items() if not name.startswith(excluded)}
    return subprocess.call(
        command,
        cwd=cwd,
        env=env,
        stdout=stdout,
        timeout=COMMAND_TIMEOUT_S,
        preexec_fn=terminate_with_parent(),
    )


def install_python_suite(package: str, folder: Path) -> tuple[Path, Path]:
    """Install the lock file and extract the sdist of ``package``. Return the interpreter and the source folder."""
    lock = REQUIREMENTS_DIR / "client-suites.lock"
    python = folder / "venv" / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", "--python", str(python)]
    requirement = re.search(rf"^{package}==.*(\n +--hash.*)+", lock.read_text(), re.MULTILINE)
    assert requirement, f"{package} is not in {lock}: add it to client-suites.in and run make lock"
    (folder / "sdist.txt").write_text(requirement[0])
    assert run([sys.executable, "-m", "venv", "--without-pip", "venv"], folder) == 0
    assert run([*pip, "install", "--no-compile", "--require-hashes", "-r", lock], folder) == 0
    # Build isolation would install a build backend that is not pinned.
    options = ["--no-deps", "--no-binary", package, "--no-build-isolation", "--require-hashes"]
    path = f"PATH={python.parent}{os.pathsep}{os.environ['PATH']}"
    assert run(["env", path, *pip, "download", *options, "-r", "sdist.txt"], folder) == 0
    (sdist,) = folder.glob("*.tar.gz")
    assert run(["tar", "-xf", sdist], folder) == 0
    return python, folder / sdist.name.removesuffix(".tar.gz")


@contextmanager
def isolated_cluster(folder: Path, env: dict[str, str] | None = None) -> Iterator[Cluster]:
    """Enter a network namespace that has only loopback, and start a cluster at localhost:5672 in it."""
    machine = Machine(f"mq{os.getpid()}suite", "127.0.0.1", folder / "home")
    subprocess.run(["ip", "netns", "add", machine.namespace], check=True)
    try:
        subprocess.run(["ip", "-n", machine.namespace, "link", "set", "lo", "up"], check=True)
        with machine.inside(), Cluster(machine.home, env=env, base=5672) as cluster:
            try:
                yield cluster.start()
            finally:
                print(cluster.log_tails())
    finally:
        # A suite that timed out may have left child processes.
        machine.halt()
        subprocess.run(["ip", "netns", "delete", machine.namespace], check=True)


def count_outcomes(report: Path) -> Counter[str]:
    """Count the passed, skipped and failed tests in a JUnit XML report."""
    outcomes: Counter[str] = Counter()
    for case in ElementTree.parse(report).iter("testcase"):  # noqa: S314  written by the local test runner
        tags = {child.tag for child in case}
        if tags & {"failure", "error"}:
            outcomes["failed"] += 1
        else:
            outcomes["skipped" if "skipped" in tags else "passed"] += 1
    return outcomes


def check_result(status: int, outcomes: Counter[str], min_passed: int, record: RecordProperty) -> None:
    """Record the summary, and assert that the suite succeeded with at least ``min_passed`` passed tests."""
    summary = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common() if count)
    record("summary", summary)
    assert status == 0, f"the suite exited with status {status}: {summary}"
    assert outcomes["failed"] == 0, f"the suite exited with status {status}: {summary}"
    assert outcomes["passed"] >= min_passed, f"expected at least {min_passed} passed tests: {summary}"
