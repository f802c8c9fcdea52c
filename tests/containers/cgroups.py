"""The cgroups (v1) in which test containers and the Kubernetes sandbox run."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.timeouts import until

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
CPU_SHARES: Final = 8 * 1024
"""The weight of eight processes. With the default, a whole cluster would get the CPU time of one."""


def own_cgroups() -> dict[str, Path]:
    """Return this process's directory in each mounted cgroup v1 hierarchy, by its controllers."""
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    cgroups = {
        controllers: CGROUP_ROOT / controllers.removeprefix("name=") / path.lstrip("/")
        for _hierarchy, controllers, path in entries
        if controllers
    }
    # A hierarchy that another mount namespace created is listed for every process, but not mounted here.
    return {controllers: directory for controllers, directory in cgroups.items() if directory.exists()}


def create_cgroup(cgroup: Path) -> None:
    cgroup.mkdir()
    # A new cpuset is empty, and accepts no process until it has CPUs and memory nodes.
    for setting in ("cpuset.cpus", "cpuset.mems"):
        if (cgroup / setting).exists():
            (cgroup / setting).write_text((cgroup.parent / setting).read_text())
    if (cgroup / "cpu.shares").exists():
        (cgroup / "cpu.shares").write_text(str(CPU_SHARES))


def remove_cgroup(cgroup: Path) -> None:
    """Remove ``cgroup`` and its descendants, once their processes have ended."""
    for child in cgroup.iterdir():
        if child.is_dir():
            remove_cgroup(child)
    until(lambda: not (cgroup / "cgroup.procs").read_text(), f"the end of the processes in {cgroup}")
    cgroup.rmdir()
