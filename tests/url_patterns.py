"""Enumerate the console's URLs from its URLconf, so that new pages are tested automatically."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from django.urls import URLPattern, URLResolver, get_resolver, reverse


def patterns(
    resolver: URLResolver | None = None, parent_converters: tuple[tuple[str, Any], ...] = ()
) -> Iterator[tuple[URLPattern, Any]]:
    """Yield every URL pattern except Django admin's, with its path converters by name."""
    for entry in (resolver or get_resolver()).url_patterns:
        converters = getattr(entry.pattern, "converters", {})
        names = (*parent_converters, *converters.items())
        if isinstance(entry, URLPattern):
            yield entry, dict(names)
        elif entry.app_name != "admin":
            yield from patterns(entry, names)


def path_of(pattern: URLPattern, names: Mapping[str, Any], values: Mapping[str, Any]) -> str:
    """Reverse ``pattern`` with ``values``. Missing arguments default to 1 or "hello", by converter type."""

    def value(name: str, converter: Any) -> Any:
        return values.get(name, 1 if type(converter).__name__ == "IntConverter" else "hello")

    return reverse(str(pattern.name), kwargs={name: value(name, c) for name, c in names.items()})


def permissions_of(view: Any) -> set[str]:
    """Return the permissions that a view class declares."""
    if hasattr(view, "requirements"):
        return {permission for permission, _resource in view.requirements()}
    return {view.permission_required} if hasattr(view, "permission_required") else set()
