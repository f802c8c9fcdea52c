"""Filter audit events, and export them as JSON Lines or CSV."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Final

from django.db.models import Q, QuerySet
from django.utils.dateparse import parse_datetime

from brokers.framework.db.text_search import search_filter
from brokers.text import csv_export
from mqconsole.audit.models import Event

COLUMNS: Final = (
    "seq", "at", "kind", "actor", "token", "address", "cluster", "subject", "operation", "details", "digest",
)  # fmt: skip


def filter_events(filters: Mapping[str, str]) -> QuerySet[Event]:
    """Return the events that match ``filters``, newest first.

    The filters are ``kind`` (or a prefix such as ``users``), ``actor``, ``cluster``, ``q`` (words in the
    kind, subject or details), and ``since`` and ``until`` (ISO 8601). Raises ``ValueError`` for an invalid
    time.
    """
    events = Event.objects.all()
    if kind := filters.get("kind"):
        events = events.filter(Q(kind=kind) | Q(kind__startswith=kind + "."))
    for name in ("actor", "cluster"):
        if value := filters.get(name):
            events = events.filter(**{name: value})
    events = events.filter(search_filter(filters.get("q", ""), "kind", "subject", "details"))
    if since := filters.get("since"):
        events = events.filter(at__gte=_parse_time(since))
    if until := filters.get("until"):
        events = events.filter(at__lt=_parse_time(until))
    return events


def json_lines(events: QuerySet[Event]) -> Iterator[str]:
    """Yield one event per line, oldest first. The digests are included, so the chain can be verified."""
    for event in events.order_by("seq").iterator(chunk_size=2000):
        yield json.dumps({**event.as_dict(), "digest": event.digest}, sort_keys=True) + "\n"


def csv_lines(events: QuerySet[Event]) -> Iterator[str]:
    """Yield CSV lines, oldest first. Cells that a spreadsheet would evaluate are prefixed with an apostrophe."""
    rows = events.order_by("seq").iterator(chunk_size=2000)
    return csv_export.csv_lines(COLUMNS, ({**event.as_dict(), "digest": event.digest} for event in rows))


def _parse_time(text: str) -> datetime:
    parsed = parse_datetime(text)
    if parsed is None or parsed.tzinfo is None:
        raise ValueError(f"{text!r:.40} is not a valid time; use the format 2026-01-31T14:05:00Z")
    return parsed
