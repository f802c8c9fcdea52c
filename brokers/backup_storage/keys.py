"""The keys that sign and encrypt backups.

If ``MQ_BACKUP_KEY`` is set, backups are encrypted and signed with keys derived from it, and any console with
that value can read them. Otherwise they are only signed, with a key derived from this console's secret key.
That key is never accepted while ``MQ_BACKUP_KEY`` is set, or the secret key would be enough to forge a backup.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from dataclasses import dataclass, replace
from typing import Final, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from django.conf import settings

from brokers.backup_storage.errors import BackupError
from brokers.system.environment import env
from brokers.text.translatable import gettext as _

KEY_ENV_VAR: Final = "MQ_BACKUP_KEY"
MIN_KEY_LENGTH: Final = 16
NONCE_BYTES: Final = 12


@dataclass(frozen=True, slots=True)
class Keys:
    """A signing key and an optional encryption key. ``id`` identifies them without revealing them."""

    id: str
    signing: bytes
    encrypting: bytes | None
    default_id: str = ""
    """The ID of the keys that apply without ``MQ_BACKUP_KEY``, if that is set. Only error messages use it."""

    @classmethod
    def load(cls, secret_key: str | None = None) -> Self:
        """Derive the keys. Raises BackupError if ``MQ_BACKUP_KEY`` is too short.

        A process without Django settings passes the console's ``secret_key``.
        """
        passphrase = env.MQ_BACKUP_KEY
        secret = settings.SECRET_KEY if secret_key is None else secret_key
        default = cls._derive(secret.encode(), with_encryption=False)
        if not passphrase:
            return default
        if len(passphrase) < MIN_KEY_LENGTH:
            raise BackupError(
                _(
                    "%(variable)s has %(count)s characters but needs at least %(minimum)s. Generate a random "
                    "key with: %(command)s"
                )
                % {
                    "variable": KEY_ENV_VAR,
                    "count": len(passphrase),
                    "minimum": MIN_KEY_LENGTH,
                    "command": "openssl rand -base64 32",
                }
            )
        return replace(cls._derive(passphrase.encode(), with_encryption=True), default_id=default.id)

    @classmethod
    def _derive(cls, secret: bytes, *, with_encryption: bool) -> Self:
        def derive_key(purpose: str) -> bytes:
            return HKDF(SHA256(), 32, salt=None, info=f"mqconsole backup {purpose}".encode()).derive(secret)

        key_id = hmac.digest(derive_key("name"), b"id", "sha256").hex()[:16]
        return cls(key_id, derive_key("signature"), derive_key("encryption") if with_encryption else None)

    def sign(self, data: bytes) -> str:
        """Return the HMAC-SHA-256 of ``data`` as a hex string."""
        return hmac.new(self.signing, data, hashlib.sha256).hexdigest()

    def verify(self, data: bytes, signature: str) -> bool:
        """Return whether ``signature`` is valid for ``data``, comparing in constant time."""
        return signature.isascii() and hmac.compare_digest(self.sign(data), signature)

    def encrypt(self, data: bytes, label: str) -> bytes:
        """Encrypt with AES-256-GCM, using ``label`` as associated data. Return nonce + ciphertext.

        Without an encryption key, ``data`` is returned unchanged.
        """
        if self.encrypting is None:
            return data
        nonce = os.urandom(NONCE_BYTES)
        return nonce + AESGCM(self.encrypting).encrypt(nonce, data, label.encode())

    def decrypt(self, data: bytes, label: str) -> bytes:
        """Decrypt ``data``. Raises BackupError if the key or label is wrong or the data was modified."""
        if self.encrypting is None:
            raise BackupError(
                _("%(subject)s is encrypted: set %(variable)s to the key it was created with")
                % {"subject": label, "variable": KEY_ENV_VAR}
            )
        try:
            return AESGCM(self.encrypting).decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], label.encode())
        except (InvalidTag, ValueError) as error:
            raise BackupError(
                _("cannot decrypt %(subject)s: it was modified or encrypted with another key")
                % {"subject": label}
            ) from error


def current_key_id() -> str:
    """Return the ID of this process's keys, or an empty string if ``MQ_BACKUP_KEY`` is invalid."""
    try:
        return Keys.load().id
    except BackupError:
        return ""
