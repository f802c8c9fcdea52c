"""Client sessions that apply each metadata command at most once.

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
MAX_SESSIONS = 1024
MAX_ENDED_SESSIONS = 1024


class Session:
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


class Sessions:
    """The cached command results of all node processes, least recently active first, and the IDs of ended ones."""

    def __init__(self) -> None:
        self._sessions: dict[int, Session] = {}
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
        session = self._sessions.get(boot)
        if session is None:
            return None
        result = session.results.get(serial)
        if result is None and serial < session.floor:
            raise StaleCommand(
                f"metadata command {serial} from the node process with boot ID {boot} is rejected as a "
                f"possible duplicate: results are cached only from command {session.floor} on"
            )
        return result

    def record(self, boot: int, serial: int, result: CachedResult, low: int = 0) -> None:
        if boot in self._ended:
            return
        session = self._sessions.pop(boot, None) or Session()
        self._sessions[boot] = session
        session.record(serial, result, low)
        while len(self._sessions) > MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]

    def end(self, boot: int) -> None:
        """Discard the cached results of a node process that has ended, and reject its late commands."""
        self._sessions.pop(boot, None)
        self._ended[boot] = None
        while len(self._ended) > MAX_ENDED_SESSIONS:
            del self._ended[next(iter(self._ended))]

    def to_json(self) -> dict[str, object]:
        return {
            "open": [
                [
                    boot,
                    session.floor,
                    [[serial, *result] for serial, result in session.results.items()],
                ]
                for boot, session in self._sessions.items()
            ],
            "ended": list(self._ended),
        }

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> Sessions:
        sessions = cls()
        for boot, floor, results in value["open"]:
            by_serial = {serial: (error, result) for serial, error, result in results}
            sessions._sessions[boot] = Session(floor, by_serial)
        sessions._ended = dict.fromkeys(value["ended"])
        return sessions


class StaleCommand(Exception):
    """A command that arrived too late to be applied safely."""
