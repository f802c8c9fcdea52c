"""Filtering, sorting and pagination of rows. Used by both nodes and clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Annotated, Any, Final

from msgspec import Meta

from brokers.text.patterns.wildcards import search_matcher

MAX_PAGE_SIZE: Final = 1000
"""Larger requests are capped at this many rows."""
FILTERS: Final = ("vhost", "user", "node", "state", "connection", "queue")


@dataclass(frozen=True, slots=True)
class Query:
    """The filters, sort order and page of a listing. An empty string disables a filter.

    ``search`` is matched against all string fields of a row (see ``search_matcher``). ``sort`` names a field;
    rows in which it is None come last.
    """

    search: str = ""
    vhost: str = ""
    user: str = ""
    node: str = ""
    state: str = ""
    connection: str = ""
    queue: str = ""
    sort: str = ""
    descending: bool = False
    first: Annotated[int, Meta(ge=0)] = 0
    count: Annotated[int, Meta(ge=0)] = 50


ALL: Final = Query(count=MAX_PAGE_SIZE)


@dataclass(frozen=True, slots=True)
class Listing[Row]:
    """One page of ``rows``, out of ``total`` that match the query.

    ``silent`` names the nodes that did not respond in time, whose rows are missing.
    """

    rows: Sequence[Row] = ()
    total: int = 0
    silent: Sequence[str] = ()


def all_rows[Row](fetch: Callable[[Query], Listing[Row]], query: Query = ALL) -> list[Row]:
    """Return the rows of all pages of a listing."""
    rows: list[Row] = []
    while True:
        page = fetch(replace(query, first=len(rows)))
        rows += page.rows
        if not page.rows or len(rows) >= page.total:
            return rows


def select[Row](
    rows: Iterable[Row], query: Query, texts: Callable[[Row], Iterable[object]] = lambda row: _values(row)
) -> tuple[list[Row], int]:
    """Return the requested page of rows and the total number of matches.

    ``texts`` returns the values of a row to search (by default, all fields); non-strings are ignored. Without
    ``query.sort``, the rows keep their order.
    """
    filters = [(name, getattr(query, name)) for name in FILTERS if getattr(query, name)]
    matching = [row for row in rows if all(_get(row, name) == value for name, value in filters)]
    if query.search:
        matches = search_matcher(query.search)
        matching = [row for row in matching if matches(texts(row))]
    if query.sort:
        matching = _sorted(matching, query.sort, query.descending)
    return matching[query.first : query.first + min(query.count, MAX_PAGE_SIZE)], len(matching)


def _get(row: object, name: str) -> object:
    return getattr(row, name, None)


def _values(row: Any) -> list[object]:
    # The state of a consumer is a property.
    return [getattr(row, field.name) for field in fields(row)] + [_get(row, "state")]


def _sorted[Row](rows: list[Row], name: str, descending: bool) -> list[Row]:
    with_value = [row for row in rows if _get(row, name) is not None]
    without_value = [row for row in rows if _get(row, name) is None]
    with_value.sort(key=lambda row: _sort_key(_get(row, name)), reverse=descending)
    return with_value + without_value


def _sort_key(value: object) -> tuple[int, float, str]:
    if isinstance(value, int | float):
        return 0, value, ""
    return 1, 0.0, str(value).casefold()
