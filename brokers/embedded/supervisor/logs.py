"""Rotating log files, one per process. Lines have a UTC time and the process name, or are JSON."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import deque
from pathlib import Path
from typing import Final

from brokers.embedded.engine import json_log
from brokers.embedded.engine.log_files import MAX_ROTATED_FILES, SUPERVISOR_PREFIX
from brokers.system.directories import create_directory
from brokers.system.environment import env

MAX_FILE_BYTES: Final = 10_000_000
TAIL_LINES: Final = 30
"""Lines kept in memory, to display when a process fails."""

_MAX_LINE_BYTES: Final = 65_536


class LogFile:
    """Writes a process's output stream to a log file, line by line, and with ``echoes`` to standard output."""

    def __init__(
        self, path: Path, name: str, max_bytes: int = MAX_FILE_BYTES, *, echoes: bool = False
    ) -> None:
        self.path = path
        self.tail: deque[str] = deque(maxlen=TAIL_LINES)
        self._name = name
        self._echoes = echoes
        self._as_json = env.MQ_LOG_FORMAT == "json"
        self._max_bytes = max_bytes
        self._partial = b""
        self._dropped_lines = 0
        create_directory(path.parent)
        self._open()

    def feed(self, data: bytes) -> None:
        """Write the complete lines in ``data``, and buffer up to 64 KiB of an incomplete one."""
        *lines, self._partial = (self._partial + data).split(b"\n")
        if len(self._partial) > _MAX_LINE_BYTES:
            lines.append(self._partial)
            self._partial = b""
        self._write(lines)

    def flush_partial_line(self) -> None:
        """Write any buffered incomplete line at the end of the output."""
        if self._partial:
            self._write([self._partial])
            self._partial = b""

    def write_line(self, text: str) -> None:
        """Write one line from the supervisor itself."""
        self._write([text.encode(errors="replace")])

    def close(self) -> None:
        """Flush any buffered output and close the file."""
        self.flush_partial_line()
        os.close(self._descriptor)

    def _write(self, lines: list[bytes]) -> None:
        if not lines:
            return
        now = time.time()
        data = b"".join(self._format_line(now, line) for line in lines)
        self.tail.extend(line.decode(errors="replace") for line in lines)
        if self._echoes:
            self._echo(data)
        try:
            if self._dropped_lines:
                data = (
                    self._format_line(
                        now, f"{SUPERVISOR_PREFIX}{self._dropped_lines} lines could not be written".encode()
                    )
                    + data
                )
            if self._size and self._size + len(data) > self._max_bytes:
                self._rotate()
            self._size += os.write(self._descriptor, data)
            self._dropped_lines = 0
        except OSError:
            # The disk is probably full. Keep the processes running, and log the number of dropped lines
            # later.
            self._dropped_lines += len(lines)

    def _echo(self, data: bytes) -> None:
        try:
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
        except OSError as error:
            self._echoes = False
            self.write_line(f"{SUPERVISOR_PREFIX}no longer copying this log to standard output: {error}")

    def _format_line(self, now: float, line: bytes) -> bytes:
        if self._as_json:
            # Pass structured log lines through unchanged, and wrap any other output.
            if line.startswith(b'{"time": ') and line.endswith(b"}"):
                return line + b"\n"
            record = {
                "time": json_log.format_timestamp(now),
                "program": self._name,
                "message": line.decode(errors="replace"),
            }
            return json.dumps(record, ensure_ascii=False).encode() + b"\n"
        return f"{json_log.format_timestamp(now)} {self._name} | ".encode() + line + b"\n"

    def _open(self) -> None:
        self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._size = os.fstat(self._descriptor).st_size

    def _rotate(self) -> None:
        for number in range(MAX_ROTATED_FILES - 1, 0, -1):
            older = self.path.with_name(f"{self.path.name}.{number}")
            if older.exists():
                older.replace(self.path.with_name(f"{self.path.name}.{number + 1}"))
        self.path.replace(self.path.with_name(f"{self.path.name}.1"))
        old_descriptor = self._descriptor
        self._open()
        os.close(old_descriptor)
