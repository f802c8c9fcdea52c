"""A log search never skips an entry that contains a search term, whatever the segment layout."""

from __future__ import annotations

import random

import pytest

from brokers.embedded.engine.core.raft.records import Snapshot
from brokers.embedded.engine.storage import search
from tests.unit.engine.storage.temporary_log import entry

WORDS = (b"needle", b"pin")


def payload(rng: random.Random) -> bytes:
    """Return a random payload that often contains a term, possibly at an edge, or half of one."""
    parts = [bytes(rng.choices(b"nedlpix", k=rng.choice((0, 3, 40, 900)))) for _ in range(2)]
    return rng.choice((b"", b"", b"NEEdle", b"Pin", b"nee", b"dle")).join(parts) or b"x"


@pytest.mark.parametrize("seed", range(4))
def test_search_skips_no_matching_entry(reopen, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(search, "CHUNK_BYTES", rng.choice((7, 64, 4096)))
    monkeypatch.setattr(search, "MAX_SEARCH_BYTES", rng.choice((500, 5000)))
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
            entry(group, last + nth, 1)._replace(payload=payload(rng))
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
        cursor, last, all_matches = low[group], max(entries), set()
        while cursor <= last:
            matches, next_cursor = log.log.search(group, cursor, last, WORDS)
            assert cursor < next_cursor <= last + 1
            assert all(cursor <= index < next_cursor for index in matches)
            all_matches.update(matches)
            cursor = next_cursor
        assert all_matches >= {
            index for index, data in entries.items() if any(word in data.lower() for word in WORDS)
        }
