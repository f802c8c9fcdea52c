"""A pytest plugin that reports where the time went.

CPU time includes child processes, and does not grow while a test waits for a busy machine.
"""

from __future__ import annotations

import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from io import FileIO
from typing import Final

import pytest

REFERENCE_CALIBRATION_S: Final = 0.05
"""The CPU time of the calibration workload on the reference machine."""
SLOWEST_TEST_COUNT: Final = 15

_START_CPU_S: Final = pytest.StashKey[float]()


def read_cpu_s() -> float:
    """Return the CPU time of this process and of its running and exited descendants, except detached daemons."""
    times = os.times()
    running_s = _count_descendant_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + times.children_user + times.children_system + running_s


def _count_descendant_ticks(parent: int) -> int:
    ticks = 0
    with suppress(FileNotFoundError, ProcessLookupError):  # The process or one of its threads has exited.
        for thread in os.listdir(f"/proc/{parent}/task"):
            for child in map(int, _read_proc(f"{parent}/task/{thread}/children").split()):
                # See proc_pid_stat(5): utime, stime, cutime and cstime.
                fields = _read_proc(f"{child}/stat").rpartition(b")")[2].split()
                ticks += sum(map(int, fields[11:15])) + _count_descendant_ticks(child)
    return ticks


def _read_proc(path: str) -> bytes:
    # Tests inject faults into ``open`` and ``pathlib``, and their patches outlast the call phase.
    with FileIO(f"/proc/{path}") as file:
        return file.readall()


def measure_slowdown() -> float:
    """Return how many times more CPU time than the reference machine this one needs at the moment."""
    started = time.thread_time()
    sum(len(str(number)) for number in range(500_000))
    return (time.thread_time() - started) / REFERENCE_CALIBRATION_S


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    item.stash[_START_CPU_S] = read_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Record the CPU time of a test and its fixtures in the report of its teardown."""
    report = yield
    cpu_s = 0.0
    if report.when == "teardown":
        # The time of a running child disappears when it is detached from this process.
        cpu_s = max(0.0, read_cpu_s() - item.stash[_START_CPU_S])
    report.__dict__["cpu_s"] = cpu_s  # pytest-xdist sends all attributes to the controller.
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the time of each folder, and the tests that used the most CPU time, including their fixtures."""
    cpu_s: dict[str, float] = defaultdict(float)
    elapsed_s: dict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if hasattr(report, "cpu_s"):
                cpu_s[report.nodeid] += report.cpu_s
                elapsed_s[report.nodeid] += report.duration
    if len(cpu_s) < 2:
        return
    folders: dict[str, list[str]] = defaultdict(list)
    for nodeid in cpu_s:
        folders["/".join(nodeid.split("/")[:2])].append(nodeid)

    def print_row(nodeids: list[str], label: str) -> None:
        cpu, elapsed = (sum(seconds[nodeid] for nodeid in nodeids) for seconds in (cpu_s, elapsed_s))
        terminalreporter.line(f"{cpu:7.1f} s CPU {elapsed:7.1f} s elapsed  {label}")

    terminalreporter.section("time by folder")
    for folder, nodeids in sorted(folders.items()):
        print_row(nodeids, f"{folder} ({len(nodeids)} tests)")
    terminalreporter.section("slowest tests")
    for nodeid, _ in Counter(cpu_s).most_common(SLOWEST_TEST_COUNT):
        print_row([nodeid], nodeid)
