"""Converts between a selection of messages and the query string of pages, dialogs and the REST API."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, unquote

from django.http import QueryDict
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.browser import MessageSelection, check_ids, criteria_of
from brokers.adapters.interfaces.retained import DISPOSITIONS, Disposition
from brokers.domain.types import QueueKey
from brokers.framework.operations.selection import parse_headers
from brokers.framework.ui.form_values import (
    parse_position,
    parse_search,
    parse_selection,
    parse_timestamp,
    parse_whole_number,
)

TIME_CRITERIA: Final = ("since", "until", "settled_since", "settled_before", "due_since", "due_before")
_KEYS: Final = {
    "outcomes": "outcome",
    "dispositions": "disposition",
    "causes": "group",
    "positions": "position",
    "routing_key": "key",
    "headers": "header",
    "ids": "id",
}
_PROBABLE_ID: Final = re.compile(r'(?=\D*\d)[^\s"*=]{6,255}')
_TASK_ID_QUERY: Final = re.compile(r'task_id\s*=\s*("?)(?P<id>[^\s"*]{1,255})\1', re.IGNORECASE)


def suggest_id_lookup(search: str) -> dict[str, str]:
    """Return the URL parameters of the lookup by ID that a search query probably means, if there is one.

    That is one long word with a digit, or ``task_id=X``, which misses a Celery task because its field is ``id``.
    """
    if match := _TASK_ID_QUERY.fullmatch(search):
        return {"id": match["id"], "id_field": "task_id"}
    return {"id": search} if _PROBABLE_ID.fullmatch(search) else {}


def selection_from_query(query: QueryDict) -> MessageSelection:
    """Parse the criteria in ``query``. Raises a translated ``ValueError``."""
    positions, causes = parse_selection(query)
    ids = tuple(filter(None, map(str.strip, query.getlist("id"))))
    id_field = query.get("id_field", "")
    check_ids(ids, id_field)
    return MessageSelection(
        history=bool(parse_whole_number(query.get("history", ""), "history", 1)),
        outcomes=tuple(filter(None, query.getlist("outcome"))),
        dispositions=tuple(map(_parse_disposition, filter(None, query.getlist("disposition")))),
        consumer=query.get("consumer", "").strip(),
        causes=tuple(causes),
        since=parse_timestamp(query.get("since", "").strip()),
        until=parse_timestamp(query.get("until", "").strip()),
        settled_since=parse_timestamp(query.get("settled_since", "").strip()),
        settled_before=parse_timestamp(query.get("settled_before", "").strip()),
        due_since=parse_timestamp(query.get("due_since", "").strip()),
        due_before=parse_timestamp(query.get("due_before", "").strip()),
        first=parse_position(query.get("first", "")) or 0,
        end=parse_position(query.get("end", "")),
        positions=None if positions is None else tuple(positions),
        search=parse_search(query),
        routing_key=query.get("key", "").strip(),
        headers=parse_headers("\n".join(query.getlist("header"))),
        ids=ids,
        id_field=id_field,
        cursor=query.get("cursor", ""),
        snapshot=query.get("snapshot", ""),
    )


def _parse_disposition(text: str) -> Disposition:
    if text not in DISPOSITIONS:
        raise ValueError(_("The disposition must be one of: %s.") % ", ".join(DISPOSITIONS))
    return DISPOSITIONS[DISPOSITIONS.index(text)]


def queues_from_query(query: QueryDict) -> list[QueueKey]:
    return [parse_queue(text) for text in dict.fromkeys(query.getlist("queue")) if text]


def parse_queue(text: str) -> QueueKey:
    """Parse ``VHOST/NAME``, in which the virtual host is percent-encoded."""
    vhost, _slash, name = text.partition("/")
    return unquote(vhost), name


def selection_to_query(selection: MessageSelection, queues: Iterable[QueueKey] = ()) -> list[tuple[str, str]]:
    """Return the keys and values of a query string or of hidden inputs."""
    pairs = [("queue", f"{quote(vhost, safe='')}/{name}") for vhost, name in queues]
    for name in sorted(criteria_of(selection)):
        value = getattr(selection, name)
        if name in TIME_CRITERIA:
            value = datetime.fromtimestamp(value, UTC).isoformat()
        elif name == "headers":
            value = tuple(map("=".join, value.items()))
        # An empty choice of rows needs a key too, or it would select everything.
        values = (value or ("",)) if isinstance(value, tuple) else (1 if value is True else value,)
        pairs += [(_KEYS.get(name, name), str(item)) for item in values]
    return pairs
