"""The cache of results that applies each metadata command at most once.

After a leader change, a node cannot know whether its command was committed, so it sends the command again.
Each command has the ID ``[boot, serial]`` and is applied once; a duplicate gets the cached result. The sender
includes ``low``, the lowest serial that it still awaits, so that older results can be discarded (RIFL, SOSP
2015, section 3).

All limits are counts, never times, so that all replicas evict the same entries.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

CachedResult = tuple[list[object] | None, object]
"""The stored result of a metadata command: (error as JSON or None, value as JSON)."""

MAX_RESULTS = 1024
MAX_PROCESSES = 1024
MAX_ENDED_PROCESSES = 1024


class ProcessResults:
    """The cached command results of one node process.

    Results for sequence numbers below ``floor`` have been discarded.
    """

    __slots__ = ("floor", "results")

    def __init__(self, floor: int = 0, results: Mapping[int, CachedResult] | None = None) -> None:
        self.floor = floor
        self.results: dict[int, CachedResult] = dict(results or {})

    def record(self, serial: int, result: CachedResult, low: int) -> None:
        self.results[serial] = result
        self.raise_floor(low)
        while len(self.results) > MAX_RESULTS:
            oldest = next(iter(self.results))
            del self.results[oldest]
            self.floor = max(self.floor, oldest + 1)

    def raise_floor(self, floor: int) -> None:
        if floor > self.floor:
            self.floor = floor
            for serial in [serial for serial in self.results if serial < floor]:
                del self.results[serial]


class ResultCache:
    """The cached command results of all node processes, least recently active first, and the IDs of ended ones."""

    def __init__(self) -> None:
        self._by_boot: dict[int, ProcessResults] = {}
        self._ended: dict[int, None] = {}

    def find(self, boot: int, serial: int) -> CachedResult | None:
        """Return the cached result of a duplicate command, or None for a new command.

        Raises:
            StaleCommand: If the result was already discarded, or the sending process has ended. The command
                must not be applied.
        """
        if boot in self._ended:
            raise StaleCommand(
                f"metadata command {serial} was not applied: the node process that sent it (boot ID "
                f"{boot}) has ended"
            )
        process = self._by_boot.get(boot)
        if process is None:
            return None
        result = process.results.get(serial)
        if result is None and serial < process.floor:
            raise StaleCommand(
                f"metadata command {serial} from the node process with boot ID {boot} is rejected as a "
                f"possible duplicate: results are cached only from command {process.floor} on"
            )
        return result

    def record(self, boot: int, serial: int, result: CachedResult, low: int = 0) -> None:
        if boot in self._ended:
            return
        process = self._by_boot.pop(boot, None) or ProcessResults()
        self._by_boot[boot] = process
        process.record(serial, result, low)
        while len(self._by_boot) > MAX_PROCESSES:
            del self._by_boot[next(iter(self._by_boot))]

    def end(self, boot: int) -> None:
        """Discard the cached results of a node process that has ended, and reject its late commands."""
        self._by_boot.pop(boot, None)
        self._ended[boot] = None
        while len(self._ended) > MAX_ENDED_PROCESSES:
            del self._ended[next(iter(self._ended))]

    def to_json(self) -> dict[str, object]:
        return {
            "open": [
                [
                    boot,
                    process.floor,
                    [[serial, *result] for serial, result in process.results.items()],
                ]
                for boot, process in self._by_boot.items()
            ],
            "ended": list(self._ended),
        }

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> ResultCache:
        cache = cls()
        for boot, floor, results in value["open"]:
            by_serial = {serial: (error, result) for serial, error, result in results}
            cache._by_boot[boot] = ProcessResults(floor, by_serial)
        cache._ended = dict.fromkeys(value["ended"])
        return cache


class StaleCommand(Exception):
    """A command that arrived too late to be applied safely."""
