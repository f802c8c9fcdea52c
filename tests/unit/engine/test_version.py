"""Reading the current commit from the files in ``.git``."""

from __future__ import annotations

from pathlib import Path

import pytest

from brokers.embedded.engine import RELEASE, _commit, _version

COMMIT = "73b2e72" + "0" * 33


@pytest.mark.parametrize(
    ("files", "commit"),
    [
        ({"HEAD": f"{COMMIT}\n"}, "73b2e72"),
        ({"HEAD": "ref: refs/heads/main\n", "refs/heads/main": f"{COMMIT}\n"}, "73b2e72"),
        ({"HEAD": "ref: refs/heads/main\n", "packed-refs": f"# pack\n{COMMIT} refs/heads/main\n"}, "73b2e72"),
        ({"HEAD": "ref: refs/heads/new\n", "packed-refs": "# pack\n"}, ""),
        ({}, ""),
    ],
)
def test_checked_out_commit_is_detected(tmp_path: Path, files: dict[str, str], commit: str) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    assert _commit(tmp_path) == commit


def test_the_commit_of_an_unrelated_repository_is_not_reported(tmp_path: Path) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "HEAD").write_text(COMMIT)
    assert _version(tmp_path) == RELEASE
    (tmp_path / "requirements").mkdir()
    (tmp_path / "requirements" / "run.lock").touch()
    assert _version(tmp_path) == f"{RELEASE}+73b2e72"
