"""Sets of nearby positions as byte strings, so that the event loop combines them without visiting each one."""

from __future__ import annotations

from collections.abc import Container, Iterable

from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.management.reading.jobs import SELECTED


def to_mask(runs: Iterable[Run], first: int, end: int) -> bytes:
    """Return the mask of the positions [first, end) that selects ``runs``, which must be in that range."""
    mask = bytearray(end - first)
    selected = bytes([SELECTED])
    for low, high in runs:
        mask[low - first : high - first] = selected * (high - low)
    return bytes(mask)


def select(labels: bytes | bytearray, wanted: Container[int]) -> bytes:
    """Return the mask of the positions whose label is ``wanted``."""
    return bytes(labels.translate(bytes(SELECTED if label in wanted else 0 for label in range(256))))


def intersect(left: bytes | bytearray, right: bytes | bytearray) -> bytes:
    return (int.from_bytes(left) & int.from_bytes(right)).to_bytes(len(left))


def unite(left: bytes | bytearray, right: bytes | bytearray) -> bytes:
    return (int.from_bytes(left) | int.from_bytes(right)).to_bytes(len(left))


def subtract(left: bytes | bytearray, right: bytes | bytearray) -> bytes:
    return (int.from_bytes(left) & ~int.from_bytes(right)).to_bytes(len(left))
