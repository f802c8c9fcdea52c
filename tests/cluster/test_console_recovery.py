"""``mqconsole console_database``: back up the console's database with encryption, and restore it elsewhere."""

from __future__ import annotations

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.services import Services

pytestmark = pytest.mark.slow

BACKUP_KEY = "a backup key for tests alone"
ADD_DATA = """
from brokers.models import Cluster
from mqconsole.accounts.models import User
User.objects.create_user("night.shift")
Cluster.objects.create(slug="prod", name="prod", kind="rabbitmq", settings={"password": "CANARY"})
"""
READ_DATA = """
from io import StringIO
from django.core.management import call_command
from brokers.models import Backup, Cluster, Operation
from mqconsole.audit.models import Event
from mqconsole.accounts.models import User
call_command("audit", "verify", stdout=StringIO())
result = [
    User.objects.filter(username="night.shift").exists(),
    Cluster.objects.get(slug="prod").settings["password"],
    Backup.objects.filter(completed=None).count(),
    Operation.objects.filter(state__in=Operation.OPEN_STATES).count(),
    Event.objects.filter(kind="console.recovered").count(),
]
"""


@pytest.fixture(scope="module")
def _console_of_module(tmp_path_factory: pytest.TempPathFactory, migrated: Path) -> Iterator[Services]:
    with closing(Services(tmp_path_factory.mktemp("recovery") / "home", MQ_NODES="1")) as services:
        services.manage("cluster", "start")
        shutil.copy(migrated, services.home / "console.sqlite3")
        services.shell(ADD_DATA)
        yield services


@pytest.fixture
def console(_console_of_module: Services) -> Iterator[Services]:
    """A console without backups. A store that lacks those of earlier tests would be refused as unmounted."""
    path = _console_of_module.home / "console.sqlite3"
    with closing(sqlite3.connect(":memory:")) as saved:
        with closing(sqlite3.connect(path)) as database:
            database.backup(saved)
        yield _console_of_module
        with closing(sqlite3.connect(path)) as database:
            saved.backup(database)
        path.with_name("database-generation").unlink(missing_ok=True)  # This reset is not a restore.


def test_an_unencrypted_backup_does_not_contain_the_database(console: Services, tmp_path: Path) -> None:
    plain = Services(console.home, MQ_BACKUPS=str(tmp_path))
    plain.manage("backup", "create")
    assert {path.name for path in tmp_path.glob("*/*")} == {"manifest.json", "definitions.json.zst"}
    with pytest.raises(AssertionError, match="Set MQ_BACKUP_KEY"):
        plain.manage("console_database", "backup")


def test_one_command_recovers_the_console(console: Services, tmp_path: Path) -> None:
    store = tmp_path / "store"
    Services(console.home, MQ_BACKUPS=str(store), MQ_BACKUP_KEY=BACKUP_KEY).manage("backup", "create")
    stored = b"".join(path.read_bytes() for path in store.rglob("*") if path.is_file())
    assert (console.home / "secret-key").read_bytes().strip() not in stored
    assert [path for path in (store, *store.rglob("*")) if path.stat().st_mode & 0o077] == []

    other = Services(tmp_path / "other", MQ_BACKUPS=str(store), MQ_BACKUP_KEY=BACKUP_KEY)
    assert "Restored" in other.manage("console_database", "restore")
    assert other.shell(READ_DATA) == [True, "CANARY", 0, 0, 1]
    with pytest.raises(AssertionError, match="exists"):
        other.manage("console_database", "restore")


def test_a_restore_needs_the_keys(console: Services, tmp_path: Path) -> None:
    store = tmp_path / "store"
    secret_key = (console.home / "secret-key").read_text().strip()
    source = Services(console.home, MQ_BACKUPS=str(store), MQ_BACKUP_KEY=BACKUP_KEY, MQ_SECRET_KEY=secret_key)
    source.manage("console_database", "backup")
    [manifest] = store.glob("*/manifest.json")
    assert json.loads(manifest.read_bytes())["manifest"]["console"]["secret_key"] is None

    def restore(**env: str) -> str:
        other = Services(tmp_path / "other", MQ_BACKUPS=str(store), **env)
        return other.manage("console_database", "restore", manifest.parent.name)

    with pytest.raises(AssertionError, match="another key"):
        restore(MQ_BACKUP_KEY="another key of sufficient length")
    with pytest.raises(AssertionError, match="needs the MQ_SECRET_KEY"):
        restore(MQ_BACKUP_KEY=BACKUP_KEY)
    assert "Restored" in restore(MQ_BACKUP_KEY=BACKUP_KEY, MQ_SECRET_KEY=secret_key)
