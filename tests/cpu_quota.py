"""Limits the CPU time of processes with a control group of version 1 or 2. Requires root."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from tests.timeouts import until

CGROUPS: Final = Path("/sys/fs/cgroup")
CPU_PERIOD_US: Final = 100_000


@contextmanager
def cpu_group(name: str, list_pids: Callable[[], Iterable[int]], cores: float) -> Iterator[Path]:
    """Run the processes in a new group with a quota of ``cores``, and provide the group's directory."""
    is_unified = (CGROUPS / "cgroup.controllers").exists()
    root = CGROUPS if is_unified else CGROUPS / "cpu"
    memberships = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    controller = "" if is_unified else "cpu"
    origin = next(
        root / path[1:] for _, controllers, path in memberships if controller in controllers.split(",")
    )
    group = root / name
    group.mkdir()
    try:
        (group / ("cpu.max" if is_unified else "cpu.cfs_quota_us")).write_text(
            str(int(cores * CPU_PERIOD_US))
        )
        _move_processes(list_pids(), group)
        yield group
    finally:
        _move_processes(list_pids(), origin)
        until(lambda: not (group / "cgroup.procs").read_text(), "the control group is empty")
        group.rmdir()


def _move_processes(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):  # A helper process has exited.
            (group / "cgroup.procs").write_text(str(pid))
