"""Signed JSON documents. The signature and format version are checked before any content is used."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.text.translatable import gettext as _

T = TypeVar("T")


def canonical_json(content: Mapping[str, Any]) -> bytes:
    """Serialize ``content`` in the canonical form used for signing and hashing."""
    return json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


def sign_document(content: Mapping[str, Any], keys: Keys, payload_key: str) -> bytes:
    """Return a JSON envelope with the key ID, the signature, and ``content`` under ``payload_key``."""
    body = canonical_json(content)
    return json.dumps({"key": keys.id, "signature": keys.sign(body), payload_key: json.loads(body)}).encode()


def verify_document(
    raw: bytes,
    keys: Keys,
    parse: Callable[[Any], T],
    payload_key: str,
    max_version: int,
    description: str,
    parent_description: str = "",
) -> T:
    """Verify a signed document and return its parsed content.

    Error messages call the document ``description``, and the backup it belongs to ``parent_description``.

    Raises:
        BackupError: If it is corrupt, modified, signed with another key, or newer than ``max_version``.
    """
    parent_description = parent_description or description
    try:
        envelope = json.loads(raw)
        key, signature, content = envelope["key"], envelope["signature"], envelope[payload_key]
        version = content["format"]
        if not isinstance(version, int) or not isinstance(signature, str):
            raise TypeError("format or signature has the wrong type")
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise BackupError(
            _("%(subject)s is corrupt: %(error)s") % {"subject": description, "error": error}
        ) from error
    if version > max_version:
        raise BackupError(
            _(
                "%(subject)s uses format %(format)s from a newer release; this release reads formats "
                "up to %(newest)s"
            )
            % {"subject": parent_description, "format": version, "newest": max_version}
        )
    if key != keys.id:
        raise BackupError(
            _(
                "%(subject)s was signed with another key (%(key)s; this console uses %(own)s): set "
                "MQ_BACKUP_KEY (or MQ_SECRET_KEY) to the value used when it was created"
            )
            % {"subject": parent_description, "key": str(key)[:16], "own": keys.id}
        )
    if not keys.verify(canonical_json(content), signature):
        raise BackupError(_("%(subject)s was modified after it was signed") % {"subject": description})
    try:
        return parse(content)
    except (KeyError, TypeError, ValueError) as error:
        raise BackupError(
            _("cannot parse %(subject)s: %(error)s") % {"subject": description, "error": error}
        ) from error
