"""Parsers and formatters for the values of form fields and query parameters."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from datetime import UTC, date, datetime, time, timedelta
from typing import Final

from django.db.models import Q
from django.http import QueryDict
from django.utils import timezone
from django.utils.dateparse import parse_date
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.messages import MessageSearch
from brokers.text.json_input import load_json

MAX_SELECTED_ITEMS = 1000
"""The number of messages or dead-letter groups that can be selected individually."""
MAX_WHOLE_NUMBER: Final = 1 << 52
"""The largest integer that a form accepts. JavaScript and the database represent it exactly."""


def parse_search(form: QueryDict) -> str:
    """Return the validated message search expression in the ``search`` field. Raises ``ValueError``."""
    text = form.get("search", "").strip()
    MessageSearch.parse(text)
    return text


def parse_selection(form: QueryDict) -> tuple[list[int] | None, list[str]]:
    """Return the selected message positions (None for all) and dead-letter groups. Raises ``ValueError``."""
    positions = [parse_position(text) for text in form.getlist("position")[:MAX_SELECTED_ITEMS]]
    groups = [text for text in form.getlist("group")[:MAX_SELECTED_ITEMS] if text]
    if any(len(text) > 64 or not text.isalnum() for text in groups):
        raise ValueError(_("invalid message group"))
    return sorted({p for p in positions if p is not None}) if positions else None, groups


def parse_position(text: str) -> int | None:
    """Parse a message's position in its queue. Return None for empty text. Raises ``ValueError``."""
    return parse_whole_number(text, _("the position"))


def parse_whole_number(text: str, label: str, maximum: int = MAX_WHOLE_NUMBER) -> int | None:
    """Parse a non-negative integer. Return None for empty text. Raises ``ValueError`` naming ``label``."""
    text = text.strip()
    if not text:
        return None
    if not (text.isascii() and text.isdecimal() and len(text) < 17 and int(text) <= maximum):
        values = {"field": label, "maximum": f"{maximum:,}", "text": text[:40]}
        message = _("%(field)s must be a whole number up to %(maximum)s, not %(text)s") % values
        # The names of AMQP arguments are case-sensitive.
        raise ValueError(message if label.startswith("x-") else capfirst(message))
    return int(text)


SIZE_UNITS: Final = {"TiB": 1 << 40, "GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "B": 1}


def parse_size(text: str) -> int | None:
    """Parse bytes, or a size such as "10 GiB". Return None for empty text. Raises ``ValueError``."""
    if not (text := text.strip()):
        return None
    match = re.fullmatch(rf"([0-9]{{1,16}}) *({'|'.join(SIZE_UNITS)})?", text)
    if match is None or (value := int(match[1]) * SIZE_UNITS[match[2] or "B"]) >> 53:
        raise ValueError(_("Enter a whole number of bytes, KiB, MiB, GiB or TiB, not %s.") % text[:40])
    return value


def format_exact_size(value: int | None) -> str:
    """Format bytes for ``parse_size``, in the largest unit that needs no rounding."""
    if not value:
        return "" if value is None else "0"
    return next(f"{value // unit} {name}" for name, unit in SIZE_UNITS.items() if not value % unit)


DATETIME_LOCAL_FORMAT: Final = "%Y-%m-%dT%H:%M:%S"
"""The value format of ``<input type="datetime-local">``."""


def parse_timestamp(text: str) -> float | None:
    """Parse ISO 8601 to a Unix timestamp, by default in the user's time zone. Raises ``ValueError``."""
    if not text:
        return None
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        parsed = None
    # time zone conversion can overflow outside this range
    if parsed is None or not 1970 < parsed.year < 9000:
        raise ValueError(_("enter the time in the format 2026-01-31T14:05:00, not %s") % text[:40])
    return (parsed if parsed.tzinfo else timezone.make_aware(parsed)).timestamp()


def format_timestamp(at: float | None) -> str:
    """Format a Unix timestamp for a datetime-local input. Return "" for None."""
    return (
        ""
        if at is None
        else timezone.localtime(datetime.fromtimestamp(at, UTC)).strftime(DATETIME_LOCAL_FORMAT)
    )


MAX_NAME_LENGTH: Final = 255
"""The maximum characters in a name or list filter. AMQP limits bytes, which the broker enforces."""
DATE_FILTERS: Final = ("since", "until")


def parse_filters(
    query: QueryDict, *texts: str, days: Collection[str] = (), **choices: Collection[str]
) -> dict[str, str]:
    """Return the valid, non-empty filters in ``query``.

    ``texts`` names free-text parameters and ``days`` date parameters. ``choices`` maps further parameters to
    their allowed values.
    """
    filters = {name: query.get(name, "").strip()[:MAX_NAME_LENGTH] for name in (*texts, *choices)}
    filters |= {name: day.isoformat() for name in days if (day := parse_day(query.get(name, ""))) is not None}
    return {name: value for name, value in filters.items() if value and value in choices.get(name, (value,))}


def date_range_filter(field: str, filters: Mapping[str, str]) -> Q:
    """Return a filter for the days from ``since`` to ``until``, inclusive, in the user's time zone."""
    condition = Q()
    if (since := parse_day(filters.get("since", ""))) is not None:
        condition &= Q(**{f"{field}__gte": _midnight(since)})
    if (until := parse_day(filters.get("until", ""))) is not None:
        condition &= Q(**{f"{field}__lt": _midnight(until + timedelta(days=1))})
    return condition


def parse_day(text: str) -> date | None:
    """Parse the value of a date input. Return None if it is invalid."""
    try:
        day = parse_date(text[:10])
    except ValueError:
        return None
    return day if day is not None and 1970 <= day.year < 9999 else None


def _midnight(day: date) -> datetime:
    return timezone.make_aware(datetime.combine(day, time()))


def definition_text(definition: Mapping[str, object]) -> str:
    """Format a policy definition as ``name: value`` lines that are parsed back to the same values."""
    return "\n".join(
        f"{key}: {value if _is_plain_text(value) else json.dumps(value)}" for key, value in definition.items()
    )


def _is_plain_text(value: object) -> bool:
    """Return whether ``value`` needs no quotes. The routing key "404" does, or it would become a number."""
    if not isinstance(value, str) or not value or value != value.strip() or not value.isprintable():
        return False
    try:
        load_json(value)
    except ValueError, RecursionError:
        return True
    return False
