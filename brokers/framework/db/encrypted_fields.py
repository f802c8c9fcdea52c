"""Encrypt secrets at rest with a key that is not stored in the database.

The key is derived from ``MQ_SECRET_KEY``. Each encrypted value includes its key ID, so values from before a
key rotation remain readable (``MQ_OLD_SECRET_KEYS``) until ``mqconsole secrets rotate`` re-encrypts them.
"""

from __future__ import annotations

import base64
import hmac
import json
import os
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from django.conf import settings
from django.db import models

from brokers.domain.definition_items import mask_passwords
from brokers.system.secret_url import MASK, redact_urls
from brokers.text.json_input import load_json

if TYPE_CHECKING:
    _JSONText = models.TextField[Any, Any]
else:
    _JSONText = models.TextField

PREFIX: Final = "sealed:1:"
NONCE_BYTES: Final = 12

_SECRET_NAME: Final = re.compile(
    r"pass|secret|token|credential|private|api_?key|^key$|^url$|authorization", re.IGNORECASE
)


class DecryptionError(Exception):
    """A value cannot be decrypted because its key is unknown or it was modified."""


@lru_cache(maxsize=16)
def _derive_key(secret: str) -> tuple[str, AESGCM]:
    def derive(purpose: str) -> bytes:
        info = f"mqconsole secrets {purpose}".encode()
        return HKDF(SHA256(), 32, salt=None, info=info).derive(secret.encode())

    return hmac.digest(derive("name"), b"id", "sha256").hex()[:8], AESGCM(derive("encryption"))


def key_id(secret: str) -> str:
    """Return a name for the secret key ``secret`` that does not reveal it."""
    return _derive_key(secret)[0]


def encrypt(text: str, label: str) -> str:
    """Encrypt ``text`` with AES-256-GCM. ``label``, the storage location, is the associated data."""
    name, key = _derive_key(settings.SECRET_KEY)
    nonce = os.urandom(NONCE_BYTES)
    body = nonce + key.encrypt(nonce, text.encode(), label.encode())
    return f"{PREFIX}{name}:{base64.b64encode(body).decode()}"


def decrypt(encrypted: str, label: str) -> str:
    """Decrypt a value that was encrypted for ``label``. Raises ``DecryptionError``."""
    name, _, encoded = encrypted.removeprefix(PREFIX).partition(":")
    ciphers = dict(_derive_key(secret) for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS))
    if not is_encrypted(encrypted) or name not in ciphers:
        raise DecryptionError(
            f"a secret in {label} was encrypted with the unknown key {name!r:.12}: add the previous "
            "MQ_SECRET_KEY to MQ_OLD_SECRET_KEYS"
        )
    try:
        body = base64.b64decode(encoded, validate=True)
        return ciphers[name].decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], label.encode()).decode()
    except (InvalidTag, ValueError) as error:
        raise DecryptionError(f"a secret in {label} was modified after it was encrypted") from error


def is_encrypted(text: str) -> bool:
    """Return whether ``text`` has the format that ``encrypt`` produces."""
    return text.startswith(PREFIX)


def uses_current_key(encrypted: str) -> bool:
    """Return whether the value was encrypted with the current secret key."""
    return encrypted.startswith(f"{PREFIX}{_derive_key(settings.SECRET_KEY)[0]}:")


class EncryptedJSONField(_JSONText):
    """A JSON field that is encrypted in the database. It cannot be used in filters."""

    if TYPE_CHECKING:
        _pyi_private_set_type: Any  # django-stubs reads the field's value type from these attributes
        _pyi_private_get_type: Any

    def get_prep_value(self, value: Any) -> Any:
        return None if value is None else encrypt(json.dumps(value), self.label)

    def from_db_value(self, value: str | None, expression: object, connection: object) -> Any:
        """Decrypt the value. Plaintext from before the column was encrypted is accepted as is."""
        if value is None:
            return None
        return load_json(decrypt(value, self.label) if is_encrypted(value) else value)

    def to_python(self, value: Any) -> Any:
        return load_json(value) if isinstance(value, str) else value

    def value_to_string(self, obj: models.Model) -> str:
        """Serialize with secrets masked, so that fixtures never contain them."""
        return json.dumps(mask_secrets(self.value_from_object(obj)))

    @property
    def label(self) -> str:
        """The table and column name, used as associated data for encryption."""
        return f"{self.model._meta.db_table}.{self.column}"


def mask_secrets(value: Any, name: str = "") -> Any:
    """Return a JSON value for display, masking passwords in URLs and values with secret-like keys."""
    if isinstance(value, Mapping):
        return {key: mask_secrets(item, str(key)) for key, item in value.items()}
    if isinstance(value, list):
        return [mask_secrets(item, name) for item in value]
    if _SECRET_NAME.search(name) and value not in ("", None, True, False):
        return MASK
    if isinstance(value, str):
        return mask_passwords(value) if name.endswith("uri") else redact_urls(value, "path")
    return value
