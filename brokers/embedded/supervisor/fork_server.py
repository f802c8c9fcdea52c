"""Fork supervised Python processes from one that has already imported their modules.

The processes share the memory of those modules and start without importing them. The server forks twice, and the
supervisor adopts the orphan. It therefore supervises the process like any other child, even if the server exits.

See docs/design/deployment.md#console-processes.
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import json
import os
import runpy
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import IO, Any, Final

from msgspec import Struct, convert, structs

from brokers.embedded.supervisor.child import Child, Process, ProcessSpec, execute, terminate_with_parent
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor, last_lines
from brokers.system.process_options import ProcessOption, set_process_option
from brokers.text.json_input import load_json

FORK_TIMEOUT_S: Final = 10.0
"""Time limit for a fork, which normally takes milliseconds. The supervisor blocks meanwhile, as in ``Popen``."""
LOAD_TIMEOUT_S: Final = 180.0

_MAX_MESSAGE_BYTES: Final = 65_536
_POLL_INTERVAL_S: Final = 0.02


class _Greeting(Struct):
    """The server's report that it is ready."""

    pid: int
    details: Mapping[str, Any]


class _ForkRequest(Struct):
    name: str
    argv: list[str]
    env: Mapping[str, str | None]


def _encode(message: _Greeting | _ForkRequest) -> bytes:
    # msgspec's JSON rejects the surrogates in arguments and variables that are not UTF-8.
    return json.dumps(structs.asdict(message)).encode()


@dataclass(slots=True)
class _AdoptedProcess:
    pid: int
    stdout: IO[bytes]
    returncode: int | None = None

    def wait(self) -> int:
        if self.returncode is None:
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.returncode


class ForkServer:
    """The supervisor's handle on a process that calls ``serve``. Pass ``fork`` as ``ProcessSpec.spawn``."""

    def __init__(self, supervisor: Supervisor, spec: ProcessSpec) -> None:
        self._supervisor = supervisor
        self._spec = spec
        # Only the two processes can reach this socket, which matters because a request runs arbitrary code.
        self._socket, self._server_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._child: Child | None = None
        self._greeting: _Greeting | None = None

    async def start(self) -> dict[str, Any]:
        """Start the server and return the ``details`` that it passed to ``serve``. Raises StartFailed."""
        spawn = partial(execute, stdin=self._server_socket.fileno())
        child = self._child = await self._supervisor.start(replace(self._spec, spawn=spawn))
        deadline = time.monotonic() + LOAD_TIMEOUT_S
        while (greeting := self._read_greeting()) is None:
            if child.crash_count:
                raise StartFailed(f"{self._spec.name} exited during startup:{last_lines(child)}")
            if time.monotonic() > deadline:
                raise StartFailed(
                    f"{self._spec.name} did not start within {LOAD_TIMEOUT_S:g} s:{last_lines(child)}"
                )
            await asyncio.sleep(_POLL_INTERVAL_S)
        return dict(greeting.details)

    async def stop(self) -> None:
        """Stop the server. The processes that it forked keep running."""
        await self._supervisor.stop(self._spec.name)
        self._socket.close()
        self._server_socket.close()

    def fork(self, spec: ProcessSpec) -> Process:
        """Start ``spec``, a command of the form ``python -m MODULE ...``. Raises OSError.

        The process has the server's environment and working directory, with ``spec.env`` applied.
        """
        _, option, *argv = spec.argv
        if option != "-m":
            raise ValueError(f"only 'python -m' can be forked, not {spec.argv}")
        if self._read_greeting() is None:
            raise OSError(f"{self._spec.name} is not running")
        request = _encode(_ForkRequest(spec.name, argv, dict(spec.env)))
        output, child_output = os.pipe()
        try:
            pid = self._request_fork(request, child_output)
        except OSError:
            os.close(output)
            raise
        finally:
            os.close(child_output)
        return _AdoptedProcess(pid, os.fdopen(output, "rb"))

    def _request_fork(self, request: bytes, output: int) -> int:
        reply, child_reply = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with reply, _adopting_orphans():
            with child_reply:
                socket.send_fds(self._socket, [request], [output, child_reply.fileno()])
            reply.settimeout(FORK_TIMEOUT_S)
            if pid := reply.recv(_MAX_MESSAGE_BYTES):
                return int(pid)
        raise OSError(f"{self._spec.name} could not fork; see its log")

    def _read_greeting(self) -> _Greeting | None:
        """Return the server's greeting, or None if it is not ready. After a restart, it must send another one."""
        with suppress(BlockingIOError):
            while True:
                self._greeting = convert(load_json(self._socket.recv(_MAX_MESSAGE_BYTES)), _Greeting)
        pid = None if self._child is None else self._child.pid
        return self._greeting if self._greeting is not None and self._greeting.pid == pid else None


@contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Become the parent of orphaned descendants, but only briefly: unrelated ones would remain as zombies."""
    set_process_option(ProcessOption.CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        set_process_option(ProcessOption.CHILD_SUBREAPER, 0)


def serve(details: Mapping[str, object], after_fork: Callable[[], None] = lambda: None) -> None:
    """Fork a process for each request on standard input. Each calls ``after_fork``, runs its module and returns.

    The caller must have no other threads and no open connections, because a fork would share or lose them.
    """
    supervisor = os.getppid()
    # A garbage collection writes to every object that it visits, which would copy the shared pages.
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    with socket.socket(fileno=os.dup(0)) as requests, open(os.devnull, "rb") as devnull:
        os.dup2(devnull.fileno(), 0)
        requests.send(_encode(_Greeting(os.getpid(), details)))
        while True:
            message, descriptors, _, _ = socket.recv_fds(requests, _MAX_MESSAGE_BYTES, 2)
            if not message:
                return
            if _fork_orphan():
                break
            for descriptor in descriptors:
                os.close(descriptor)
    request = convert(load_json(message), _ForkRequest)
    _become_child(supervisor, request.name, request.env, *descriptors)
    with _exiting_without_teardown():
        after_fork()
        sys.argv = request.argv
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


@contextmanager
def _exiting_without_teardown() -> Iterator[None]:
    """End the process after its threads and the exit handlers that it registers in this block.

    The interpreter would then free every object, and so copy all shared pages. A small container has no room
    for that copy.
    """
    status = 1

    @atexit.register
    def exit_now() -> None:
        try:
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(status)

    try:
        yield
    except SystemExit as request:
        status = request.code if isinstance(request.code, int) else int(request.code is not None)
        raise
    status = 0


def _fork_orphan() -> bool:
    """Fork twice. Return True in the grandchild once its parent has exited, and False in the caller."""
    if intermediate := os.fork():
        os.waitpid(intermediate, 0)
        return False
    intermediate = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == intermediate:
        time.sleep(0.001)
    return True


def _become_child(supervisor: int, name: str, env: Mapping[str, str | None], output: int, reply: int) -> None:
    """Give this process the state that ``execute`` gives a child, and report its ID."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.setsid()
    terminate_with_parent(supervisor)()
    # For ps and top: the command line remains the server's.
    set_process_option(ProcessOption.NAME, name.encode())
    for stream in (1, 2):
        os.dup2(output, stream)
    os.close(output)
    for variable, value in {"MQ_PROGRAM": name, **env}.items():
        if value is None:
            os.environ.pop(variable, None)
        else:
            os.environ[variable] = value
    # If the supervisor has stopped waiting, this raises and ends the process.
    with socket.socket(fileno=reply) as connection:
        connection.send(str(os.getpid()).encode())
