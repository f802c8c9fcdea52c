"""CPU time and memory usage of processes, read from /proc."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that all threads of a process have used."""
    # This is the clock ID from clock_getcpuclockid(3). /proc/<pid>/stat has a resolution of only 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def resident_mb(pid: int) -> int:
    pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    return round(pages * os.sysconf("SC_PAGE_SIZE") / 1e6)


class CpuUsage:
    """Measures the CPU usage of processes from the time of its creation."""

    def __init__(self, pids: dict[str, int]) -> None:
        self._pids = pids
        self._started = time.monotonic()
        self._used = {name: cpu_seconds(pid) for name, pid in pids.items()}

    def average_cores(self) -> dict[str, float]:
        """Return each process's average number of busy cores so far."""
        seconds = time.monotonic() - self._started
        return {
            name: round((cpu_seconds(pid) - self._used[name]) / seconds, 3)
            for name, pid in self._pids.items()
        }


def proportional_mb(pid: int) -> float:
    """Return the proportional set size (PSS), which divides each shared page among the processes that map it."""
    fields = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii").split()
    return int(fields[fields.index("Pss:") + 1]) * 1024 / 1e6


def descendants(pid: int) -> list[int]:
    """Return the IDs of a process's children, of their children, and so on."""
    children: list[int] = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
            children += map(int, file.read_text(encoding="ascii").split())
    return [member for child in children for member in (child, *descendants(child))]
