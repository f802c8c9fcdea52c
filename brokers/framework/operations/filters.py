"""Descriptions of the criteria that limit an operation to some messages or queues."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NotRequired, TypedDict

from brokers.text.formatting import format_utc
from brokers.text.translatable import gettext as _


class Filter(TypedDict):
    """One criterion, as it is shown in a plan and stored with the operation."""

    text: str
    content: NotRequired[str]
    """The part of the filter that quotes message content. Only users who may read the queue see it."""


def filter_lines(plan: Mapping[str, Any], *, with_content: bool = False) -> list[str]:
    """Return one line for each filter of a plan in its stored form."""
    return [
        item["text"] + ": " + item["content"] if with_content and item.get("content") else item["text"]
        for item in plan.get("filters", ())
    ]


def message_filters(
    *,
    positions: Sequence[int] | None = None,
    search: str = "",
    since: float | None = None,
    until: float | None = None,
) -> Iterator[Filter]:
    """Yield the filters that several operations share. ``since`` and ``until`` are Unix timestamps."""
    if positions is not None:
        yield Filter(text=_("Only individually selected messages (%s)") % f"{len(positions):,}")
    if search:
        yield Filter(text=_("Only messages that match a search"), content=search)
    if since is not None:
        yield Filter(text=_("Only messages published since %s") % format_utc(since))
    if until is not None:
        yield Filter(text=_("Only messages published before %s") % format_utc(until))
