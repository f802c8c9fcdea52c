"""A pytest plugin that reports where the time went.

CPU time includes child processes, and does not grow while a test waits for a busy machine.
"""

from __future__ import annotations

import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

REFERENCE_CALIBRATION_S: Final = 0.05
"""The CPU time of the calibration workload on the reference machine."""
SLOWEST_TEST_COUNT: Final = 15

_PHASE_START_CPU_S: Final = pytest.StashKey[float]()


def read_cpu_s() -> float:
    """Return the CPU time of this process and of its running and exited descendants, except detached daemons."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system + _read_descendants_cpu_s()


def _read_descendants_cpu_s() -> float:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # Most tests have no child, and then need no scan of /proc.
        return 0.0
    children: dict[int, list[int]] = defaultdict(list)
    ticks: dict[int, int] = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
            # See proc_pid_stat(5): ppid, and utime, stime, cutime and cstime.
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))

    def sum_ticks(parent: int) -> int:
        return sum(ticks[child] + sum_ticks(child) for child in children[parent])

    return sum_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")


def measure_slowdown() -> float:
    """Return how many times more CPU time than the reference machine this one needs at the moment."""
    started = time.thread_time()
    sum(len(str(number)) for number in range(500_000))
    return (time.thread_time() - started) / REFERENCE_CALIBRATION_S


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_PHASE_START_CPU_S] = read_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Record the CPU time of the phase that has just ended."""
    now_s = read_cpu_s()
    # The time of a running child disappears when it is detached from this process.
    cpu_s = max(0.0, now_s - item.stash.get(_PHASE_START_CPU_S, now_s))
    item.stash[_PHASE_START_CPU_S] = now_s
    report = yield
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
