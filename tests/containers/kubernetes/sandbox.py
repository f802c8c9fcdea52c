"""Namespaces and a cgroup subtree in which Kubernetes can run without affecting the host.

The processes in a sandbox see their own network, mounts, processes and cgroups. They cannot change global
sysctls or load kernel modules. Killing the sandbox's init process ends all of them and releases every mount.
"""

from __future__ import annotations

import os
import signal
import subprocess
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.containers.cgroups import create_cgroup, own_cgroups, remove_cgroup
from tests.prerequisites import require_program, skip_loudly
from tests.timeouts import until

ADDRESS: Final = "10.244.0.1"
SUBNET: Final = "10.244.0.0/24"
SETUP_SCRIPT: Final = Path(__file__).with_name("sandbox.sh")
NAMESPACES: Final = ("--net", "--mount", "--pid", "--uts", "--ipc", "--cgroup")
JOIN_CGROUPS: Final = (
    'while [ "$1" != -- ]; do echo $$ > "$1/cgroup.procs" || exit; shift; done; shift; exec "$@"'
)


class Sandbox:
    def __init__(self, directory: Path, init_pid: int, cgroups: Sequence[Path]) -> None:
        self.directory = directory
        self.init_pid = init_pid
        self.cgroups = cgroups
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    def command(self, *argv: str | Path) -> list[str]:
        """Return the command line that runs ``argv`` in the sandbox."""
        return _in_cgroups(
            self.cgroups,
            "nsenter",
            f"--target={self.init_pid}",
            *NAMESPACES,
            "setpriv",
            "--bounding-set=-sys_module,-sys_boot,-sys_time",
            *argv,
        )

    def start(self, name: str, *argv: str | Path) -> None:
        """Start a process that runs until the sandbox ends. Its output goes to ``<name>.log``."""
        with (self.directory / f"{name}.log").open("wb") as log:
            self.daemons[name] = subprocess.Popen(
                self.command(*argv), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment
            )

    def run(self, *argv: str | Path, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command to completion. Fail the test if a daemon has exited."""
        for name, daemon in self.daemons.items():
            assert daemon.poll() is None, (self.directory / f"{name}.log").read_text()[-2000:]
        result = subprocess.run(
            self.command(*argv), input=stdin, capture_output=True, text=True, env=self.environment
        )
        assert not (check and result.returncode), f"{argv}:\n{result.stdout}{result.stderr}"
        return result

    @property
    def environment(self) -> dict[str, str]:
        """A minimal environment, without the user's proxy settings and Kubernetes credentials."""
        return {"PATH": os.environ["PATH"], "HOME": str(self.directory)}


@contextmanager
def open_sandbox(directory: Path) -> Iterator[Sandbox]:
    """Create a sandbox that stores its state in ``directory``."""
    require_program("ip", "iproute2")
    require_program("catatonit", "catatonit")
    if subprocess.run(["unshare", *NAMESPACES, "true"], capture_output=True).returncode:
        skip_loudly("Kubernetes tests need root, to create namespaces")
    with ExitStack() as cleanup:
        name = f"mqconsole-test-{uuid.uuid4().hex[:8]}"
        cgroups = {controllers: parent / name for controllers, parent in own_cgroups().items()}
        for cgroup in cgroups.values():
            create_cgroup(cgroup)
            cleanup.callback(remove_cgroup, cgroup)
        # With --pdeathsig and --kill-child, the sandbox also ends if the test process is killed.
        unshare = subprocess.Popen(
            _in_cgroups(
                list(cgroups.values()),
                "setpriv",
                "--pdeathsig=KILL",
                "unshare",
                *NAMESPACES,
                "--mount-proc",
                "--kill-child",
                "sh",
                str(SETUP_SCRIPT),
                str(directory),
                f"{ADDRESS}/24",
                *cgroups,
            )
        )
        cleanup.callback(unshare.wait)
        cleanup.callback(unshare.kill)
        until(lambda: (directory / "ready").exists() or unshare.poll() is not None, "the sandbox")
        assert unshare.poll() is None, "sandbox.sh failed"
        init_pid = int(Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text())
        sandbox = Sandbox(directory, init_pid, list(cgroups.values()))
        try:
            yield sandbox
        finally:
            os.kill(init_pid, signal.SIGKILL)
            for daemon in sandbox.daemons.values():
                daemon.wait()


def _in_cgroups(cgroups: Sequence[Path], *argv: str | Path) -> list[str]:
    # With the umask of the console's settings, only root could enter the root directory of a container.
    return ["sh", "-c", f"umask 022; {JOIN_CGROUPS}", "sh", *map(str, cgroups), "--", *map(str, argv)]
