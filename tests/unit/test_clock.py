"""The console's clock, its replacement in tests, and the intervals of polling."""

from __future__ import annotations

import ast
import threading
from collections.abc import Iterator

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.system import clock
from brokers.system.polling import MIN_INTERVAL_S, POLL_DURATION_FACTOR, Poller
from tests.virtual_clock import VirtualClock

HOUR_S = 3600.0
MAX_INTERVAL_S = 0.5
CLOCK_USERS = ("adapters", "archiver", "backup_storage", "features", "framework", "management")
STANDALONE_SCRIPT = PROJECT_ROOT / "brokers/features/demo/celery_app.py"
"""It runs in its own process, and imports nothing from the project."""
SYSTEM_CLOCK_FUNCTIONS = {"monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "sleep"}


def find_system_clock_uses(source: str) -> Iterator[int]:
    """Yield the numbers of the lines that use one of the ``SYSTEM_CLOCK_FUNCTIONS``, or hide it with an alias."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name(id="time"), attr=name) if name in SYSTEM_CLOCK_FUNCTIONS:
                yield node.lineno
            case ast.ImportFrom(module="time"):
                yield from (node.lineno for alias in node.names if alias.name in SYSTEM_CLOCK_FUNCTIONS)
            case ast.alias(name="time", asname=str()):
                yield node.lineno


def test_the_console_measures_periods_and_sleeps_only_through_its_clock() -> None:
    paths = [path for package in CLOCK_USERS for path in (PROJECT_ROOT / "brokers" / package).rglob("*.py")]
    paths.remove(STANDALONE_SCRIPT)
    uses = []
    for path in paths:
        source = path.read_text(encoding="utf-8")
        if "import time" in source or "from time " in source:
            uses += [f"{path}:{line}" for line in find_system_clock_uses(source)]
    assert not uses, "Use brokers.system.clock, which tests can replace."


@pytest.mark.parametrize(
    "source", ["time.sleep(1)", "now = time.monotonic", "from time import monotonic", "import time as t"]
)
def test_a_use_of_the_system_clock_is_found(source: str) -> None:
    assert list(find_system_clock_uses(source)) == [1]


def test_a_sleep_advances_monotonic_and_wall_clock_time(virtual_clock: VirtualClock) -> None:
    monotonic_before = clock.monotonic()
    time_before = clock.time()
    clock.sleep(HOUR_S)
    assert clock.monotonic() >= monotonic_before + HOUR_S
    assert clock.time() - time_before > HOUR_S / 2  # The system's wall clock may be adjusted meanwhile.


def test_a_sleep_in_another_thread_skips_no_time(virtual_clock: VirtualClock) -> None:
    thread = threading.Thread(target=clock.sleep, args=(0.001,))
    thread.start()
    thread.join()
    assert virtual_clock.skipped_s == 0


def measure_sleep(poller: Poller) -> float:
    started_at = clock.monotonic()
    poller.sleep()
    return round(clock.monotonic() - started_at, 6)


def test_polling_starts_short_and_backs_off_to_the_max_interval(virtual_clock: VirtualClock) -> None:
    virtual_clock.freeze()
    poller = Poller(MAX_INTERVAL_S)
    intervals = [measure_sleep(poller) for _ in range(30)]
    assert intervals == sorted(intervals)
    assert intervals[0] == MIN_INTERVAL_S
    assert intervals[-1] == MAX_INTERVAL_S


def test_a_slow_poll_is_not_repeated_early(virtual_clock: VirtualClock) -> None:
    poller = Poller(MAX_INTERVAL_S)
    virtual_clock.freeze()
    virtual_clock.advance(MAX_INTERVAL_S / 2)
    assert measure_sleep(poller) == MAX_INTERVAL_S


@pytest.mark.parametrize("is_resumed", [False, True])
def test_only_a_poller_that_limits_its_load_exceeds_the_max_interval(
    virtual_clock: VirtualClock, is_resumed: bool
) -> None:
    virtual_clock.freeze()
    for limits_load, expected_s in ((False, MAX_INTERVAL_S), (True, POLL_DURATION_FACTOR * HOUR_S)):
        poller = Poller(MAX_INTERVAL_S, is_resumed=is_resumed, limits_load=limits_load)
        virtual_clock.advance(HOUR_S)
        assert measure_sleep(poller) == expected_s


def test_a_resumed_wait_starts_with_the_max_interval(virtual_clock: VirtualClock) -> None:
    virtual_clock.freeze()
    assert measure_sleep(Poller(MAX_INTERVAL_S, is_resumed=True)) == MAX_INTERVAL_S
