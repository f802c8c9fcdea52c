"""Search entry payloads for byte strings by scanning segment data in bulk."""

from __future__ import annotations

import os
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from operator import add

from brokers.embedded.engine.core.messages.searchable_body import MAX_DECLARATION_BYTES, find_encoding_markers
from brokers.embedded.engine.storage import format as fmt
from brokers.embedded.engine.storage.catalog import Catalog

MAX_SEARCH_BYTES = 8 << 20
"""Approximate number of segment bytes that one call searches."""
CHUNK_BYTES = 128 << 10
"""Bytes searched per step. The event loop waits for the GIL during each step."""
MAX_UNSEARCHABLE_ENTRIES = 1000
"""Maximum number of entries that one call returns as possible matches because it cannot search them."""
SPARSE_RATIO = 4
"""Read entries individually if their byte range is this many times their size, due to other groups' records."""


def search_entries(
    catalog: Catalog, group: int, low: int, high: int, terms: Sequence[bytes]
) -> tuple[list[int], int]:
    """Return the indexes of entries that may contain ``terms``, and the next index to search (``Log.search``)."""
    with catalog.lock:
        state = catalog.groups.get(group)
        span = None if state is None else state.span_of(low)
        if state is None or span is None:  # not on disk yet
            end = low + 1
            while (
                end <= high
                and end - low < MAX_UNSEARCHABLE_ENTRIES
                and (state is None or state.span_of(end) is None)
            ):
                end += 1
            return list(range(low, end)), end
        handle = catalog.open_segments.get(catalog.segments[span.segment])
        last = min(high, span.last)
        offsets, lengths = handle.index.locate_range(group, low, last)
    if len(offsets) <= last - low:  # the index was rebuilt after corruption and lacks some entries
        end = min(last + 1, low + MAX_UNSEARCHABLE_ENTRIES)
        return list(range(low, end)), end
    count = max(1, bisect_left(offsets, offsets[0] + MAX_SEARCH_BYTES))
    starts = array("Q", (offset + fmt.HEADER_BYTES for offset in offsets[:count]))
    ends = array("Q", map(add, starts, lengths))
    read = partial(os.pread, handle.fd)
    if ends[-1] - starts[0] > SPARSE_RATIO * sum(lengths[:count]) + CHUNK_BYTES:
        matches = [
            position
            for position in range(count)
            if find_matching_ranges(
                terms, read, starts[position : position + 1], ends[position : position + 1]
            )
        ]
    else:
        matches = find_matching_ranges(terms, read, starts, ends)
    return [low + position for position in matches], low + count


def find_matching_ranges(
    terms: Sequence[bytes], read: Callable[[int, int], bytes], starts: Sequence[int], ends: Sequence[int]
) -> list[int]:
    """Return the positions of the byte ranges that contain any of the lowercase ``terms``.

    ``starts`` and ``ends`` give the ranges in ascending order, and ``read(length, offset)`` returns their
    data. A range whose message body must be decoded before it can be searched is always included.
    """
    matches: set[int] = set()
    overlap = max(MAX_DECLARATION_BYTES, *map(len, terms)) - 1
    for start in range(starts[0], ends[-1], CHUNK_BYTES):
        raw = read(min(CHUNK_BYTES + overlap, ends[-1] - start), start)
        data = raw.lower()
        for term in (*terms, *find_encoding_markers(raw)):
            match_offset = data.find(term)
            while match_offset >= 0:
                position = bisect_right(starts, start + match_offset) - 1
                if start + match_offset + len(term) <= ends[position]:
                    matches.add(position)
                # One match per range is enough, and the bytes between ranges belong to other records.
                next_start = starts[position + 1] if position + 1 < len(starts) else ends[-1]
                match_offset = data.find(term, next_start - start)
    return sorted(matches)
