"""Password hashes."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.metadata.passwords import (
    DUMMY_HASH,
    SALT_BYTES,
    SHA256,
    hash_password,
    verify_password,
)

SALT = bytes(range(SALT_BYTES))


def test_verify() -> None:
    stored = hash_password("secret", SALT)
    assert verify_password("secret", stored)
    assert not verify_password("Secret", stored)
    assert stored != hash_password("secret", bytes(SALT_BYTES))
    assert "secret" not in stored


def test_rabbitmq_hash_is_verified() -> None:
    stored = "rabbit_password_hashing_sha256$ZR6073Is7PCJtCE5ohUrM57cNa+lPC+cH8wWWcSvKqHs9zTc"
    assert verify_password("guest", stored)
    assert not verify_password("Guest", stored)


def test_empty_hash_or_password_never_matches() -> None:
    assert not verify_password("", "")
    assert not verify_password("x", "")
    assert not verify_password("", hash_password("", SALT))


def test_dummy_hash_does_not_match_and_has_normal_length() -> None:
    assert not verify_password("guest", DUMMY_HASH)
    assert len(DUMMY_HASH) == len(hash_password("x", SALT))


def test_non_utf8_password_is_verified() -> None:
    password = b"\xff\x00".decode("utf-8", "surrogateescape")
    assert verify_password(password, hash_password(password, SALT))


@pytest.mark.parametrize(
    "stored",
    [
        "plain",
        "rabbit_password_hashing_md5$c2FsdGtleQ==",
        "rabbit_password_hashing_sha256$c2FsdGtleQ==",
        "rabbit_password_hashing_sha256$?",
        "md5$16$8$1$c2FsdA==$a2V5",
    ],
)
def test_invalid_hash_is_rejected_before_hashing(stored: str) -> None:
    with pytest.raises(ValueError, match="password hash"):
        verify_password("x", stored)


def test_a_stored_hash_with_excess_padding_still_verifies() -> None:
    stored = hash_password("secret", b"salt", SHA256)
    assert verify_password("secret", f"{stored}=")
    assert not verify_password("wrong", f"{stored}=")
