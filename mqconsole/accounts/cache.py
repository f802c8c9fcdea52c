"""The default cache, in which allauth and ``throttle`` store used one-time codes, rate limits and locks.

It is in the database, so processes share it and sign-in needs no other server. Django's ``DatabaseCache`` is not
safe for such values: ``add`` and ``incr`` are not atomic, and it evicts live entries, ignores errors and unpickles.
"""

from __future__ import annotations

import time
from hashlib import sha256
from typing import Any

from django.core import signing
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.db import IntegrityError, transaction

from mqconsole.accounts.models import CacheEntry


class SharedCache(BaseCache):
    """Stores JSON values. They are signed, so that access to the database cannot forge an audit verification."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)

    def make_key(self, key: Any, version: int | None = None) -> str:
        return sha256(super().make_key(key, version).encode()).hexdigest()

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        pk = self.make_key(key, version)
        try:
            return signing.loads(
                CacheEntry.objects.exclude(expires__lte=time.time()).get(pk=pk).value, salt=pk
            )
        except CacheEntry.DoesNotExist, signing.BadSignature:
            return default

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        pk = self.make_key(key, version)
        CacheEntry.objects.filter(pk=pk, expires__lte=time.time()).delete()
        try:
            with transaction.atomic():
                CacheEntry.objects.create(pk=pk, **self._fields(pk, value, timeout))
        except IntegrityError:
            return False
        return True

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        pk = self.make_key(key, version)
        CacheEntry.objects.update_or_create(self._fields(pk, value, timeout), pk=pk)

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        pk = self.make_key(key, version)
        entry = CacheEntry.objects.filter(pk=pk)
        with transaction.atomic():
            if not entry.select_for_update() or (value := self.get(key, version=version)) is None:
                raise ValueError(f"The cache has no key {key!r}.")
            entry.update(value=signing.dumps(value + delta, salt=pk))
        return int(value + delta)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return CacheEntry.objects.filter(pk=self.make_key(key, version)).delete()[0] > 0

    def clear(self) -> None:
        CacheEntry.objects.all().delete()

    def _fields(self, pk: str, value: Any, timeout: Any) -> dict[str, Any]:
        return {"value": signing.dumps(value, salt=pk), "expires": self.get_backend_timeout(timeout)}
