"""Fork the nodes of test clusters from processes that have already imported the engine.

The import takes more than a second of CPU time, which is more than most tests use afterward. A forked node
runs the real ``node_main``, and has the command line, environment, session and log of a spawned one.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent

COMMAND_LINE_BYTES: Final = 4096
"""The room that a server reserves in its own command line for that of a node."""
NAMESPACES: Final = ("net", "mnt")
EXIT_POLL_INTERVAL_S: Final = 0.01
"""A pidfd would need no polling, but conda-forge's builds of Python have no ``os.pidfd_open``."""


class ForkedNode:
    """The part of ``subprocess.Popen`` that the harness uses. The PID is reserved until ``poll`` reaps it."""

    def __init__(self, server: _Server, pid: int) -> None:
        self.pid = pid
        self._server = server
        self._exit_code: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self._exit_code is None:
                self._exit_code = self._server.poll(self.pid)
            return self._exit_code

    def wait(self, timeout: float) -> int:
        deadline = time.monotonic() + timeout
        while (exit_code := self.poll()) is None:
            if time.monotonic() >= deadline:
                raise subprocess.TimeoutExpired(f"node process {self.pid}", timeout)
            time.sleep(EXIT_POLL_INTERVAL_S)
        return exit_code

    def terminate(self) -> None:
        self._send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self._send_signal(signal.SIGKILL)

    def _send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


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

    def fork(self, command: Sequence[str], environment: Mapping[str, str], log: Path) -> int:
        """Start a node, and return its PID."""
        return int(self._request("fork", command, environment, str(log)))

    def poll(self, pid: int) -> int | None:
        """Reap a node that has exited, and return its exit code. Return None while it runs."""
        exit_code: int | None = json.loads(self._request("poll", pid))
        return exit_code

    def _request(self, *request: object) -> str:
        assert self._process.stdout is not None
        with self._lock:
            print(json.dumps(request), file=self._process.stdin, flush=True)
            return self._process.stdout.readline()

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
        return ForkedNode(server, server.fork(command, environment, log))

    def close(self) -> None:
        for server in self._servers.values():
            server.close()


def _read_namespaces() -> list[Path]:
    return [Path("/proc/thread-self/ns", name).readlink() for name in NAMESPACES]


def serve() -> None:
    """Answer each request on standard input with a PID, an exit code, or null for a running node."""
    from brokers.embedded.engine import node_main

    gc.freeze()  # A collection in a node would otherwise copy the shared pages.
    tie_to_server = terminate_with_parent()
    for line in sys.stdin:
        match json.loads(line):
            case ["poll", pid]:
                exited_pid, status = os.waitpid(pid, os.WNOHANG)
                print(json.dumps(os.waitstatus_to_exitcode(status) if exited_pid else None))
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
