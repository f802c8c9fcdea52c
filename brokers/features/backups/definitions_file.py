"""Import a definitions file (``rabbitmqctl export_definitions``) as a definitions-only backup."""

from __future__ import annotations

import json
import secrets
from typing import Final

from django.utils import timezone

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import DEFINITIONS_FILE, Manifest
from brokers.backup_storage.parts import put_file
from brokers.backup_storage.store import Store
from brokers.domain.definition_items import PRODUCT_NAME, SECTIONS, for_backup, is_own_export, is_section
from brokers.features.backups.discovery import import_backup
from brokers.models import Backup, Cluster
from brokers.text.json_input import load_json
from brokers.text.translatable import gettext as _

MAX_FILE_BYTES: Final = 64 << 20
SCHEMA: Final = {
    "properties": {
        name: {
            "items": {
                "required": list(section.key),
                "properties": {
                    "arguments": {"type": "object"},
                    **{field: {"type": "string"} for field in section.key},
                },
            }
        }
        for name, section in SECTIONS.items()
    }
}


def import_definitions(cluster: Cluster, raw: bytes) -> Backup:
    """Store the JSON ``raw`` as a backup of ``cluster``. Raises BackupError if it is invalid."""
    try:
        document = load_json(raw) if len(raw) <= MAX_FILE_BYTES else None
    except ValueError, RecursionError:
        document = None
    sections = {}
    if isinstance(document, dict):
        # Unknown sections are stored too, so that the plan can report them.
        sections = {name: rows for name, rows in document.items() if isinstance(rows, list)}
    if SECTIONS.keys().isdisjoint(sections) or not all(map(is_section, sections.values())):
        raise BackupError(
            _("this file contains no definitions; export them with: rabbitmqctl export_definitions FILE.json")
        )
    # Imported lazily because jsonschema slows down the startup of every process.
    from jsonschema import Draft4Validator
    from jsonschema.exceptions import best_match

    if error := best_match(Draft4Validator(SCHEMA).iter_errors(sections)):
        raise BackupError(
            _(
                "invalid definitions file: %(path)s: %(error)s. An export of a single virtual host omits "
                "the virtual host name; export the whole cluster instead"
            )
            % {"path": error.json_path.removeprefix("$."), "error": error.message[:200]}
        )
    store = Store()
    keys = Keys.load()
    now = timezone.now()
    name = f"{cluster.slug}-{now:%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
    manifest = Manifest(
        name=name,
        # A restore converts MQTT sessions unless the ID shows that the definitions are mqconsole's.
        cluster_id=PRODUCT_NAME if is_own_export(document or {}) else "",
        cluster_name=cluster.name,
        began=now.timestamp(),
        cut=now.timestamp(),
        ended=now.timestamp(),
        encrypted=keys.encrypting is not None,
        definitions=put_file(store, keys, name, DEFINITIONS_FILE, json.dumps(for_backup(sections)).encode()),
    )
    manifest.write(store, keys)
    return import_backup(cluster, manifest)
