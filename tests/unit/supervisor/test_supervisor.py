"""Supervisor tests with small real processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from brokers.embedded.supervisor import child as child_module
from brokers.embedded.supervisor.child import ProcessSpec
from brokers.embedded.supervisor.supervisor import StartFailed, StopRequested, SupervisionFailed, Supervisor
from tests.timeouts import WAIT_TIMEOUT_S

SLEEP_SCRIPT = "import signal; print('up', flush=True); signal.pause()"
AWAIT_SIGTERM_SCRIPT = (
    "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]); print('up', flush=True)\n"
    "signal.sigwait([signal.SIGTERM])\n"
)
"""A Python handler would never run if the signal arrived just before ``signal.pause``."""
IGNORE_SIGTERM_SCRIPT = (
    "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('up', flush=True)\n"
    "while True: signal.pause()"
)
SPAWN_CHILD_SCRIPT = (
    "import subprocess, sys, signal\n"
    f"child = subprocess.Popen([sys.executable, '-c', {IGNORE_SIGTERM_SCRIPT!r}], stdout=subprocess.PIPE)\n"
    "child.stdout.readline(); print('child', child.pid, flush=True); signal.pause()"
)


def script(name: str, code: str, grace: float = WAIT_TIMEOUT_S) -> ProcessSpec:
    return ProcessSpec(name, (sys.executable, "-c", code), grace_period_s=grace)


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.005)


def run(
    tmp_path: Path,
    scenario: Callable[[Supervisor], Awaitable[None]],
    report: Callable[[str], None] | None = None,
) -> list[str]:
    """Run ``scenario`` under a supervisor and return the supervisor's output lines."""
    output: list[str] = []

    async def run_with_timeout() -> None:
        supervisor = Supervisor(tmp_path, report or output.append)
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                await scenario(supervisor)
        finally:
            supervisor.force_requested.set()
            await supervisor.stop()
            supervisor.close()

    asyncio.run(run_with_timeout())
    return output


def test_crashed_program_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)  # As in conda-forge's builds.

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", SLEEP_SCRIPT))
        first = child.pid
        assert first is not None
        os.kill(first, signal.SIGKILL)
        await wait_until(lambda: child.pid not in (None, first))
        assert child.crash_count == 1

    output = run(tmp_path, scenario)
    assert output[0].startswith("node1 was killed by SIGKILL after ")
    assert output[0].endswith("restarting in 0.25 s")
    assert output[1].startswith("node1 restarted (pid ")


@pytest.mark.parametrize("function", ["child._wait_for_exit", "logs.LogFile.feed"])
def test_failed_supervision_is_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, function: str) -> None:
    monkeypatch.setattr(f"brokers.embedded.supervisor.{function}", Mock(side_effect=RuntimeError("a bug")))
    pids = []

    async def scenario(supervisor: Supervisor) -> None:
        pids.append((await supervisor.start(script("node1", SLEEP_SCRIPT))).pid)
        await supervisor.stop_requested.wait()

    with pytest.raises(SupervisionFailed, match=r"supervising node1 failed.*a bug"):
        run(tmp_path, scenario)
    assert "Traceback" in (tmp_path / "supervisor.log").read_text()
    assert pids[0] is not None
    assert not is_alive(pids[0])


def test_exit_is_detected_while_a_grandchild_holds_the_output(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        spec = ProcessSpec("shell", ("sh", "-c", "sleep 1000 & sleep 0.05; echo done"))
        assert await supervisor.run_once(spec) == "done"

    run(tmp_path, scenario)


def test_paused_process_is_not_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "_RUNNING_POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(os, "waitid", waitid := Mock(wraps=os.waitid))

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", SLEEP_SCRIPT))
        assert child.pid is not None
        os.kill(child.pid, signal.SIGSTOP)
        await wait_until(lambda: waitid.call_count > 50)
        assert child.crash_count == 0

    run(tmp_path, scenario)


def test_process_is_restarted_if_the_output_cannot_be_written(tmp_path: Path) -> None:
    def report(text: str) -> None:
        raise BrokenPipeError

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", "raise SystemExit(3)"))
        await wait_until(lambda: child.crash_count >= 2)

    run(tmp_path, scenario, report)
    assert "cannot write to standard output" in (tmp_path / "supervisor.log").read_text()


@pytest.mark.slow
def test_restart_backoff_grows_up_to_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "INITIAL_BACKOFF_S", 0.01)
    monkeypatch.setattr(child_module, "MAX_BACKOFF_S", 0.04)

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", "raise SystemExit(3)"))
        await wait_until(lambda: child.crash_count >= 5)

    delays = [line.rsplit(" in ", 1)[1] for line in run(tmp_path, scenario) if "restarting in" in line]
    assert delays[:5] == ["0.01 s", "0.02 s", "0.04 s", "0.04 s", "0.04 s"]


@pytest.mark.slow
def test_backoff_resets_after_stable_uptime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "INITIAL_BACKOFF_S", 0.01)
    monkeypatch.setattr(child_module, "BACKOFF_RESET_S", 0.0)

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", "raise SystemExit(3)"))
        await wait_until(lambda: child.crash_count >= 3)

    delays = [line.rsplit(" in ", 1)[1] for line in run(tmp_path, scenario) if "restarting in" in line]
    assert delays[:3] == ["0.01 s"] * 3


def test_stop_terminates_gracefully_without_restart(tmp_path: Path) -> None:
    graceful_script = AWAIT_SIGTERM_SCRIPT + "print('bye')"

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", graceful_script))
        await wait_until(lambda: "up" in child.log.tail)
        pid = child.pid
        await supervisor.stop("node1")
        assert pid is not None
        assert not is_alive(pid)
        assert child.pid is None
        assert list(child.log.tail)[-2:] == ["bye", "--- exited with 0"]

    assert run(tmp_path, scenario) == []


def test_stop_during_restart_backoff_is_prompt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child_module, "INITIAL_BACKOFF_S", 600.0)

    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", "raise SystemExit(3)"))
        await wait_until(lambda: child.crash_count)
        await supervisor.stop()
        assert child.pid is None

    run(tmp_path, scenario)


def test_program_ignoring_sigterm_is_killed_after_grace_period(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", IGNORE_SIGTERM_SCRIPT, grace=0.1))
        await wait_until(lambda: "up" in child.log.tail)
        await supervisor.stop()
        assert child.log.tail[-1] == "--- was killed by SIGKILL"

    assert run(tmp_path, scenario) == ["node1 did not stop within 0.1 s; killing it"]


def test_forced_stop_kills_immediately(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("node1", IGNORE_SIGTERM_SCRIPT, grace=600))
        await wait_until(lambda: "up" in child.log.tail)
        stopping = asyncio.create_task(supervisor.stop())
        await asyncio.sleep(0)
        assert child.pid is not None
        supervisor.force_requested.set()
        await stopping
        assert child.log.tail[-1] == "--- was killed by SIGKILL"

    run(tmp_path, scenario)


@pytest.mark.parametrize("how", ["stop", "death"])
def test_child_processes_are_terminated_with_program(tmp_path: Path, how: str) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        child = await supervisor.start(script("worker", SPAWN_CHILD_SCRIPT))
        await wait_until(lambda: any(line.startswith("child ") for line in child.log.tail))
        grandchild = next(int(line.split()[1]) for line in child.log.tail if line.startswith("child "))
        assert is_alive(grandchild)
        if how == "stop":
            await supervisor.stop()
        else:
            assert child.pid is not None
            os.kill(child.pid, signal.SIGKILL)
        await wait_until(lambda: not is_alive(grandchild))

    run(tmp_path, scenario)


def test_programs_are_stopped_concurrently(tmp_path: Path) -> None:
    """Each program waits for the other to receive SIGTERM, so a sequential stop would hang."""
    files = [tmp_path / "one", tmp_path / "two"]
    code = AWAIT_SIGTERM_SCRIPT + (
        "import pathlib, time\n"
        "mine, other = map(pathlib.Path, {paths})\n"
        "mine.touch()\n"
        "while not other.exists(): time.sleep(0.005)"
    )

    async def scenario(supervisor: Supervisor) -> None:
        for name, paths in (("node1", files), ("node2", files[::-1])):
            await supervisor.start(script(name, code.format(paths=[str(path) for path in paths])))
        await wait_until(lambda: all("up" in child.log.tail for child in supervisor.children))
        await supervisor.stop()

    assert run(tmp_path, scenario) == []


def test_run_once_returns_output_or_reports_failure(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        assert await supervisor.run_once(script("migrate", "print('done')")) == "done"
        with pytest.raises(StartFailed, match=r"(?s)migrate exited with 7\..*no such table.*migrate\.log"):
            await supervisor.run_once(script("migrate", "print('no such table'); raise SystemExit(7)"))
        with pytest.raises(StartFailed, match="nothing could not be started"):
            await supervisor.start(ProcessSpec("nothing", (str(tmp_path / "missing"),)))

    run(tmp_path, scenario)


def test_stop_interrupts_running_task(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        started = tmp_path / "pid"
        code = (
            f"import os, pathlib; pathlib.Path({str(started)!r}).write_text(str(os.getpid())); {SLEEP_SCRIPT}"
        )
        work = asyncio.create_task(supervisor.until_stopped(supervisor.run_once(script("migrate", code))))
        await wait_until(lambda: started.exists() and started.read_text())
        supervisor.stop_requested.set()
        with pytest.raises(StopRequested):
            await work
        assert not is_alive(int(started.read_text()))

    run(tmp_path, scenario)


def test_children_exit_when_supervisor_is_killed(tmp_path: Path) -> None:
    code = (
        "import asyncio, pathlib, sys\n"
        "from brokers.embedded.supervisor.child import ProcessSpec\n"
        "from brokers.embedded.supervisor.supervisor import Supervisor\n"
        "async def main():\n"
        f"    supervisor = Supervisor(pathlib.Path({str(tmp_path)!r}), print)\n"
        f"    child = await supervisor.start(ProcessSpec('node1', (sys.executable, '-c', {SLEEP_SCRIPT!r})))\n"
        "    print(child.pid, flush=True)\n"
        "    await asyncio.Event().wait()\n"
        "asyncio.run(main())"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as supervisor:
        assert supervisor.stdout is not None
        pid = int(supervisor.stdout.readline())
        assert is_alive(pid)
        supervisor.kill()
        supervisor.wait()
    asyncio.run(wait_until(lambda: not is_alive(pid)))


def test_first_signal_stops_gracefully_and_second_forces(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        supervisor.handle_signals()
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.wait_for(supervisor.stop_requested.wait(), WAIT_TIMEOUT_S)
        assert not supervisor.force_requested.is_set()
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.wait_for(supervisor.force_requested.wait(), WAIT_TIMEOUT_S)

    output = run(tmp_path, scenario)
    assert output[0] == "SIGTERM: stopping (repeat to force)"


def test_secret_output_is_not_logged(tmp_path: Path) -> None:
    async def scenario(supervisor: Supervisor) -> None:
        supervisor.report_unlogged("password hunter2")
        supervisor.report("public")

    assert run(tmp_path, scenario) == ["password hunter2", "public"]
    text = (tmp_path / "supervisor.log").read_text()
    assert "public" in text
    assert "hunter2" not in text


def test_program_environment_omits_unset_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ_SECRET_KEY", "s3cret")
    environment = ProcessSpec("x", ("true",), {"MQ_SECRET_KEY": None, "MQ_NODES": "3"}).environment()
    assert "MQ_SECRET_KEY" not in environment
    assert environment["MQ_NODES"] == "3"
