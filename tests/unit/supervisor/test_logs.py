from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from brokers.embedded.supervisor.logs import LogFile


def read_messages(path: Path) -> list[str]:
    stamp = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z node1 \| "
    lines = path.read_text().splitlines()
    assert all(re.match(stamp, line) for line in lines)
    return [re.sub(stamp, "", line) for line in lines]


def test_chunked_output_becomes_timestamped_lines(tmp_path: Path) -> None:
    log = LogFile(tmp_path / "logs" / "node1.log", "node1")
    for piece in (b"on", b"e\ntwo\nth", b"ree"):
        log.feed(piece)
    assert read_messages(log.path) == ["one", "two"]
    log.close()
    assert read_messages(log.path) == ["one", "two", "three"]
    assert list(log.tail) == ["one", "two", "three"]
    assert log.path.stat().st_mode & 0o077 == 0


def test_unterminated_line_is_flushed_at_size_limit(tmp_path: Path) -> None:
    log = LogFile(tmp_path / "node1.log", "node1")
    log.feed(b"x" * 70_000)
    assert read_messages(log.path) == ["x" * 70_000]
    log.close()


def test_rotation_limits_file_size_and_count(tmp_path: Path) -> None:
    log = LogFile(tmp_path / "node1.log", "node1", max_bytes=200)
    for number in range(40):
        log.write_line(f"line {number}")
    log.close()
    files = sorted(path.name for path in tmp_path.iterdir())
    assert files == ["node1.log", "node1.log.1", "node1.log.2"]
    assert all(path.stat().st_size <= 200 for path in tmp_path.iterdir())
    retained = (
        read_messages(tmp_path / "node1.log.2")
        + read_messages(tmp_path / "node1.log.1")
        + read_messages(tmp_path / "node1.log")
    )
    assert retained == [f"line {number}" for number in range(40 - len(retained), 40)]


def test_existing_log_is_appended_to(tmp_path: Path) -> None:
    for text in ("first", "second"):
        log = LogFile(tmp_path / "node1.log", "node1")
        log.write_line(text)
        log.close()
    assert read_messages(tmp_path / "node1.log") == ["first", "second"]


def test_full_disk_drops_log_lines_without_raising(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = LogFile(tmp_path / "node1.log", "node1")

    def fail_with_enospc(descriptor: int, data: bytes) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "write", fail_with_enospc)
        log.feed(b"a\nb\n")
    log.write_line("c")
    log.close()
    assert read_messages(log.path) == ["--- 2 lines could not be written", "c"]
