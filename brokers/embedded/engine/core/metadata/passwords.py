"""RabbitMQ-compatible password hashes, so that users can be migrated with their passwords.

A stored hash is the algorithm name, a dollar sign, and the base64-encoded salt and digest.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from collections.abc import Callable
from typing import Final

SALT_BYTES: Final = 4
"""The salt length that RabbitMQ expects."""
ALGORITHM: Final = "rabbit_password_hashing_sha512"
"""The algorithm for new hashes."""
SHA256: Final = "rabbit_password_hashing_sha256"
"""RabbitMQ's default algorithm."""
_DIGESTS: Final = {SHA256: hashlib.sha256, ALGORITHM: hashlib.sha512}

PasswordVerifier = Callable[[bytes], bool]
"""Returns whether the given bytes are the correct password."""


def parse_hash(stored: str) -> PasswordVerifier:
    """Return a verifier for a stored hash. Raise ``ValueError`` if it is malformed."""
    algorithm, _, rest = stored.partition("$")
    if algorithm not in _DIGESTS:
        raise ValueError(f"not a password hash in a supported format ({' or '.join(_DIGESTS)})")
    digest = _DIGESTS[algorithm]
    raw = _decode_base64(rest)
    if has_wrong_length(stored):
        raise ValueError(
            f"invalid password hash: it has {len(raw)} bytes of salt and digest, the wrong length for "
            f"{algorithm}"
        )
    salt = raw[:SALT_BYTES]
    expected = raw[SALT_BYTES:]
    return lambda password: hmac.compare_digest(digest(salt + password).digest(), expected)


def _decode_base64(text: str) -> bytes:
    # Release 1.0.0 stored hashes with padding after a complete group, which Python 3.11 accepted.
    if len(unpadded := text.rstrip("=")) % 4 == 0:
        text = unpadded
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error as error:
        raise ValueError(f"malformed password hash: {error}") from error


def stored_hash(encoded: str, algorithm: str | None) -> str:
    """Return the stored form of RabbitMQ's ``password_hash`` and ``hashing_algorithm`` fields.

    Without ``algorithm``, the hash's length selects it. Raise ``ValueError`` if the hash is not base64.
    """
    if not encoded:
        return ""
    if not algorithm:
        is_sha512 = len(_decode_base64(encoded)) == SALT_BYTES + hashlib.sha512().digest_size
        algorithm = ALGORITHM if is_sha512 else SHA256
    return f"{algorithm}${encoded}"


def has_wrong_length(stored: str) -> bool:
    """Return whether ``stored`` has the wrong length for its algorithm. May raise ``ValueError``."""
    algorithm, _, rest = stored.partition("$")
    digest = _DIGESTS.get(algorithm)
    return digest is not None and len(_decode_base64(rest)) != SALT_BYTES + digest().digest_size


def hash_password(password: str, salt: bytes, algorithm: str = ALGORITHM) -> str:
    """Hash ``password``. ``salt`` should be ``SALT_BYTES`` fresh random bytes."""
    digest = _DIGESTS[algorithm](salt + password.encode("utf-8", "surrogateescape")).digest()
    return f"{algorithm}${base64.b64encode(salt + digest).decode('ascii')}"


def verify_password(password: str, stored: str) -> bool:
    """Return whether ``password`` matches the hash ``stored``, using a constant-time comparison.

    An empty hash (a passwordless user) and an empty password never match. For an unknown user, verify against
    ``DUMMY_HASH`` so that timing does not reveal whether the user exists. Raise ``ValueError`` if ``stored``
    is malformed.
    """
    return bool(stored) and parse_hash(stored)(password.encode("utf-8", "surrogateescape")) and password != ""


DUMMY_HASH: Final = f"{ALGORITHM}${base64.b64encode(bytes(SALT_BYTES + 64)).decode('ascii')}"
"""A hash that matches no password but takes as long to verify as a real one."""
