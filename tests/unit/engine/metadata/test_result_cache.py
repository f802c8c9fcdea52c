"""Client cache ensure that each metadata command is applied at most once."""

from __future__ import annotations

import msgspec
import pytest

from brokers.embedded.engine.core.metadata import codec
from brokers.embedded.engine.core.metadata import result_cache as module
from brokers.embedded.engine.core.metadata.result_cache import CachedResult, ResultCache, StaleCommand


def answer(value: object) -> CachedResult:
    return (None, value)


def test_result_is_cached_per_boot_and_serial() -> None:
    cache = ResultCache()
    assert cache.find(1, 1) is None
    cache.record(1, 1, answer("one"))
    cache.record(2, 1, answer("two"))
    assert cache.find(1, 1) == answer("one")
    assert cache.find(2, 1) == answer("two")
    assert cache.find(1, 2) is None


def test_serials_may_arrive_out_of_order() -> None:
    """After a leader change, the second of two commands can be committed without the first."""
    cache = ResultCache()
    cache.record(1, 6, answer("six"))
    assert cache.find(1, 5) is None
    cache.record(1, 5, answer("five"))
    assert cache.find(1, 6) == answer("six")


def test_results_below_low_watermark_are_evicted_and_commands_are_stale() -> None:
    cache = ResultCache()
    for serial in range(1, 6):
        cache.record(1, serial, answer(serial), low=serial - 1)
    assert cache.find(1, 5) == answer(5)
    assert cache.find(1, 4) == answer(4)
    with pytest.raises(StaleCommand, match=r"command 3 .* boot ID 1 is rejected"):
        cache.find(1, 3)


def test_cached_results_are_bounded_without_low_watermark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_RESULTS", 3)
    cache = ResultCache()
    for serial in range(10):
        cache.record(1, serial, answer(serial))
    assert cache.find(1, 7) == answer(7)
    with pytest.raises(StaleCommand):
        cache.find(1, 6)


def test_least_recently_used_process_is_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_PROCESSES", 2)
    cache = ResultCache()
    for boot in (1, 2, 1, 3):
        cache.record(boot, boot + count_processes(cache), answer(boot))
    assert list(cache.by_boot) == [1, 3]


def count_processes(cache: ResultCache) -> int:
    return len(cache.by_boot)


def test_commands_from_ended_process_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_ENDED_PROCESSES", 2)
    cache = ResultCache()
    cache.record(1, 1, answer("one"))
    cache.end(1)
    with pytest.raises(StaleCommand, match="process that sent it .* has ended"):
        cache.find(1, 2)
    cache.record(1, 2, answer("late"))
    assert count_processes(cache) == 0
    cache.end(2)
    cache.end(3)
    assert cache.find(1, 2) is None, "the oldest ended process is evicted at the limit"


def test_json_round_trip() -> None:
    cache = ResultCache()
    cache.record(5, 2, ((404, "NOT_FOUND - no", "channel"), None), low=1)
    cache.record(4, 1, answer({"created": True}))
    cache.end(9)
    restored = msgspec.convert(codec.parse(codec.encode(cache)), ResultCache, str_keys=True)
    assert restored == cache
    assert restored.find(5, 2) == ((404, "NOT_FOUND - no", "channel"), None)
    with pytest.raises(StaleCommand):
        restored.find(9, 1)
