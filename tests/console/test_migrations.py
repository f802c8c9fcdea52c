"""A database from before the migration reset is refused."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from brokers.framework.db.migration_history import PRE_RELEASE_MIGRATION
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


def run_python(home: Path, code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code],
        env={
            "PATH": os.environ["PATH"],
            "MQ_HOME": str(home),
            "DJANGO_SETTINGS_MODULE": "mqconsole.settings",
        },
        cwd=next(path for path in Path(__file__).parents if (path / "manage.py").exists()),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )


def dump(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as database:
        return list(database.iterdump())


@pytest.fixture
def old_database(tmp_path: Path) -> Path:
    path = tmp_path / "console.sqlite3"
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(
            "CREATE TABLE django_migrations (id integer PRIMARY KEY, app, name, applied datetime)"
        )
        database.execute("INSERT INTO django_migrations VALUES (1, ?, ?, datetime())", PRE_RELEASE_MIGRATION)
    return path


@pytest.mark.parametrize("arguments", [["migrate", "--no-input"], ["manage", "ensure_admin"]])
def test_database_is_refused_unchanged(old_database: Path, arguments: list[str]) -> None:
    before = dump(old_database)
    code = f"import sys; from mqconsole.cli import main; sys.argv[1:] = {arguments}; main()"
    result = run_python(old_database.parent, code)
    assert result.returncode == 1
    assert "is from a development version" in result.stderr
    assert "Traceback" not in result.stderr
    assert dump(old_database) == before
