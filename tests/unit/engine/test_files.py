"""The output files of commands."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from brokers.system.files import open_output


def write(path: Path, *parts: str) -> None:
    with open_output(path) as file:
        file.writelines(part.encode() for part in parts)


def test_failure_keeps_the_previous_file(tmp_path: Path) -> None:
    path = tmp_path / ("x" * 255)
    write(path, "old")
    with pytest.raises(UnicodeEncodeError):
        write(path, "new", "\udcff")
    assert [file.read_text() for file in tmp_path.iterdir()] == ["old"]


def test_links_and_modes_are_kept(tmp_path: Path) -> None:
    link = tmp_path / "link"
    path = tmp_path / "file"
    link.symlink_to("file")
    write(link, "old")
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o664)
    write(link, "new")
    assert link.is_symlink()
    assert path.read_text() == "new"
    assert path.stat().st_mode & 0o777 == 0o664


def test_redirected_standard_output_is_not_replaced(capfd: pytest.CaptureFixture[str]) -> None:
    os.write(1, b"old ")
    write(Path("/dev/stdout"), "new")
    assert capfd.readouterr().out == "old new"


def test_named_pipe_is_not_replaced(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "pipe")
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK)) as reader:
        write(path, "new")
        assert reader.read() == "new"


def test_a_file_of_another_user_in_a_shared_directory_becomes_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "planted"
    path.touch()
    path.chmod(0o666)
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    write(path, "secret")
    assert path.stat().st_mode & 0o777 == 0o600
