"""Fork the nodes of test clusters from processes that have already imported the engine.

The import takes more than a second of CPU time, which is more than most tests use afterward. A forked node
runs the real ``node_main``, and has the command line, environment, session and log of a spawned one.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent

COMMAND_LINE_BYTES: Final = 4096
"""The room that a server reserves in its own command line for that of a node."""
NAMESPACES: Final = ("net", "mnt")


class ForkedNode:
    """The part of ``subprocess.Popen`` that the harness uses. The PID is reserved until ``poll`` reaps it."""

    def __init__(self, server: _Server, pid: int) -> None:
        self.pid = pid
        self._server = server
        self._exit_code: int | None = None
        self._pidfd = os.pidfd_open(pid)
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self._exit_code is None and self._has_exited(0):
                self._exit_code = self._server.request("wait", self.pid)
                os.close(self._pidfd)
            return self._exit_code

    def wait(self, timeout: float) -> int:
        if self.poll() is None:
            self._has_exited(timeout)
        if (exit_code := self.poll()) is None:
            raise subprocess.TimeoutExpired(f"node process {self.pid}", timeout)
        return exit_code

    def terminate(self) -> None:
        self._send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self._send_signal(signal.SIGKILL)

    def _send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def _has_exited(self, timeout_s: float) -> bool:
        poller = select.poll()
        poller.register(self._pidfd, select.POLLIN)
        return bool(poller.poll(1000 * timeout_s))


class _Server:
    """A process that runs ``serve``. It exits when its input is closed, and its nodes then receive SIGTERM."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-u", "-m", __name__, " " * COMMAND_LINE_BYTES],
            cwd=PROJECT_ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._lock = threading.Lock()

    def request(self, *request: object) -> int:
        assert self._process.stdout is not None
        with self._lock:
            print(json.dumps(request), file=self._process.stdin, flush=True)
            return int(self._process.stdout.readline())

    def close(self) -> None:
        self._process.communicate()


class ForkServers:
    """One server for each node name, so that replicas have different hash seeds, as in production."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}
        self._namespaces = _read_namespaces()

    def can_fork(self) -> bool:
        """Return whether the calling thread is in the servers' namespaces, which a node would inherit."""
        return _read_namespaces() == self._namespaces

    def fork(
        self, name: str, command: Sequence[str], environment: Mapping[str, str], log: Path
    ) -> ForkedNode:
        """Start ``python -m node_main ...``, and append its output to ``log``."""
        if name not in self._servers:
            self._servers[name] = _Server()
        server = self._servers[name]
        return ForkedNode(server, server.request("fork", command, environment, str(log)))

    def close(self) -> None:
        for server in self._servers.values():
            server.close()


def _read_namespaces() -> list[Path]:
    return [Path("/proc/thread-self/ns", name).readlink() for name in NAMESPACES]


def serve() -> None:
    """Answer each request on standard input with a PID or an exit code."""
    from brokers.embedded.engine import node_main

    gc.freeze()  # A collection in a node would otherwise copy the shared pages.
    tie_to_server = terminate_with_parent()
    for line in sys.stdin:
        match json.loads(line):
            case ["wait", pid]:
                print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            case ["fork", command, environment, log]:
                # The pipe ends when the child has its command line, or has failed.
                ready_reader, ready_writer = os.pipe()
                if (pid := os.fork()) == 0:
                    tie_to_server()
                    _become_node(command, environment, log)
                    os.close(ready_reader)
                    os.close(ready_writer)
                    sys.exit(node_main.main())
                os.close(ready_writer)
                os.read(ready_reader, 1)
                os.close(ready_reader)
                print(pid)


def _become_node(command: list[str], environment: dict[str, str], log: str) -> None:
    os.setsid()
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = command[2:]
    _set_command_line(command)
    with open(os.devnull) as empty, open(log, "ab") as output:
        os.dup2(empty.fileno(), 0)
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)


def _set_command_line(command: list[str]) -> None:
    """Replace /proc/self/cmdline, by which the product finds its nodes."""
    # See proc_pid_stat(5): arg_start and arg_end.
    start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
    text = b"\0".join(map(os.fsencode, command))
    assert len(text) < end - start, f"the command line is longer than {COMMAND_LINE_BYTES} bytes: {command}"
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    serve()
