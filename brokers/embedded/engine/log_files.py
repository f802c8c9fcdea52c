"""Reads a node's log files and the record of its last exit, which the supervisor writes.

All functions block, so a node calls them in a thread.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Final, Self

import msgspec

from brokers.embedded.engine.control.log_rows import LEVELS, LogEntry, LogQuery, NodeExit, NodeLog
from brokers.embedded.engine.safe_log import escape, shorten
from brokers.text.json_input import load_json

MAX_ROTATED_FILES: Final = 2
"""Rotated files kept in addition to the current one. ``name.log.1`` is the newest."""
SUPERVISOR_PREFIX: Final = "--- "
"""Marks the lines that the supervisor adds to a process's log."""
SUPERVISOR_LOGGER: Final = "supervisor"
MAX_SCANNED_BYTES: Final = 1 << 20
"""The amount of the log that one query reads. The result says where to continue."""
MAX_RESULT_CHARS: Final = 256_000
MAX_ENTRY_CHARS: Final = 16_000

_SUPERVISOR_STAMP: Final = re.compile(r"(\d{4}-\d\d-\d\dT[\d:.]{12}Z) \S+ \| ")
# The console's processes do not write their name before the level.
_RECORD: Final = re.compile(
    r"(\d{4}-\d\d-\d\d [\d:,]{12}) (?:\S+ )?(DEBUG|INFO|WARNING|ERROR|CRITICAL) (\S+): "
)
_ROUTINE_EVENTS: Final = ("started as pid", "exited with 0")

_log = logging.getLogger(__name__)


def log_dir(home: Path) -> Path:
    """Return the log directory for all processes of ``home``."""
    return home / "logs"


@dataclass(frozen=True, slots=True)
class RunRecord:
    """The supervisor's record of a node's current process and of the end of the previous one."""

    started_at: float | None = None
    boot_id: str = ""
    last_exit: NodeExit | None = None

    @staticmethod
    def path(home: Path, node: str) -> Path:
        return log_dir(home) / f"{node}.run.json"

    @classmethod
    def load(cls, home: Path, node: str) -> Self:
        """Read the record. A missing or damaged one is empty: it must not keep a node from starting."""
        try:
            return msgspec.convert(load_json(cls.path(home, node).read_bytes()), cls)
        except FileNotFoundError:
            return cls()
        except (OSError, ValueError) as error:
            _log.warning("ignoring %s: %r", cls.path(home, node), error)
            return cls()


def read_node_log(home: Path, node: str, query: LogQuery) -> NodeLog:
    """Return the matching entries of the local ``node``, and its last exit. Raises ``OSError``."""
    entries: list[LogEntry] = []
    older = ""
    chars = 0
    with closing(_entries(log_dir(home) / f"{node}.log", query.before)) as scan:
        for entry, is_last in scan:
            if query.matches(entry):
                entries.append(replace(entry, text=_printable(entry.text), logger=_printable(entry.logger)))
                chars += len(entries[-1].text)
            if is_last or len(entries) == query.count or chars >= MAX_RESULT_CHARS:
                older = entry.id if is_last or next(scan, None) else ""
                break
    record = RunRecord.load(home, node)
    return NodeLog(tuple(entries), older, record.last_exit, record.started_at)


def _entries(path: Path, before: str) -> Generator[tuple[LogEntry, bool]]:
    """Yield (entry, is_last) from a log file, newest first. ``is_last`` means that the read limit is reached."""
    traceback: list[LogEntry] = []
    for position, line, is_last in _lines(path, before):
        entry = _parse_line(position, line.decode(errors="replace"))
        if entry.text.startswith("  ") and not entry.logger and not is_last:
            traceback.append(entry)
            continue
        if traceback:
            entry = replace(entry, text="\n".join(part.text for part in (entry, *reversed(traceback))))
            traceback = []
        yield entry, is_last
    if traceback:  # The traceback's first line was in a file that rotation has deleted.
        yield replace(traceback[-1], text="\n".join(part.text for part in reversed(traceback))), False


def _lines(path: Path, before: str) -> Iterator[tuple[str, bytes, bool]]:
    """Yield the ID and the bytes of each line, newest first, and whether it is the last within the read limit."""
    remaining = MAX_SCANNED_BYTES
    with ExitStack() as stack:
        for descriptor, inode, end in _open_files(stack, path, before):
            start = max(0, end - remaining)
            remaining -= end - start
            data = os.pread(descriptor, end - start, start)
            # The window may start inside a line, which is then left to the next page unless it is the only one.
            first = data.find(b"\n", 0, -1) + 1 if start else 0
            line_end = data.rfind(b"\n")  # A line without a newline is still being written.
            if start and line_end < 0:
                line_end = len(data)
            while line_end >= first:
                line_start = data.rfind(b"\n", 0, line_end) + 1
                yield (
                    f"{inode}-{start + line_start}",
                    data[line_start:line_end],
                    start > 0 and line_start == first,
                )
                line_end = line_start - 1
            if start:
                return
            # A small remainder would split the next file's last line.
            remaining = max(remaining, MAX_SCANNED_BYTES // 4)


def _open_files(stack: ExitStack, path: Path, before: str) -> list[tuple[int, int, int]]:
    """Open the files that precede ``before``, newest first. Return each one's descriptor, inode and end offset."""
    files: dict[int, tuple[int, int, int]] = {}
    for suffix in ("", *(f".{number}" for number in range(1, MAX_ROTATED_FILES + 1))):
        try:
            descriptor = os.open(f"{path}{suffix}", os.O_RDONLY)
        except FileNotFoundError:
            continue
        stack.callback(os.close, descriptor)
        status = os.fstat(descriptor)
        # A rotation during this loop presents the same file under two names.
        files.setdefault(status.st_ino, (descriptor, status.st_ino, status.st_size))
    if not before:
        return list(files.values())
    inode, offset = map(int, before.split("-"))
    if inode not in files:
        return []
    (descriptor, _, size), *older = list(files.values())[list(files).index(inode) :]
    return [(descriptor, inode, min(offset, size)), *older]


def _parse_line(position: str, line: str) -> LogEntry:
    """Parse a line of either format. One file has both if ``MQ_LOG_FORMAT`` was changed."""
    at = None
    if (fields := _json_fields(line)) is not None:
        at = _parse_time(fields.get("time", ""))
        line = fields.get("message", "")
        if (level := fields.get("level", "").lower()) in LEVELS:
            text = "\n".join(filter(None, (escape(line), fields.get("exception"), fields.get("stack"))))
            return LogEntry(position, at, level, fields.get("logger", ""), text)
    elif stamp := _SUPERVISOR_STAMP.match(line):
        at = _parse_time(stamp[1])
        line = line[stamp.end() :]
    if record := _RECORD.match(line):
        return LogEntry(
            position, at or _parse_time(record[1]), record[2].lower(), record[3], line[record.end() :]
        )
    if line.startswith(SUPERVISOR_PREFIX):
        text = line.removeprefix(SUPERVISOR_PREFIX)
        level = "info" if text.startswith(_ROUTINE_EVENTS) else "error"
        return LogEntry(position, at, level, SUPERVISOR_LOGGER, text)
    # A node writes other output only if it cannot start, or if the interpreter reports a crash.
    return LogEntry(position, at, "error", "", line)


def _json_fields(line: str) -> dict[str, str] | None:
    if not line.startswith('{"time": '):
        return None
    try:
        return {name: value for name, value in load_json(line).items() if isinstance(value, str)}
    except ValueError, RecursionError:
        return None


def _parse_time(text: str) -> float | None:
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        return None


def _printable(text: str) -> str:
    return "\n".join(map(escape, shorten(text, MAX_ENTRY_CHARS).split("\n")))
