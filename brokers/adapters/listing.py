"""Paginated listings of cluster objects."""

from __future__ import annotations

from collections.abc import Iterable

from brokers.embedded.engine.control.listing import ALL as ALL
from brokers.embedded.engine.control.listing import MAX_PAGE_SIZE as MAX_PAGE_SIZE
from brokers.embedded.engine.control.listing import Listing as Listing
from brokers.embedded.engine.control.listing import Query, select
from brokers.embedded.engine.control.listing import all_rows as all_rows
from brokers.text.patterns.wildcards import search_matcher as search_matcher


def paginate_rows[Row](rows: Iterable[Row], query: Query) -> Listing[Row]:
    """Filter, sort and paginate a complete collection of dataclass rows."""
    page_rows, total = select(rows, query)
    return Listing(page_rows, total)
