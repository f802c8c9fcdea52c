"""Control API rows for the logs and exits of nodes. See ``rows``."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from brokers.embedded.engine.control.open_literal import OpenLiteral
from brokers.text.client_data import redact_client_data

LEVELS: Final = ("debug", "info", "warning", "error", "critical")
MAX_ENTRIES: Final = 200
MAX_SEARCH_CHARS: Final = 200
CURSOR: Final = re.compile(r"[0-9]{1,20}-[0-9]{1,18}")

ExitReason = OpenLiteral[
    "stopped", "out-of-memory", "signal", "fatal-error", "exit-code", "machine-lost", "supervisor-lost"
]


@dataclass(frozen=True, slots=True)
class LogEntry:
    """One log record. ``text`` includes its traceback."""

    id: str
    """The file's inode and the record's offset. Rotation renames files, and changes neither."""
    at: float | None
    level: str
    logger: str
    text: str

    def __post_init__(self) -> None:
        # Release 1.0.0 may have written the record. This precedes a search, which would reveal the data too.
        object.__setattr__(self, "text", redact_client_data(self.text))


@dataclass(frozen=True, slots=True)
class LogQuery:
    """Selects the newest ``count`` entries before the one with the ID ``before``. Raises ``ValueError``."""

    level: str = LEVELS[0]
    """The lowest level to include."""
    search: str = ""
    before: str = ""
    count: int = MAX_ENTRIES

    def __post_init__(self) -> None:
        if self.level not in LEVELS:
            raise ValueError(f"the level must be one of {', '.join(LEVELS)}, not {self.level!r:.40}")
        if len(self.search) > MAX_SEARCH_CHARS:
            raise ValueError(
                f"the search may have at most {MAX_SEARCH_CHARS} characters, not {len(self.search)}"
            )
        if self.before and not CURSOR.fullmatch(self.before):
            raise ValueError(f"'before' must be the ID of a log entry, not {self.before!r:.60}")
        if not 1 <= self.count <= MAX_ENTRIES:
            raise ValueError(f"the count must be from 1 to {MAX_ENTRIES}, not {self.count}")

    def matches(self, entry: LogEntry) -> bool:
        """Return whether ``entry`` has the level and contains the search text, ignoring case."""
        return (
            LEVELS.index(entry.level) >= LEVELS.index(self.level)
            and self.search.casefold() in f"{entry.logger}: {entry.text}".casefold()
        )


@dataclass(frozen=True, slots=True)
class NodeExit:
    """The end of one of a node's processes. Times are Unix seconds."""

    reason: ExitReason
    started_at: float
    at: float | None = None
    """None if the supervisor did not see the exit."""
    code: int | None = None
    """The exit code, or the negated signal number."""
    detail: str = ""
    """The name of the signal, or the error that the node logged."""


@dataclass(frozen=True, slots=True)
class NodeLog:
    """A page of a node's log, newest entry first."""

    entries: tuple[LogEntry, ...] = ()
    older: str = ""
    """The ``LogQuery.before`` value that requests the next page, or empty at the beginning of the log."""
    last_exit: NodeExit | None = None
    started_at: float | None = None
    """When the supervisor started the current process, or None if it has recorded that process's exit."""
    is_copy: bool = False
    """True if the node's machine is unreachable, and the entries are those that it sent after ``last_exit``."""
