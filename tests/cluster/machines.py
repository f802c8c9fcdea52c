"""Simulated machines: network namespaces on a switch, each with its own address, directory and processes."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.cluster.network import Switch, mac_address
from tests.prerequisites import skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S

NETWORK: Final = "10.77.0"
INVITATION_PREFIX: Final = "JOIN="
_CLONE_NEWNET: Final = 0x40000000


def unavailable_reason() -> str | None:
    """Return the reason why this process cannot create network namespaces, or None if it can."""
    if os.geteuid() == 0 and shutil.which("ip") is not None:
        return None
    return "machine tests use network namespaces, which require root and the ip command (Debian: iproute2)"


def require_namespaces() -> None:
    """Skip the test with a warning if network namespaces are unavailable. In CI, fail instead."""
    if text := unavailable_reason():
        skip_loudly(text)


class Machine:
    """A simulated machine. Halting it kills all of its processes."""

    def __init__(self, namespace: str, address: str, home: Path) -> None:
        self.namespace = namespace
        self.address = address
        self.home = home
        self.source = PROJECT_ROOT
        self.settings: dict[str, str] = {}
        self.hosts_file: Path | None = None
        """Replaces ``/etc/hosts`` for this machine's processes. Rewrite it in place to change the names."""
        self._process: subprocess.Popen[bytes] | None = None

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs Python with ``arguments`` on this machine."""
        # ``ip netns exec`` gives the command its own mount namespace.
        mount = ("sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(self.hosts_file))
        prefix = () if self.hosts_file is None else mount
        return ["ip", "netns", "exec", self.namespace, *prefix, sys.executable, *arguments]

    def change_address(self, address: str) -> None:
        _ip("-n", self.namespace, "address", "flush", "dev", "lan")
        _ip("-n", self.namespace, "address", "add", f"{address}/24", "dev", "lan")
        self.address = address

    def environment(self, **extra: str) -> dict[str, str]:
        """Return the environment for this machine's processes."""
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("MQ_")}
        return {**inherited, "MQ_HOME": str(self.home), "PYTHONUNBUFFERED": "1", **self.settings, **extra}

    def manage(self, *arguments: str) -> str:
        """Run ``manage.py`` and return its output. Raise AssertionError with the output on failure."""
        result = subprocess.run(
            self.command("manage.py", *arguments),
            cwd=self.source,
            env=self.environment(),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )
        assert not result.returncode, result.stdout + result.stderr
        return result.stdout

    def inside(self) -> AbstractContextManager[None]:
        """Enter this machine's namespace, for the sockets and processes that this thread creates."""
        return inside_namespace(self.namespace)

    def run_nodes(self, *arguments: str, **environment: str) -> None:
        """Start the machine's nodes and wait until they are ready."""
        self.spawn_nodes(*arguments, **environment)
        self.wait_for_nodes()

    def spawn_nodes(self, *arguments: str, **environment: str) -> None:
        self.start("manage.py", "cluster", "run", *arguments, **environment)

    def wait_for_nodes(self) -> None:
        self.wait_for("the cluster is ready")

    def run_console(self, until: str = "Ctrl-C", **environment: str) -> None:
        """Start the machine's nodes and the console, and wait until the output contains ``until``."""
        self.start("manage.py", "run", **environment)
        self.wait_for(until)

    def start(self, *arguments: str, stdin: str = "", **environment: str) -> None:
        """Start Python with ``arguments`` in the background."""
        self._process = subprocess.Popen(
            self.command(*arguments),
            cwd=self.source,
            env=self.environment(**environment),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            preexec_fn=terminate_with_parent(),
        )
        assert self._process.stdin is not None
        with self._process.stdin as pipe:
            pipe.write(stdin.encode())

    def wait_for(self, text: str, timeout_s: float = 3 * WAIT_TIMEOUT_S) -> None:
        """Wait until the process prints ``text``.

        Raise AssertionError with its output if it exits first. On timeout, the machine is halted.
        """
        assert self._process is not None
        assert self._process.stdout is not None
        output = ""
        # Halting the machine closes the pipe, which ends the blocking read.
        watchdog = threading.Timer(timeout_s, self.halt)
        watchdog.start()
        try:
            for line in self._process.stdout:
                output += line.decode()
                if text in output:
                    return
        finally:
            watchdog.cancel()
        raise AssertionError(f"the process on {self.address} exited or timed out before {text!r}: {output}")

    def join(self, other: Machine) -> None:
        """Start a node that joins the cluster of ``other``."""
        invitation = other.manage("cluster", "invite").partition(INVITATION_PREFIX)[2].strip()
        self.run_nodes("--join", invitation)

    def stop(self) -> None:
        """Stop the process gracefully. The disks are preserved."""
        assert self._process is not None
        self._process.terminate()
        self._process.wait(WAIT_TIMEOUT_S)

    def pids(self) -> list[int]:
        """Return the IDs of all processes on the machine."""
        pids = subprocess.run(["ip", "netns", "pids", self.namespace], capture_output=True, text=True).stdout
        return [int(pid) for pid in pids.split()]

    def halt(self) -> None:
        """Kill all processes on the machine. The disks are preserved."""
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, 9)
        if self._process is not None:
            self._process.wait(WAIT_TIMEOUT_S)

    def destroy(self) -> None:
        """Kill all processes on the machine and delete its disks."""
        self.halt()
        shutil.rmtree(self.home, ignore_errors=True)


class Machines:
    """A network of ``count`` machines. Use it as a context manager.

    Networks that exist at the same time in one process need different one-letter labels.
    """

    def __init__(self, folder: Path, count: int = 3, mtu: int = 1500, label: str = "m") -> None:
        prefix = f"mq{os.getpid()}{label}"
        self._mtu = mtu
        self.all = [
            Machine(f"{prefix}{number}", f"{NETWORK}.{number}", folder / f"machine{number}")
            for number in range(1, count + 1)
        ]

    def __enter__(self) -> Self:
        self._wires = Switch([machine.namespace for machine in self.all])
        for number, machine in enumerate(self.all):
            _ip("netns", "add", machine.namespace)
            _ip("link", "set", machine.namespace, "netns", machine.namespace)
            link_options = ("name", "lan", "address", mac_address(number), "mtu", str(self._mtu))
            _ip("-n", machine.namespace, "link", "set", machine.namespace, *link_options)
            _ip("-n", machine.namespace, "address", "add", f"{machine.address}/24", "dev", "lan")
            for device in ("lan", "lo"):
                _ip("-n", machine.namespace, "link", "set", device, "up")
        self._wires.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._wires.stop()
        for machine in self.all:
            machine.destroy()
            _ip("netns", "delete", machine.namespace)

    def set_link(self, source: Machine, target: Machine, *, delay: float = 0.0, loss: float = 0.0) -> None:
        """Set the ``delay`` in seconds and the ``loss`` ratio for packets from ``source`` to ``target``."""
        self._wires.set_link(self.all.index(source), self.all.index(target), delay=delay, loss=loss)

    def set_all_links(self, machine: Machine, *, delay: float = 0.0, loss: float = 0.0) -> None:
        """Set the delay and loss between ``machine`` and all others, in both directions."""
        for other in self.all:
            self.set_link(machine, other, delay=delay, loss=loss)
            self.set_link(other, machine, delay=delay, loss=loss)


@contextmanager
def inside_namespace(name: str) -> Iterator[None]:
    """Enter a network namespace, for the sockets and processes that this thread creates."""
    with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", name).open() as target:
        _enter(target.fileno())
        try:
            yield
        finally:
            _enter(own.fileno())


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


def _ip(*arguments: str) -> None:
    result = subprocess.run(["ip", *arguments], capture_output=True, text=True)
    assert not result.returncode, f"ip {' '.join(arguments)}: {result.stderr}"
