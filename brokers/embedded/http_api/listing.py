"""Filtering, sorting, pagination and column selection (https://www.rabbitmq.com/docs/http-api-reference)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

from brokers.embedded.http_api.errors import ApiError, bad_request
from brokers.embedded.http_api.messages import Request, Response
from brokers.text.patterns.regex import PatternError, Regex

Document = Mapping[str, Any]
_Columns = dict[str | None, "_Columns"]
"""A tree of field names. The key None selects the whole value."""

DEFAULT_PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 500
MAX_PATTERN_CHARS: Final = 1024
MAX_FILTER_STEPS: Final = 10_000_000
"""The work that a regular expression may need for all names of a request: a few seconds at worst."""
_INVALID_PAGINATION: Final = "Pagination parameters are invalid"


def item_response(request: Request, document: Document) -> Response:
    """Return one object, reduced to the requested ``columns``."""
    return Response(_select_columns(document, _columns(request)))


def list_response(
    request: Request,
    documents: Iterable[Document],
    default_sort: Sequence[str] = ("vhost", "name"),
    *,
    is_paginated: bool = False,
) -> Response:
    """Return a sorted list, or one page of it if the endpoint ``is_paginated`` and the request has ``page``."""
    keys = [request.query["sort"], *default_sort] if request.query.get("sort") else default_sort
    paths = [key.split(".") for key in keys]
    items = sorted(documents, key=lambda item: [_sort_key(_lookup(item, path)) for path in paths])
    if request.flag("sort_reverse"):
        items.reverse()
    columns = _columns(request)
    if not is_paginated or "page" not in request.query:
        return Response([_select_columns(item, columns) for item in items])
    page, page_size = _page_parameters(request)
    filtered = _filter_by_name(request, items)
    first = (page - 1) * page_size
    if first > len(filtered):
        reason = f"Page out of range, page: {page} page size: {page_size}, len: {len(filtered)}"
        raise ApiError(HTTPStatus.BAD_REQUEST, "page_out_of_range", reason)
    selected = filtered[first : first + page_size]
    return Response(
        {
            "filtered_count": len(filtered),
            "item_count": len(selected),
            "items": [_select_columns(item, columns) for item in selected],
            "page": page,
            "page_count": math.ceil(len(filtered) / page_size),
            "page_size": page_size,
            "total_count": len(items),
        }
    )


def _page_parameters(request: Request) -> tuple[int, int]:
    size_text = request.query.get("page_size")
    try:
        page = int(request.query["page"])
        page_size = DEFAULT_PAGE_SIZE if size_text is None else int(size_text)
    except ValueError:
        raise bad_request(_INVALID_PAGINATION) from None
    if page < 1 or not 1 <= page_size <= MAX_PAGE_SIZE:
        reason = f"Invalid pagination parameters: page number {page}, page size {size_text or 'undefined'}"
        raise ApiError(HTTPStatus.BAD_REQUEST, "invalid_pagination_parameters", reason)
    return page, page_size


def _filter_by_name(request: Request, items: list[Document]) -> list[Document]:
    """Return the items that match ``name``, ignoring case."""
    name = request.query.get("name", "")
    if not request.flag("use_regex"):
        name = name.lower()
        return [item for item in items if name in item.get("name", "").lower()]
    if len(name) > MAX_PATTERN_CHARS:
        raise bad_request(
            f"The regular expression has {len(name)} characters; use at most {MAX_PATTERN_CHARS}"
        )
    return filter_by_pattern(
        items, f"(?i){name}", lambda item: item.get("name", ""), invalid_reason=_INVALID_PAGINATION
    )


def filter_by_pattern[Item](
    items: Sequence[Item], pattern: str, key: Callable[[Item], str], *, invalid_reason: str = ""
) -> list[Item]:
    """Return the items whose ``key`` matches a client's regular expression, with bounded work.

    Raises:
        ApiError: 400 if the expression is too slow, or invalid. ``invalid_reason`` replaces the explanation.
    """
    try:
        regex = Regex(pattern)
    except PatternError as error:
        raise bad_request(invalid_reason or f"invalid regular expression '{pattern:.100}': {error}") from None
    names = {key(item) for item in items}
    if sum(regex.max_steps(len(name.encode(errors="replace"))) for name in names) > MAX_FILTER_STEPS:
        raise bad_request(f"The regular expression {pattern!r} takes too long to match; simplify it")
    matching = set(filter(regex.search, names))
    return [item for item in items if key(item) in matching]


def _columns(request: Request) -> _Columns:
    tree: _Columns = {}
    for column in filter(None, request.query.get("columns", "").split(",")):
        branch = tree
        for key in (*column.split("."), None):
            branch = branch.setdefault(key, {})
    return tree


def _select_columns(value: Any, columns: _Columns) -> Any:
    """Keep only the given fields, if any. The work depends on the size of ``value``, not on that of ``columns``."""
    if not columns or None in columns:
        return value
    if isinstance(value, list):
        return [_select_columns(item, columns) for item in value]
    if not isinstance(value, Mapping):
        return value
    return {key: _select_columns(item, columns[key]) for key, item in value.items() if key in columns}


def _lookup(value: Any, path: Sequence[str]) -> object:
    for key in path:
        if not isinstance(value, Mapping):
            return None
        value = value.get(key)
    return value


def _sort_key(value: object) -> tuple[int, float, str]:
    """Order missing values first, then numbers, then everything else by its text."""
    if value is None:
        return 0, 0, ""
    return (1, value, "") if isinstance(value, int | float) else (2, 0, str(value))
