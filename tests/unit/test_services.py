"""The failures for which the services process exits, and the supervisor's detection of a hung process."""

from __future__ import annotations

import asyncio
import threading
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from brokers.embedded.supervisor import hang_detector
from brokers.embedded.supervisor.child import ProcessSpec, python_command
from brokers.embedded.supervisor.supervisor import Supervisor
from brokers.system import watchdog
from brokers.system.watchdog import Deadline, find_expired, without_deadline
from mqconsole import services
from mqconsole.celery import app
from mqconsole.paths import SOURCE_ROOT
from mqconsole.services import ServiceThreads
from tests.timeouts import WAIT_TIMEOUT_S, until

HANGING_SCRIPT = """
import os, signal, time
from brokers.system.watchdog import notify
for _ in range(20):
    notify("WATCHDOG=1")
    time.sleep(0.02)
os.kill(os.getpid(), signal.SIGSTOP)
"""


def find_expired_activity(after_s: float) -> str | None:
    deadline = find_expired(time.monotonic() + after_s)
    return None if deadline is None else deadline.activity


def test_a_service_that_ends_is_a_failure_unless_it_was_stopped() -> None:
    def wait(stop: threading.Event) -> None:
        stop.wait()

    threads = ServiceThreads({"checks": wait, "collector": lambda stop: None})
    threads.start()
    try:
        until(
            lambda: threads.find_failure(0) == "the thread 'collector' has ended", "the failure is detected"
        )
    finally:
        threads.stop()
    assert threads.find_failure(0) is None


def test_only_the_innermost_deadline_applies() -> None:
    # The limits are below the default, which the threads of other tests may have.
    with Deadline("the loop", 10):
        assert find_expired_activity(0) is None
        assert find_expired_activity(11) == "the loop"
        with without_deadline():
            assert find_expired_activity(11) is None
        assert find_expired_activity(11) == "the loop"
    assert find_expired_activity(11) is None


def test_a_task_is_a_failure_while_it_exceeds_its_limit() -> None:
    @app.task(name="tests.slow", time_limit=10, shared=False)
    def find_failure_after(seconds: float) -> str | None:
        return ServiceThreads({}).find_failure(time.monotonic() + seconds)

    try:
        assert find_failure_after.apply((0,)).result is None
        assert find_failure_after.apply((11,)).result == "the task tests.slow exceeded its time limit of 10 s"
    finally:
        app.tasks.unregister("tests.slow")


@pytest.mark.parametrize(("intervals_s", "is_aborted"), [([2, 3600, 2], False), ([2] * 6, True)])
def test_a_pause_of_the_whole_process_is_not_a_stuck_thread(
    intervals_s: list[float], is_aborted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(monotonic=Mock(return_value=0.0))
    remaining_s = intervals_s.copy()

    def wait_for_stop(timeout_s: float) -> bool:
        if not remaining_s:
            return True
        clock.monotonic.return_value += remaining_s.pop(0)
        return False

    monkeypatch.setattr(services, "time", clock)
    monkeypatch.setattr(watchdog, "time", clock)
    monkeypatch.setattr(watchdog, "_deadlines", {})
    monkeypatch.setattr(services, "_abort", abort := Mock())
    threads = ServiceThreads({})
    monkeypatch.setattr(threads._stop, "wait", wait_for_stop)
    with Deadline("the loop", 10):
        threads.run_watchdog()
    assert abort.called == is_aborted


def test_the_supervisor_replaces_a_process_whose_heartbeats_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hang_detector, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(hang_detector, "HANG_TIMEOUT_S", 0.2)

    async def collect_reports() -> list[str]:
        reports: asyncio.Queue[str] = asyncio.Queue()
        supervisor = Supervisor(tmp_path, reports.put_nowait)
        detector = hang_detector.HangDetector()
        child = await supervisor.start(
            ProcessSpec("services", python_command("-c", HANGING_SCRIPT), detector.variables)
        )
        watching = asyncio.create_task(detector.watch(child, supervisor.report))
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                return [await reports.get() for _ in range(4)]
        finally:
            watching.cancel()
            child.kill()
            await supervisor.stop()
            supervisor.close()
            detector.close()

    hung, killed, restarted, hung_again = asyncio.run(collect_reports())
    assert "services has sent no heartbeat" in hung
    assert "killed by SIGKILL" in killed
    assert "services restarted" in restarted
    assert hung_again == hung
    assert "has sent no heartbeat" in (tmp_path / "services.log").read_text()


def test_systemd_and_the_supervisor_have_the_same_timeouts() -> None:
    unit = (SOURCE_ROOT / "deploy/systemd/mqconsole-services.service").read_text().splitlines()
    assert f"WatchdogSec={hang_detector.HANG_TIMEOUT_S:g}" in unit
    assert f"TimeoutStartSec={hang_detector.STARTUP_TIMEOUT_S:g}" in unit
