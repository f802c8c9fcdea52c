"""Forked processes are supervised like executed ones, and do not depend on their fork server."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from brokers.embedded.supervisor.child import Child, ProcessSpec, python_command
from brokers.embedded.supervisor.fork_server import ForkServer
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor
from tests.unit.supervisor.test_supervisor import is_alive, script, wait_until

pytestmark = pytest.mark.slow

SERVER_SCRIPT = """
import sys
from brokers.embedded.supervisor.fork_server import serve
sys.path.insert(0, {folder!r})
sys.preloaded = "preloaded"
serve({{"answer": 42}})
"""
PROGRAM = """
import os, signal, sys
print(sys.preloaded, os.environ["MQ_PROGRAM"], os.environ["COLOR"], os.getppid(), flush=True)
if sys.argv[1:]:
    sys.exit(int(sys.argv[1]))
signal.pause()
"""
ENDING_PROGRAM = """
import atexit, os, sys
class Shared:
    def __del__(self, write=os.write):
        write(1, b"freed")
sys.shared = Shared()
atexit.register(print, "handled", end="")
"""
Scenario = Callable[[Supervisor, ForkServer], Awaitable[None]]


def run_scenario(folder: Path, scenario: Scenario) -> None:
    (folder / "program.py").write_text(PROGRAM)

    async def main() -> None:
        supervisor = Supervisor(folder, print)
        server = ForkServer(supervisor, script("server", SERVER_SCRIPT.format(folder=str(folder))))
        try:
            assert await server.start() == {"answer": 42}
            await scenario(supervisor, server)
        finally:
            await server.stop()
            await supervisor.stop()
            supervisor.close()

    asyncio.run(main())


def program(server: ForkServer, *args: str) -> ProcessSpec:
    return ProcessSpec("job", python_command("-m", "program", *args), {"COLOR": "red"}, spawn=server.fork)


def kill(child: Child) -> int:
    pid = child.pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    return pid


def test_a_forked_process_has_its_own_output_environment_and_exit_code(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor, server: ForkServer) -> None:
        assert await supervisor.run_once(program(server, "0")) == f"preloaded job red {os.getpid()}"
        with pytest.raises(StartFailed, match="job exited with 7"):
            await supervisor.run_once(program(server, "7"))

    run_scenario(tmp_path, scenario)


def test_a_forked_process_runs_its_exit_handlers_but_frees_no_shared_objects(tmp_path: Path) -> None:
    (tmp_path / "ending.py").write_text(ENDING_PROGRAM)

    async def scenario(supervisor: Supervisor, server: ForkServer) -> None:
        ending = ProcessSpec("job", python_command("-m", "ending"), spawn=server.fork)
        assert await supervisor.run_once(ending) == "handled"

    run_scenario(tmp_path, scenario)


def test_a_process_survives_the_server_and_is_restarted_by_the_next_one(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor, server: ForkServer) -> None:
        (server_child,) = supervisor.children
        child = await supervisor.start(program(server))
        server_pid = kill(server_child)
        await wait_until(lambda: server_child.pid not in (None, server_pid))
        assert child.crash_count == 0
        kill(server_child)
        pid = kill(child)
        await wait_until(lambda: child.pid not in (None, pid))
        assert "--- was killed by SIGKILL" in child.log.tail
        pid = child.pid or 0
        await supervisor.stop("job")
        assert not is_alive(pid)
        assert child.log.tail[-1] == "--- was killed by SIGTERM"

    run_scenario(tmp_path, scenario)


def test_a_server_that_cannot_load_fails_with_its_output(tmp_path: Path) -> None:
    async def main() -> None:
        supervisor = Supervisor(tmp_path, print)
        server = ForkServer(supervisor, script("server", "raise SystemExit('invalid setting')"))
        try:
            with pytest.raises(StartFailed, match="invalid setting"):
                await server.start()
        finally:
            await server.stop()
            supervisor.close()

    asyncio.run(main())
