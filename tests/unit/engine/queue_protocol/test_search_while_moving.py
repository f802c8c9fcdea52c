"""A search misses no message that is moved or released in the log while the search runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.control.history_filter import HistoryFilter
from brokers.embedded.engine.core.messages.search import MessageSearch
from brokers.embedded.engine.core.queue import retention
from brokers.embedded.engine.management import history
from brokers.embedded.engine.management.browse import BrowseSelection, scan
from brokers.embedded.engine.management.history import HistoryScan
from tests.unit.engine.queue_protocol.test_compactor import BODY_BYTES, Queue, Replica

SEARCH = MessageSearch.parse('"*7 x*"')


def with_search_hook(replica: Replica, hook: Callable[[], None]) -> Replica:
    """Make ``hook`` run during the replica's first log search."""
    steps = [hook]

    def search(low: int, high: int, terms: Sequence[bytes]) -> tuple[list[int], int]:
        high = min(high, low + 20)
        matches = [
            index for index in range(low, high + 1) if any(word in replica.log[index] for word in terms)
        ]
        if steps:
            steps.pop()()
        return matches, high + 1

    replica.search = search  # type: ignore[method-assign]
    return replica


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Queue:
    """Return a queue in which every tenth message is unsettled and the log is ready for compaction."""
    monkeypatch.setattr(retention, "SAMPLE_INTERVAL_BYTES", BODY_BYTES)
    queue = Queue()
    for nth in range(50):
        queue.publish(19 + nth % 3)
    queue.settle([position for position in queue.bodies if position % 10 != 7])
    return queue


def compact_log(queue: Queue) -> None:
    while queue.compactor.maybe_start(BODY_BYTES):
        queue.commit_moves(queue.propose_moves())
    queue.snapshot()


def test_scan_yields_to_the_event_loop_after_each_slow_message(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_scan() -> None:
        turns: list[None] = []
        count = 0
        async for _ in scan(queue.replicas[0], BrowseSelection()):
            assert len(turns) == count
            asyncio.get_running_loop().call_soon(turns.append, None)
            count += 1
        assert count > 1

    asyncio.run(run_scan())


def test_search_finds_unsettled_messages_during_compaction(queue: Queue) -> None:
    async def run_search() -> list[int]:
        replica = with_search_hook(queue.replicas[0], lambda: compact_log(queue))
        return [
            message.position
            async for message in scan(replica, BrowseSelection(search=SEARCH))
            if b"7 x" in message.body
        ]

    assert asyncio.run(run_search()) == list(queue.bodies)
    assert queue.replicas[0].state.kept > 500, "the log must have been compacted"


def test_history_search_finds_retained_messages_during_compaction(queue: Queue) -> None:
    async def run_search() -> list[int]:
        replica = with_search_hook(queue.replicas[1], lambda: compact_log(queue))
        walk = HistoryScan(replica, 0, replica.state.next_position, HistoryFilter(search=SEARCH))
        return [message.position async for entry in walk.entries() for message in entry]

    assert asyncio.run(run_search()) == list(queue.bodies)


@pytest.mark.parametrize(
    ("is_small", "is_compressed", "term_count"),
    [(True, False, 1), (False, False, 1), (True, True, 1), (True, False, 20)],
)
def test_only_small_plain_entries_are_searched_on_the_event_loop(
    queue: Queue, monkeypatch: pytest.MonkeyPatch, is_small: bool, is_compressed: bool, term_count: int
) -> None:
    to_thread = Mock(wraps=asyncio.to_thread)
    monkeypatch.setattr(asyncio, "to_thread", to_thread)
    monkeypatch.setattr(history, "MAX_INLINE_SEARCH_BYTES", 3 * (2 * BODY_BYTES + 1000) if is_small else 1)
    monkeypatch.setattr(history, "needs_decoding", lambda _header, _body: is_compressed)

    async def run_search() -> list[int]:
        walk = HistoryScan(
            with_search_hook(queue.replicas[0], lambda: None),
            7,
            8,
            HistoryFilter(search=MessageSearch(SEARCH.terms * term_count)),
        )
        return [message.position async for entry in walk.entries() for message in entry]

    assert asyncio.run(run_search()) == [7]
    prefilter_calls = 1
    assert to_thread.call_count == prefilter_calls + (is_compressed or not is_small or term_count > 1)
