"""The failures for which the console's single process restarts."""

from __future__ import annotations

import threading
import time
from unittest.mock import Mock

import pytest
from celery import signals
from celery.utils.dispatch import Signal
from mqconsole.threaded_console import Services

from tests.timeouts import until


@pytest.fixture(autouse=True)
def _isolate_signals(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("task_prerun", "task_postrun"):
        monkeypatch.setattr(signals, name, Signal())


def test_a_service_that_ends_is_a_failure_unless_it_was_stopped() -> None:
    def wait(stop: threading.Event) -> None:
        stop.wait()

    services = Services({"watcher": wait, "collector": lambda stop: None})
    services.start()
    try:
        until(lambda: services.find_failure(0) == "the collector has stopped", "the failure is detected")
    finally:
        services.stop()
    assert services.find_failure(0) is None


@pytest.mark.parametrize(("own_limit_s", "limit_s"), [(60, 60), (None, 300)])
def test_a_task_is_a_failure_while_it_exceeds_its_limit(own_limit_s: int | None, limit_s: int) -> None:
    services = Services({})
    started = time.monotonic()
    services.start()
    signals.task_prerun.send(None, task=Mock(time_limit=own_limit_s))
    too_late = time.monotonic() + limit_s + 1
    assert services.find_failure(started + limit_s) is None
    assert "exceeded its time limit" in str(services.find_failure(too_late))
    signals.task_postrun.send(None)
    assert services.find_failure(too_late) is None
