"""Live list pages for which the cluster does the searching, sorting and pagination."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Any, ClassVar

from django.http import QueryDict
from django.utils.functional import Promise

from brokers.adapters.listing import MAX_PAGE_SIZE, Listing, Query
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import State
from brokers.framework.live.table import PAGE_SIZE, Column, Table, paginate_with
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.form_values import parse_filters


def sortable_column(name: str, title: str | Promise, **options: bool) -> Column[Any]:
    """Return a column that the cluster can sort by. ``name`` is the record's field name."""
    return Column(name, title, attrgetter(name), **options)


class ListingPage(PollingPage):
    """A paginated list. The sortable columns of ``table`` are named after the record's fields."""

    permission = VIEW
    table: ClassVar[Table[Any]]
    filters: ClassVar[tuple[str, ...]] = ()
    """Query parameters that are passed to the ``Query`` fields of the same name."""
    filter_choices: ClassVar[Mapping[str, Mapping[str, object]]] = {}
    """The filters with a fixed set of values, each mapped to its values and their labels."""

    def clean(self, query: QueryDict) -> dict[str, str]:
        return self.table.clean(query) | parse_filters(query, "q", *self.filters, **self.filter_choices)

    def fetch_listing(self, query: Query) -> Listing[Any]:
        """Fetch one page of the list from the cluster. Raises ``ClusterError``."""
        raise NotImplementedError

    def records(self, state: State) -> Iterator[Any]:
        query = replace(self.query, first=0, count=MAX_PAGE_SIZE)
        while (listing := self.fetch_listing(query)).rows:
            yield from listing.rows
            query = replace(query, first=query.first + len(listing.rows))
            if query.first >= listing.total:
                break

    @property
    def query(self) -> Query:
        """The ``Query`` that the page's parameters describe."""
        sort = self.params.get("sort", self.table.sort)
        return Query(
            search=self.params.get("q", ""),
            sort=sort.removeprefix("-"),
            descending=sort.startswith("-"),
            first=(int(self.params.get("page", "1")) - 1) * PAGE_SIZE,
            count=PAGE_SIZE,
            **{name: self.params[name] for name in self.filters if name in self.params},
        )

    def listing_context(self, fetched: Listing[Any] | None) -> dict[str, Any]:
        """Return the context for the list templates: ``rows``, ``slice``, the headings and the columns."""
        listing: Listing[Any] = fetched or Listing()
        return {
            "rows": listing.rows,
            "silent": listing.silent,
            "slice": paginate_with(listing.total, lambda first, limit: listing.rows, self.params),
            "headings": self.table.headings(self),
            "visible_columns": self.table.visible_columns(self.params),
            "width": len(self.table.visible_columns(self.params)) + 1,
            "columns": self.table.choices(self),
            "filtered": any(name in self.params for name in ("q", *self.filters)),
        }
