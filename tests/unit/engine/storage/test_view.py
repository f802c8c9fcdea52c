"""A view returns the entries of the log, whatever the segment layout and whatever happens to it later."""

from __future__ import annotations

import random

import pytest

from brokers.embedded.engine.core.raft.records import Snapshot
from brokers.embedded.engine.storage.view import LogView
from tests.unit.engine.storage.temporary_log import entry


def read_all(view: LogView, indexes: list[int]) -> list[bytes | memoryview]:
    payloads: list[bytes | memoryview] = []
    while len(payloads) < len(indexes) and (chunk := view.read(indexes[len(payloads) :], 5000)):
        payloads += chunk
    return payloads


@pytest.mark.parametrize("seed", range(4))
def test_a_view_outlasts_its_entries(reopen, seed):
    rng = random.Random(seed)
    log = reopen()
    stored: dict[int, dict[int, bytes]] = {1: {}, 2: {}}
    low = {1: 1, 2: 1}
    for _ in range(60):
        group = rng.choice((1, 1, 2))
        entries = stored[group]
        last = max(entries, default=0)
        if rng.random() < 0.1 and last > low[group]:
            # a follower overwrites entries that conflict with the leader's
            last = rng.randrange(low[group], last)
        new = [
            entry(group, last + nth, 1)._replace(payload=b"x" + rng.randbytes(rng.choice((1, 40, 900))))
            for nth in range(1, rng.randrange(2, 9))
        ]
        for index in [index for index in entries if index > last]:
            del entries[index]
        entries.update((item.index, item.payload) for item in new)
        log.write(*new)
        if rng.random() < 0.1 and len(entries) > 9:
            low[group] = sorted(entries)[len(entries) // 2]
            log.write(Snapshot(group, low[group], 1, b"m", b"s", low[group]))
            log.log.release(group, low[group])
            for index in [index for index in entries if index < low[group]]:
                del entries[index]
        if rng.random() < 0.1:
            for number in log.log.compactor.find_sparse_segments(0.9):
                log.log.compactor.compact(number)
        if rng.random() < 0.05:
            log = reopen()
    for group, entries in stored.items():
        view = LogView(group)
        last = max(entries)
        remaining = indexes = range(low[group], last + 1)[:: -1 if seed % 2 else 1]
        while remaining:
            remaining = remaining[log.log.add_to_view(view, remaining) :]
        log.write(Snapshot(group, last, 1, b"m", b"s", last + 1))
        log.log.release(group, last + 1)
        log.write_each([entry(group, index, size=900) for index in range(last + 1, last + 50)])
        assert read_all(view, [*indexes, last + 1, last]) == [entries[index] for index in indexes]


def test_reading_stops_at_a_damaged_entry(reopen):
    log = reopen()
    view = LogView(1)
    log.write(*(entry(1, index)._replace(payload=b"entry %d" % index) for index in (1, 2, 3)))
    assert log.log.add_to_view(view, range(1, 4)) == 3
    path = view.handles[0].path
    path.write_bytes(path.read_bytes().replace(b"entry 2", b"entry 7"))
    assert read_all(view, [1, 2, 3]) == [b"entry 1"]
