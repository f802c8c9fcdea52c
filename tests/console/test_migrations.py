"""Databases from before the migration reset are refused, and their backups are converted."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from brokers.backup_storage.errors import BackupError
from brokers.db.encrypted_fields import decrypt, encrypt
from mqconsole import pre_release_database
from mqconsole.accounts.models import ProviderGrant
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.extended

READ_CONVERTED = """
import json
from django.core.management import call_command
from brokers.models import Operation, SavedView
from monitoring.alerts.builtin import is_edited
from monitoring.models import Alert, Rule
from mqconsole.accounts.models import User
from mqconsole.audit import chain

call_command("migrate", verbosity=0, skip_checks=True)
redrive, drill = Operation.objects.order_by("pk")
alert = Alert.objects.get()
print(json.dumps({
    "is_permitted": User.objects.get(username="ada").has_perm("accounts.change_user"),
    "audit_problems": chain.verify().problems,
    "redrive": [redrive.params["excluded"], redrive.outcome, redrive.result["dead_lettered_elsewhere"]],
    "check": drill.result["verdict"]["checks"][0]["label"],
    "alert": [alert.rule.metric, alert.rule.applied_defaults["metric"], alert.diagnosis, alert.affected["node1"]],
    "rules": [rule.slug for rule in Rule.objects.all() if rule.slug.startswith("backup-un") or is_edited(rule)],
    "view": SavedView.objects.get().query,
}))
"""
UNDO_ARCHIVE_COVERAGE = """
DELETE FROM django_migrations WHERE name = '0113_archive_coverage';
ALTER TABLE brokers_archive DROP gaps;
ALTER TABLE brokers_archive DROP timeline;
ALTER TABLE brokers_backup DROP damage;
PRAGMA writable_schema = ON;
UPDATE sqlite_master SET sql = replace(
    replace(sql, 'one_row_a_deletion', 'one_deletion_a_group'), '"group", "last_archived")', '"group")'
);
"""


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


def read_schema(path: Path) -> set[tuple[object, ...]]:
    """Return the columns, foreign keys and indexes of all tables, ignoring their order."""
    queries = (
        'SELECT t.name, c.name, c.type, c."notnull", c.pk FROM sqlite_master t, pragma_table_info(t.name) c',
        'SELECT t.name, k."from", k."table", k."to" FROM sqlite_master t, pragma_foreign_key_list(t.name) k',
        'SELECT t.name, i."unique", i.partial, (SELECT group_concat(name) FROM pragma_index_info(i.name)) '
        "FROM sqlite_master t, pragma_index_list(t.name) i",
        "SELECT name FROM sqlite_master WHERE name LIKE 'one%'",
    )
    with closing(sqlite3.connect(path)) as database:
        return {row for query in queries for row in database.execute(query)}


def dump(path: Path) -> list[str]:
    with closing(sqlite3.connect(path)) as database:
        return list(database.iterdump())


@pytest.fixture
def old_database(tmp_path: Path, pytestconfig: pytest.Config) -> Path:
    """Create a database like the one in a backup from just before the reset."""
    path = tmp_path / "console.sqlite3"
    script = (pytestconfig.rootpath / "tests" / "data" / "pre_release_database.sql").read_text(
        encoding="utf-8"
    )
    with closing(sqlite3.connect(path)) as database:
        database.executescript(script)
    return path


@pytest.mark.parametrize("arguments", [["migrate", "--no-input"], ["manage", "ensure_admin"]])
def test_database_is_refused_unchanged(old_database: Path, arguments: list[str]) -> None:
    before = dump(old_database)
    code = f"import sys; from mqconsole.cli import main; sys.argv[1:] = {arguments}; main()"
    result = run_python(old_database.parent, code)
    assert result.returncode == 1
    assert "console_database restore" in result.stderr
    assert "Traceback" not in result.stderr
    assert dump(old_database) == before


def test_backup_is_converted(old_database: Path, migrated: Path) -> None:
    pre_release_database.convert(old_database)
    result = run_python(old_database.parent, f"import django; django.setup(){READ_CONVERTED}")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {
        "is_permitted": True,
        "audit_problems": [],
        "redrive": [4, "died-again", {"came_back": 1}],  # a queue's name, which must not change
        "check": "Lost",
        "alert": ["reachable", "reachable", None, {"state": "firing", "started": 1}],
        "rules": ["backup-unverified"],
        "view": "no_consumers=1&q=unread",
    }
    assert read_schema(old_database) == read_schema(migrated)
    converted = dump(old_database)
    pre_release_database.convert(old_database)
    assert dump(old_database) == converted


def test_converted_tokens_can_be_decrypted(old_database: Path) -> None:
    with closing(sqlite3.connect(old_database)) as database, database:
        database.execute(
            "INSERT INTO people_providergrant (user_id, tokens, checked) VALUES (1, ?, datetime())",
            [encrypt('{"refresh_token": "r"}', "people_providergrant.tokens")],
        )
    pre_release_database.convert(old_database)
    table = ProviderGrant._meta.db_table
    with closing(sqlite3.connect(old_database)) as database:
        [(tokens,)] = database.execute("SELECT tokens FROM accounts_providergrant")
    assert decrypt(tokens, f"{table}.tokens") == '{"refresh_token": "r"}'


def test_converted_route_matches_the_renamed_rule(old_database: Path) -> None:
    with closing(sqlite3.connect(old_database)) as database, database:
        database.execute(
            "INSERT INTO monitoring_route VALUES (1, 0, 'info', ?, 1, 0, 1, 1)",
            [json.dumps({"rule": "backup-unproven", "team": "ops"})],
        )
    pre_release_database.convert(old_database)
    with closing(sqlite3.connect(old_database)) as database:
        [(labels,)] = database.execute("SELECT labels FROM monitoring_route")
    assert json.loads(labels) == {"rule": "backup-unverified", "team": "ops"}


def test_backup_from_before_archive_coverage_is_converted(old_database: Path, migrated: Path) -> None:
    with closing(sqlite3.connect(old_database)) as database:
        database.executescript(UNDO_ARCHIVE_COVERAGE)
    pre_release_database.convert(old_database)
    result = run_python(old_database.parent, f"import django; django.setup(){READ_CONVERTED}")
    assert result.returncode == 0, result.stderr
    assert read_schema(old_database) == read_schema(migrated)


def test_older_backup_is_refused(old_database: Path) -> None:
    with closing(sqlite3.connect(old_database)) as database, database:
        database.execute("DELETE FROM django_migrations WHERE name = '0112_backup_queue_pause'")
    with pytest.raises(BackupError, match=r"lacks migration brokers\.0112_backup_queue_pause"):
        pre_release_database.convert(old_database)
