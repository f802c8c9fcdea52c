"""Server-side table sorting, pagination and column selection. All choices are in the URL."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlencode

from django.db.models import QuerySet
from django.http import QueryDict
from django.utils.functional import Promise

from brokers.framework.live.page import Page

PAGE_SIZE: Final = 50


def clean_page_param(query: QueryDict) -> dict[str, str]:
    """Return the ``page`` query parameter if it is valid and not the first page, else nothing."""
    page = query.get("page", "1")
    return {"page": str(int(page))} if page.isdecimal() and len(page) < 6 and int(page) > 1 else {}


def paginate_queryset(
    items: QuerySet[Any] | Sequence[Any], params: Mapping[str, str]
) -> tuple[list[Any], dict[str, Any]]:
    """Return the rows of the requested page and the pagination context for templates.

    The context has the page ``number``, whether there are ``more`` pages, the ``filters``, and
    ``export_query``, the query string for exporting all matching rows.
    """
    number = int(params.get("page", "1"))
    rows = list(items[(number - 1) * PAGE_SIZE : number * PAGE_SIZE + 1])
    filters = {name: value for name, value in params.items() if name != "page"}
    query = "?" + urlencode(filters) if filters else ""
    has_more = len(rows) > PAGE_SIZE
    return rows[:PAGE_SIZE], {"number": number, "more": has_more, "filters": filters, "export_query": query}


@dataclass(frozen=True, slots=True)
class Column[Row]:
    """A table column: its URL name, heading and sort key (None if it is not sortable).

    Numeric columns are right-aligned and sort in descending order first. A column is hidden until selected if
    ``shown`` is false, or on small screens if it is ``minor``.
    """

    name: str
    title: str | Promise
    key: Callable[[Row], Any] | None = None
    numeric: bool = False
    shown: bool = True
    minor: bool = False


@dataclass(frozen=True, slots=True)
class TablePage[Row]:
    """One page of table rows, with its position in the full result."""

    rows: Sequence[Row]
    number: int
    pages: int
    first: int
    last: int
    match_count: int
    total_count: int


def paginate[Row](
    rows: Sequence[Row], params: Mapping[str, str], total: int = 0, size: int = PAGE_SIZE
) -> TablePage[Row]:
    """Return the requested page of ``rows``. ``total`` is the row count without filters."""
    return paginate_with(len(rows), lambda start, limit: rows[start : start + limit], params, total, size)


def paginate_with[Row](
    match_count: int,
    fetch_rows: Callable[[int, int], Sequence[Row]],
    params: Mapping[str, str],
    total: int = 0,
    size: int = PAGE_SIZE,
) -> TablePage[Row]:
    """Like ``paginate``, but get the rows from ``fetch_rows(offset, limit)``."""
    pages = max(1, -(-match_count // size))
    number = min(int(params.get("page", "1")), pages)
    first = (number - 1) * size
    page_rows = fetch_rows(first, size)
    return TablePage(
        page_rows, number, pages, first + 1, first + len(page_rows), match_count, total or match_count
    )


class Table[Row]:
    """A table's column definitions. The user's choices are in the page's parameters, not here."""

    def __init__(self, columns: Sequence[Column[Row]], sort: str) -> None:
        """Define a table whose default order is ``sort``: a column name, prefixed with "-" for descending."""
        self.columns = {column.name: column for column in columns}
        self.sort = sort
        self._first_column = next(iter(self.columns))
        """The first column identifies the row and cannot be hidden."""

    def clean(self, query: QueryDict) -> dict[str, str]:
        """Return the valid, non-default ``sort``, ``page`` and ``columns`` query parameters."""
        params = {}
        sort = query.get("sort", self.sort)
        column = self.columns.get(sort.removeprefix("-"))
        if column is not None and column.key is not None and sort != self.sort:
            params["sort"] = sort
        params |= clean_page_param(query)
        # Forms send one "column" per checkbox; links send "columns" joined by dots.
        requested = set(query.getlist("column")) or set(query.get("columns", "").split("."))
        selected = [name for name in self.columns if name in requested or name == self._first_column]
        if len(selected) > 1 and selected != self._default_columns():
            params["columns"] = ".".join(selected)
        return params

    def _default_columns(self) -> list[str]:
        return [name for name, column in self.columns.items() if column.shown]

    def visible_columns(self, params: Mapping[str, str]) -> list[str]:
        """Return the names of the visible columns, in order."""
        return params["columns"].split(".") if "columns" in params else self._default_columns()

    def headings(self, page: Page) -> list[dict[str, Any]]:
        """Return the column headings and their sort links for components/table_head.html."""
        current_sort = page.params.get("sort", self.sort)
        return [
            self._heading(page, self.columns[name], current_sort)
            for name in self.visible_columns(page.params)
        ]

    @staticmethod
    def _heading(page: Page, column: Column[Row], current_sort: str) -> dict[str, Any]:
        up = column.name
        down = f"-{column.name}"
        start, other = (down, up) if column.numeric else (up, down)
        query = (
            page.query_with(sort=other if current_sort == start else start, page=None) if column.key else ""
        )
        return {
            "name": column.name,
            "title": column.title,
            "numeric": column.numeric,
            "minor": column.minor,
            "query": query,
            "sorted": {up: "ascending", down: "descending"}.get(current_sort, ""),
        }

    def choices(self, page: Page) -> list[dict[str, Any]]:
        """Return the checkboxes of the column selector for components/columns.html."""
        selected = self.visible_columns(page.params)
        return [
            {
                "name": name,
                "title": column.title,
                "shown": name in selected,
                "fixed": name == self._first_column,
            }
            for name, column in self.columns.items()
        ]

    def sorted(self, rows: Sequence[Row], params: Mapping[str, str]) -> list[Row]:
        """Return ``rows`` in the requested order. The sort is stable."""
        sort = params.get("sort", self.sort)
        key = self.columns[sort.removeprefix("-")].key
        return list(rows) if key is None else sorted(rows, key=key, reverse=sort.startswith("-"))
