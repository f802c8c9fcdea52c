"""Word search over database tables, with the same semantics as the search in cluster listings."""

from __future__ import annotations

from functools import reduce
from operator import or_

from django.db.models import Q

from brokers.text.patterns.wildcards import parse_search


def search_filter(search: str, *fields: str) -> Q:
    """Return a filter that requires every word of ``search`` to match one of ``fields``.

    A plain word matches as a substring. A word with ``*`` wildcards must match the whole field.
    """
    if (words := parse_search(search)) is None:
        return Q(pk__in=())
    condition = Q()
    for parts in words:
        condition &= reduce(or_, (_word_filter(field, parts) for field in fields))
    return condition


def _word_filter(field: str, parts: list[str]) -> Q:
    if len(parts) == 1:
        return Q(**{f"{field}__icontains": parts[0]})
    # Avoid a regular expression: one with many wildcards is expensive for the database.
    first, *inner, last = parts
    condition = Q(**{f"{field}__istartswith": first}) & Q(**{f"{field}__iendswith": last})
    for part in inner:
        condition &= Q(**{f"{field}__icontains": part})
    return condition
