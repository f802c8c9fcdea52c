"""Convert a backed-up SQLite database from before the migration reset (docs/decisions/0112-migration-reset.md).

Apart from ``_COVERAGE_COLUMNS``, its tables have the columns that the initial migrations create, and only names
differ. The audit log is hash-chained, so its events keep their names.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from brokers.backup_storage.errors import BackupError
from brokers.db.encrypted_fields import decrypt, encrypt
from brokers.db.migration_history import PRE_RELEASE_MIGRATION
from brokers.features.backups.console_database import write_copy

_LAST_MIGRATIONS: Final = {
    ("brokers", "0112_backup_queue_pause"),
    ("monitoring", "0100_conventional_names"),
    ("people", "0101_broker_users"),
}
_COVERAGE_MIGRATION: Final = ("brokers", "0113_archive_coverage")
_COVERAGE_COLUMNS: Final = """
ALTER TABLE brokers_archive ADD gaps text NOT NULL DEFAULT '[]';
ALTER TABLE brokers_archive ADD timeline integer unsigned NOT NULL DEFAULT 1;
ALTER TABLE brokers_backup ADD damage text NOT NULL DEFAULT '';
"""
_STATEMENTS: Final = """
DELETE FROM django_migrations WHERE app IN ('brokers', 'monitoring', 'people') AND name != '0001_initial';
UPDATE django_migrations SET app = 'accounts' WHERE app = 'people';
INSERT INTO django_migrations (app, name, applied) VALUES ('accounts', '0002_initial', datetime());
UPDATE django_content_type SET app_label = 'accounts' WHERE app_label = 'people';
UPDATE accounts_providergrant SET tokens = reencrypt(tokens);
UPDATE brokers_savedview SET query = replace(replace(query, 'unread=', 'no_consumers='), 'died=', 'dead_lettered=');
UPDATE monitoring_rule SET slug = 'backup-unverified' WHERE slug = 'backup-unproven';
UPDATE monitoring_route SET labels = json_set(labels, '$.rule', 'backup-unverified')
    WHERE json_extract(labels, '$.rule') = 'backup-unproven';
"""
_METRICS: Final = {
    "answers": "reachable",
    "backup_unproven": "backup_unverified",
    "led": "has_leader",
    "queues_stuck": "queues_without_leader",
    "silent": "heartbeat_age",
}
_NESTED_KEYS: Final = {
    ("monitoring_alert", "affected"): {"began": "started"},
    ("monitoring_notification", "payload"): {"began": "started", "firing_untold": "firing_undelivered"},
}  # fmt: skip
"""The JSON keys of a table's column, at any depth."""
_OPERATION_KEYS: Final = {
    ("redrive", "discard", "export"): {
        "came_back": "dead_lettered_again", "died": "death_cause", "doubtful": "in_doubt",
        "elsewhere": "dead_lettered_elsewhere", "spared": "excluded", "unseen": "not_found",
    },
    ("backup",): {"gone": "removed_messages"},
    ("restore", "restore-queue"): {"lets_in": "grants_access", "made": "created"},
    ("move-queue", "move-vhost"): {"inward": "runs_in_destination", "most": "max_backlog", "over": "is_finished"},
    ("drill",): {
        "began": "started", "elsewhere_ms": "other_nodes_ms", "found": "measured", "led_by": "leader",
        "touched": "is_affected", "trouble": "last_error", "what": "label",
    },
}  # fmt: skip
"""The keys of an operation's parameters, cursor and result, by operation type."""


def convert(path: Path) -> None:
    """Upgrade the SQLite database at ``path`` if it is from before the migration reset. Needs its secret key.

    Raises ``BackupError`` if the database is older than the last schema before the reset.
    """
    with closing(sqlite3.connect(path)) as database:
        applied = set(database.execute("SELECT app, name FROM django_migrations"))
    if PRE_RELEASE_MIGRATION not in applied:
        return
    if missing := _LAST_MIGRATIONS - applied:
        raise BackupError(
            f"The console's database in this backup lacks migration {'.'.join(min(missing))}. Restore it with "
            "commit 62bca44a of mqconsole, back it up again, and restore the new backup."
        )
    converted = path.with_suffix(".converted")
    write_copy(path, converted, (), _rename_in_schema)
    with closing(sqlite3.connect(converted)) as database, database:
        database.create_function("reencrypt", 1, _reencrypt_tokens)
        if _COVERAGE_MIGRATION not in applied:
            database.executescript(_COVERAGE_COLUMNS)
        database.executescript(_STATEMENTS)
        _rename_metrics(database)
        for (table, column), names in _NESTED_KEYS.items():
            _rename_in_column(database, table, column, names, is_nested=True)
        for kinds, names in _OPERATION_KEYS.items():
            # The other types have queue names and message headers as nested keys.
            is_nested = "drill" in kinds or "restore" in kinds
            for column in ("params", "cursor", "result"):
                _rename_in_column(
                    database, "brokers_operation", column, names, is_nested=is_nested, kinds=kinds
                )
    converted.replace(path)


def _rename_in_schema(sql: str) -> str:
    """Rename the tables of the accounts app, and constraints such as ``one_queue_a_number``."""
    sql = sql.replace(
        '"one_deletion_a_group" UNIQUE ("archive_id", "group")',
        '"one_row_a_deletion" UNIQUE ("archive_id", "group", "last_archived")',
    )
    return re.sub(r"\b(one_\w+?)_a_", r"\1_per_", re.sub(r"\bpeople_", "accounts_", sql))


def _reencrypt_tokens(encrypted: str) -> str:
    """Encrypt single sign-on tokens again, because the table's name is the associated data."""
    return encrypt(decrypt(encrypted, "people_providergrant.tokens"), "accounts_providergrant.tokens")


def _rename_metrics(database: sqlite3.Connection) -> None:
    for old, new in _METRICS.items():
        for assignment in (
            "metric = :new WHERE metric = :old",
            "only_metric = :new WHERE only_metric = :old",
            "applied_defaults = replace(applied_defaults, json_quote(:old), json_quote(:new))",
        ):
            database.execute(f"UPDATE monitoring_rule SET {assignment}", {"old": old, "new": new})  # noqa: S608  constants


def _rename_in_column(
    database: sqlite3.Connection,
    table: str,
    column: str,
    names: Mapping[str, str],
    *,
    is_nested: bool,
    kinds: tuple[str, ...] = (),
) -> None:
    def rename(value: Any) -> Any:
        if isinstance(value, list) and is_nested:
            return list(map(rename, value))
        if isinstance(value, dict):
            return {names.get(key, key): rename(item) if is_nested else item for key, item in value.items()}
        return value

    database.create_function("rename_keys", 1, lambda text: text and json.dumps(rename(json.loads(text))))
    condition = f" WHERE kind IN ({', '.join('?' * len(kinds))})" if kinds else ""
    database.execute(f"UPDATE {table} SET {column} = rename_keys({column}){condition}", kinds)  # noqa: S608  constants
