"""Signed JSON documents. The signature and format version are checked before any content is used."""

from __future__ import annotations

import hmac
import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from brokers.backup_storage.errors import BackupError, KeyMismatch
from brokers.backup_storage.keys import Keys
from brokers.text.json_input import load_json
from brokers.text.translatable import gettext as _

MAX_UNVERIFIED_BYTES: Final = 1 << 20
"""A larger document is verified before it is parsed, because parsing can take 30 times its size in memory."""
_ENVELOPE_START: Final = re.compile(rb'\{"key": "([0-9a-f]{16})", "signature": "([0-9a-f]{64})", "\w+": ')
_CANONICAL_PART: Final = re.compile(rb'(?:[^" ]++|"(?:[^"\\]++|\\.)*+"?)++')
"""Matches JSON up to the next space outside a string. Possessive quantifiers need no memory for backtracking."""


def canonical_json(content: Mapping[str, Any]) -> bytes:
    """Serialize ``content`` in the canonical form used for signing and hashing."""
    return json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


def sign_document(content: Mapping[str, Any], keys: Keys, payload_key: str) -> bytes:
    """Return a JSON envelope with the key ID, the signature, and ``content`` under ``payload_key``."""
    body = canonical_json(content)
    return json.dumps({"key": keys.id, "signature": keys.sign(body), payload_key: load_json(body)}).encode()


def describe_key_mismatch(subject: str, key_id: str, keys: Keys) -> str:
    """Return why ``keys`` cannot read ``subject``, which was signed with the key ``key_id``, and the remedy."""
    if key_id and key_id == keys.default_id:
        text = _(
            "%(subject)s was signed with another key (%(key)s; this console uses %(own)s), because "
            "MQ_BACKUP_KEY was not set when it was created: to read it, run mqconsole with MQ_BACKUP_KEY unset"
        )
    else:
        text = _(
            "%(subject)s was signed with another key (%(key)s; this console uses %(own)s): set MQ_BACKUP_KEY "
            "to the value used when it was created or, if there was none, unset it and use the MQ_SECRET_KEY of "
            "that time"
        )
    return text % {"subject": subject, "key": key_id[:16], "own": keys.id}


def _verify_unparsed(raw: bytes, keys: Keys, description: str, parent_description: str) -> None:
    """Raise BackupError unless ``sign_document`` has written ``raw`` with ``keys``. Uses constant memory."""
    if start := _ENVELOPE_START.match(raw):
        if (key_id := start[1].decode()) != keys.id:
            raise KeyMismatch(describe_key_mismatch(parent_description, key_id, keys))
        signature = hmac.new(keys.signing, digestmod="sha256")
        view = memoryview(raw)
        for part in _CANONICAL_PART.finditer(raw, start.end(), len(raw) - 1):
            signature.update(view[part.start() : part.end()])
        if hmac.compare_digest(signature.hexdigest(), start[2].decode()):
            return
    raise BackupError(_("%(subject)s was modified after it was signed") % {"subject": description})


def find_key_id(raw: bytes) -> str:
    """Return the unverified key ID at the start of a signed document, or an empty string."""
    return start[1].decode() if (start := _ENVELOPE_START.match(raw)) else ""


def verify_document[T](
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
    if len(raw) > MAX_UNVERIFIED_BYTES:
        _verify_unparsed(raw, keys, description, parent_description)
    try:
        envelope = load_json(raw)
        key = envelope["key"]
        signature = envelope["signature"]
        content = envelope[payload_key]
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
        raise KeyMismatch(describe_key_mismatch(parent_description, str(key), keys))
    if not keys.verify(canonical_json(content), signature):
        raise BackupError(_("%(subject)s was modified after it was signed") % {"subject": description})
    try:
        return parse(content)
    except (KeyError, TypeError, ValueError) as error:
        raise BackupError(
            _("cannot parse %(subject)s: %(error)s") % {"subject": description, "error": error}
        ) from error
