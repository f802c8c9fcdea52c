"""A pytest plugin that limits the CPU time of each test by its tier, and reports where the time went.

CPU time includes child processes, and does not grow while a test waits for a busy machine. See
docs/internals/testing.md.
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

from tests.tiers import EXTENDED, FAST, INTEGRATION, TIERS, selected_tiers, tier_of

MAX_CPU_S: Final = {FAST: 4.0, INTEGRATION: 90.0}
"""The limit for a test's body on the reference machine. It is several times the cost of a slow test."""
REFERENCE_CALIBRATION_S: Final = 0.05
"""The CPU time of the calibration workload on the reference machine."""
MAX_SPEEDUP: Final = 4
"""A faster machine gets the limits of one that is this many times faster than the reference."""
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


def _check_limit(tier: str, cpu_s: float) -> str | None:
    """Return the failure message for a test of ``tier`` that used ``cpu_s``, or None if it is within the limit."""
    if tier not in MAX_CPU_S or cpu_s <= MAX_CPU_S[tier] / MAX_SPEEDUP:
        return None
    slowdown = measure_slowdown()
    if cpu_s <= MAX_CPU_S[tier] * slowdown:
        return None
    allowed = INTEGRATION if cpu_s <= MAX_CPU_S[INTEGRATION] * slowdown else EXTENDED
    return (
        f"The test passed, but used {cpu_s:.1f} s of CPU time. The {tier} tier allows"
        f" {MAX_CPU_S[tier] * slowdown:.1f} s on this machine. Make the test cheaper, or move it to the"
        f" {allowed} tier with @pytest.mark.{allowed} (see docs/internals/testing.md)."
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_PHASE_START_CPU_S] = read_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Fail a test whose body exceeds its limit.

    Fixtures are not limited, because the first test that uses a shared one pays for all the others. A run of
    selected paths is not limited either, so that it can use a profiler or more seeds.
    """
    yield
    cpu_s = read_cpu_s() - item.stash[_PHASE_START_CPU_S]
    # An xfail marker would report this failure as the expected one.
    is_limited = selected_tiers(item.config) != TIERS and not item.get_closest_marker("xfail")
    if is_limited and (message := _check_limit(tier_of(item), cpu_s)):
        pytest.fail(message, pytrace=False)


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
