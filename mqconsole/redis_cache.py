"""The cache backend for Redis, and the deployment check of ``REDIS_URL``.

Django's backend unpickles every value that it reads, so any client of Redis could run code in the console.
This backend signs each pickle with the secret key, and treats a value without a valid signature as missing.
"""

from __future__ import annotations

from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from django.conf import settings
from django.core import checks
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.redis import RedisCache, RedisSerializer
from django.core.signing import BadSignature
from django.utils.crypto import constant_time_compare, salted_hmac

SIGNATURE_BYTES: Final = 32
_SIGNATURE_SALT: Final = "mqconsole.redis_cache"


class SignedSerializer(RedisSerializer):
    """Appends an HMAC to each pickle. Integers are stored as plain digits, so that Redis can increment them."""

    def dumps(self, obj: Any) -> Any:
        data: Any = super().dumps(obj)
        # Pickle ignores trailing bytes, so release 0.9.0 can read these values during an upgrade. Both releases can
        # therefore use the same keys, and share rate limits, locks and used one-time codes.
        return data if isinstance(data, int) else data + _sign(data)

    def loads(self, data: Any) -> Any:
        """Return the stored value. Raises ``BadSignature``."""
        try:
            return int(data)
        except ValueError:
            pickled, signature = data[:-SIGNATURE_BYTES], data[-SIGNATURE_BYTES:]
        if not constant_time_compare(signature, _sign(pickled)):
            raise BadSignature("The cached value was not signed with this secret key.")
        return super().loads(pickled)


def _sign(data: bytes) -> bytes:
    return salted_hmac(_SIGNATURE_SALT, data, algorithm="sha256").digest()


class SignedRedisCache(RedisCache):
    """A Redis cache that unpickles only the values that a console with the same secret key has written."""

    def __init__(self, server: str, params: dict[str, Any]) -> None:
        options = {**params.get("OPTIONS", {}), "serializer": SignedSerializer}
        super().__init__(server, {**params, "OPTIONS": options})

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        try:
            return super().get(key, default, version)
        except BadSignature:
            return default

    def get_many(self, keys: Any, version: int | None = None) -> dict[str, Any]:
        # One key at a time, so that an invalid value does not hide the others.
        return BaseCache.get_many(self, keys, version)


def check_redis_authentication(**kwargs: Any) -> list[checks.CheckMessage]:
    """Warn if ``REDIS_URL`` has no password, no client certificate and no Unix socket."""
    url = urlsplit(settings.REDIS_URL)
    has_credentials = url.password or parse_qs(url.query).keys() & {"password", "ssl_certfile"}
    if not settings.REDIS_URL or url.scheme == "unix" or has_credentials:
        return []
    return [
        checks.Warning(
            "REDIS_URL has no password. Any client that reaches Redis can reset the console's rate limits.",
            hint='Follow "Set a password for Redis" in docs/production.md.',
            id="mqconsole.W001",
        )
    ]
