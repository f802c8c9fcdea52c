"""Descriptions of the criteria that limit an operation to some messages or queues."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.retained import current_name
from brokers.framework.operations.results import OmitIfNone, StoredModel
from brokers.text.formatting import format_utc
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _


class Filter(StoredModel):
    """One criterion, as it is shown in a plan and stored with the operation."""

    text: str
    content: OmitIfNone[str] = None
    """The part of the filter that quotes message content. Only users who may read the queue see it."""


def filter_lines(filters: Iterable[Filter], *, with_content: bool = False) -> list[str]:
    return [
        item.text + ": " + item.content if with_content and item.content else item.text for item in filters
    ]


def message_filters(selection: MessageSelection) -> Iterator[Filter]:
    """Yield the filters of a selection as it was requested, before a plan has bounded it."""
    positions = selection.positions
    search = selection.search
    since = selection.since
    until = selection.until
    for cause in selection.causes:
        yield Filter(text=_("Only the cause with ID %s") % cause)
    if selection.outcomes:
        yield Filter(
            text=_("Only messages with the outcome %s") % ", ".join(map(current_name, selection.outcomes))
        )
    if set(selection.dispositions) == {"dead_lettered"}:
        yield Filter(text=_("Only messages that were dead-lettered"))
    elif set(selection.dispositions) == {"dropped"}:
        yield Filter(text=_("Only messages that were dropped instead of dead-lettered"))
    elif selection.dispositions:
        yield Filter(text=_("Only messages that were dead-lettered or dropped"))
    if selection.consumer:
        yield Filter(text=_("Only messages that a matching consumer received"), content=selection.consumer)
    if positions is not None:
        yield Filter(
            text=format_plural("%(count)s selected message", "%(count)s selected messages", len(positions))
        )
    if search:
        yield Filter(text=_("Only messages that match a search"), content=search)
    if selection.ids:
        ids = ", ".join(selection.ids)
        yield Filter(
            text=_("Only messages with one of the given IDs"),
            content=f"{selection.id_field}={ids}" if selection.id_field else ids,
        )
    if since is not None:
        yield Filter(text=_("Only messages published since %s") % format_utc(since))
    if until is not None:
        yield Filter(text=_("Only messages published before %s") % format_utc(until))
    if selection.settled_since is not None:
        yield Filter(
            text=_("Only messages that left the queue since %s") % format_utc(selection.settled_since)
        )
    if selection.settled_before is not None:
        yield Filter(
            text=_("Only messages that left the queue before %s") % format_utc(selection.settled_before)
        )
    if selection.due_since is not None:
        yield Filter(text=_("Only messages that are due at or after %s") % format_utc(selection.due_since))
    if selection.due_before is not None:
        yield Filter(text=_("Only messages that are due before %s") % format_utc(selection.due_before))
    if selection.routing_key:
        yield Filter(
            text=_("Only messages whose routing key matches a pattern"), content=selection.routing_key
        )
    for name, value in selection.headers.items():
        yield Filter(text=_("Only messages with a header value"), content=f"{name}={value}")
    if selection.first and not selection.history:
        yield Filter(text=_("Only messages from position %s") % f"{selection.first:,}")
