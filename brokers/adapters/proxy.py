"""Replaces single methods of an adapter, to restrict what a user can read or write through it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import cast


@dataclass(frozen=True, eq=False)
class _Proxy:
    _adapter: object
    _methods: Mapping[str, Callable[..., object]]

    def __getattr__(self, name: str) -> object:
        method = self._methods.get(name)
        return getattr(self._adapter, name) if method is None else partial(method, self._adapter)


def override[T](adapter: T, **methods: Callable[..., object]) -> T:
    """Return a proxy for ``adapter`` with ``methods`` replaced. Each receives ``adapter`` as its first argument."""
    return cast(T, _Proxy(adapter, methods))
