"""The cache of results that applies each metadata command at most once.

After a leader change, a node cannot know whether its command was committed, so it sends the command again.
Each command has the ID (boot, serial) and is applied once; a duplicate gets the cached result. The sender
includes ``low``, the lowest serial that it still awaits, so that older results can be discarded (RIFL, SOSP
2015, section 3).

All limits are counts, never times, so that all replicas evict the same entries.
"""

from __future__ import annotations

from msgspec import Struct

from brokers.embedded.engine.core.amqp.errors import Scope

CachedResult = tuple[tuple[int, str, Scope] | None, object]
"""The stored result of a metadata command: (the error's code, text and scope, or None, value as JSON)."""

MAX_RESULTS = 1024
MAX_PROCESSES = 1024
MAX_ENDED_PROCESSES = 1024


class ProcessResults(Struct):
    """The cached command results of one node process.

    Results for sequence numbers below ``floor`` have been discarded.
    """

    floor: int = 0
    results: dict[int, CachedResult] = {}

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


class ResultCache(Struct):
    """The cached command results of all node processes, least recently active first, and the IDs of ended ones."""

    by_boot: dict[int, ProcessResults] = {}
    ended: dict[int, None] = {}

    def find(self, boot: int, serial: int) -> CachedResult | None:
        """Return the cached result of a duplicate command, or None for a new command.

        Raises:
            StaleCommand: If the result was already discarded, or the sending process has ended. The command
                must not be applied.
        """
        if boot in self.ended:
            raise StaleCommand(
                f"metadata command {serial} was not applied: the node process that sent it (boot ID "
                f"{boot}) has ended"
            )
        process = self.by_boot.get(boot)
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
        if boot in self.ended:
            return
        process = self.by_boot.pop(boot, None) or ProcessResults()
        self.by_boot[boot] = process
        process.record(serial, result, low)
        while len(self.by_boot) > MAX_PROCESSES:
            del self.by_boot[next(iter(self.by_boot))]

    def end(self, boot: int) -> None:
        """Discard the cached results of a node process that has ended, and reject its late commands."""
        self.by_boot.pop(boot, None)
        self.ended[boot] = None
        while len(self.ended) > MAX_ENDED_PROCESSES:
            del self.ended[next(iter(self.ended))]


class StaleCommand(Exception):
    """A command that arrived too late to be applied safely."""
