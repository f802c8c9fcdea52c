"""The data directory is closed to other users, including files that already exist."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from brokers.embedded.supervisor.private_files import make_home_private


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    previous = os.umask(0o022)
    yield
    os.umask(previous)


def create(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_existing_and_new_files_are_private(tmp_path: Path) -> None:
    home = tmp_path / "home"
    outside = create(tmp_path / "outside" / "file")
    old = create(home / "cluster" / "node1" / "file")
    (home / "cluster").chmod(0o700)
    (home / "link").symlink_to(outside.parent)
    make_home_private(home)
    new = create(home / "exports" / "file")
    assert [mode(path) for path in (home, old.parent, new.parent, old, new)] == [0o700] * 3 + [0o600] * 2
    assert mode(outside.parent) == 0o755
    assert mode(outside) == 0o644


def test_a_static_root_inside_stays_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / "home"
    stylesheet = create(home / "public" / "app.css")
    database = create(home / "console.sqlite3")
    monkeypatch.setenv("MQ_STATIC_ROOT", str(stylesheet.parent))
    make_home_private(home)
    assert [mode(path) for path in (home, stylesheet.parent, stylesheet, database)] == [
        0o711,
        0o755,
        0o644,
        0o600,
    ]


def test_a_shared_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    with pytest.raises(OSError, match="shared with other users"):
        make_home_private(tmp_path)
    assert mode(tmp_path) == 0o1777
