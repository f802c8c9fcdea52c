"""The credentials that can be rotated, and a machine's record of an unfinished rotation."""

from __future__ import annotations

import hashlib
import hmac
import json
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final, Self

import msgspec

from brokers.system.files import write_atomically
from brokers.text.json_input import load_json

EXPIRING_KEYS_FORMAT: Final = 18
"""The cluster format from which ``attach`` issues keys that expire, and a password that needs such a key."""


class Credential(StrEnum):
    SECRET = "secret"  # noqa: S105  not a credential value
    CERTIFICATES = "certificates"
    CONSOLE_PASSWORD = "console-password"  # noqa: S105  not a credential value


class Keyring:
    """The ``current`` value of a shared credential, and others that are accepted during its rotation."""

    def __init__(self, current: bytes, others: Iterable[bytes] = ()) -> None:
        self.current = current
        self.others = tuple(others)

    def __iter__(self) -> Iterator[bytes]:
        return iter((self.current, *self.others))

    def update(self, source: Keyring) -> None:
        """Copy the values of ``source`` in place, so that running handshakes reject a retired credential."""
        self.current = source.current
        self.others = source.others


@dataclass(frozen=True, slots=True)
class Rotation:
    """A machine's record of a credential rotation in progress. It is deleted when the old values are retired."""

    id: str
    """Identifies the rotation, so that the steps of a superseded rotation are rejected."""
    new: str = field(repr=False)
    """The value that this machine switches to: hexadecimal, or a key and its certificate in PEM format."""
    accepted: list[str] = field(repr=False)
    """All values that a node may be using, including those of interrupted rotations.

    A certificate is stored as ``HOST CERTIFICATE``.
    """

    @staticmethod
    def path(folder: Path, credential: Credential) -> Path:
        return folder / f"rotation-{credential}.json"

    @classmethod
    def load(cls, folder: Path, credential: Credential) -> Self | None:
        """Return None if no rotation is in progress. Raises OSError, ValueError or TypeError for a damaged file."""
        try:
            return msgspec.convert(load_json(cls.path(folder, credential).read_bytes()), cls)
        except FileNotFoundError:
            return None

    def save(self, folder: Path, credential: Credential) -> None:
        write_atomically(self.path(folder, credential), json.dumps(asdict(self)).encode(), mode=0o600)


def attachment_key(secret: bytes) -> bytes:
    """Derive the value that consoles without nodes receive in place of ``secret``, which it does not reveal."""
    return hmac.digest(secret, b"attached console, version 1", "sha256")


def fingerprint(value: bytes) -> str:
    """Identify a random credential without revealing it."""
    return hashlib.sha256(b"fingerprint\0" + value).hexdigest()[:32]
