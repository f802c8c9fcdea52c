"""Finds the differences between two API responses, and reads the accepted ones from the documentation."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

import httpx

from mqconsole import paths

PAGE: Final = paths.SOURCE_ROOT / "docs/reference/management-api-differences.md"
_SECTIONS: Final = {
    "Status codes": "status",
    "Missing fields": "missing",
    "Additional fields": "additional",
    "Types and values": "value",
}
"""The kind of difference that the table under each heading of the page lists."""
_EQUAL_FIELDS: Final = ("error", "cluster_name", "rabbitmq_version", "routed", "status")
"""The top-level fields whose values are compared too."""
_KEYED_BY_NODE: Final = "cluster_state"


class Difference(NamedTuple):
    kind: str
    endpoint: str
    """The method and the route, as in ``GET queues/{vhost}``."""
    subject: str
    """The path of a field, or both status codes."""


class Entry(NamedTuple):
    """A row of a table in the documentation. In its endpoints and subjects, ``*`` matches any text."""

    kind: str
    endpoints: list[str]
    subjects: list[str]

    def explains(self, difference: Difference) -> bool:
        return (
            self.kind == difference.kind
            and any(fnmatchcase(difference.endpoint, pattern) for pattern in self.endpoints)
            and any(fnmatchcase(difference.subject, pattern) for pattern in self.subjects)
        )

    def stale_patterns(self, differences: Collection[Difference]) -> list[str]:
        """Return the patterns that match none of the ``differences`` that this entry explains."""
        explained = list(filter(self.explains, differences))
        return [
            *(p for p in self.endpoints if not any(fnmatchcase(item.endpoint, p) for item in explained)),
            *(p for p in self.subjects if not any(fnmatchcase(item.subject, p) for item in explained)),
        ]


def documented_entries() -> Iterator[Entry]:
    """Yield the rows of the page's tables, whose columns are the endpoints, the subjects and the reason."""
    for section in PAGE.read_text(encoding="utf-8").split("\n## "):
        heading, *lines = section.splitlines()
        if heading not in _SECTIONS:
            continue
        for row in [line for line in lines if line.startswith("|")][2:]:
            endpoints, subjects, reason = row.strip("|").split("|")
            entry = Entry(_SECTIONS[heading], _code_spans(endpoints), _code_spans(subjects))
            assert all((entry.endpoints, entry.subjects, reason.strip())), f"incomplete row: {row}"
            yield entry


def _code_spans(cell: str) -> list[str]:
    return re.findall("`([^`]+)`", cell)


def compare(ours: httpx.Response, theirs: httpx.Response) -> Iterator[tuple[str, str]]:
    """Yield the kind and the subject of each difference between our response and RabbitMQ's."""
    if ours.status_code != theirs.status_code:
        yield "status", f"{ours.status_code} instead of {theirs.status_code}"
        return
    if ours.headers.get("location") != theirs.headers.get("location"):
        yield "value", "Location"
    our_body, their_body = (response.json() if response.content else None for response in (ours, theirs))
    yield from _compare_values("", [our_body], [their_body])
    if isinstance(our_body, dict) and isinstance(their_body, dict):
        yield from (("value", name) for name in _EQUAL_FIELDS if our_body.get(name) != their_body.get(name))


def _compare_values(path: str, ours: list[Any], theirs: list[Any]) -> Iterator[tuple[str, str]]:
    """Compare all values that occur at ``path``. The items of a list have the path of the list."""
    our_types = {type(value) for value in ours}
    their_types = {type(value) for value in theirs}
    # A client that expects a fraction accepts an integer, but not the reverse.
    if float in their_types:
        our_types, their_types = ({float if t is int else t for t in ts} for ts in (our_types, their_types))
    if our_types != their_types:
        yield "value", path or "(body)"
    our_items = _items(ours)
    their_items = _items(theirs)
    if our_items and their_items:
        yield from _compare_values(path, our_items, their_items)
    elif (our_items or their_items) and list in our_types & their_types:
        yield "value", path or "(body)"
    if dict in our_types & their_types:
        our_fields = _fields(path, ours)
        their_fields = _fields(path, theirs)
        yield from (("missing", name) for name in their_fields.keys() - our_fields.keys())
        yield from (("additional", name) for name in our_fields.keys() - their_fields.keys())
        for name in our_fields.keys() & their_fields.keys():
            yield from _compare_values(name, our_fields[name], their_fields[name])


def _items(values: list[Any]) -> list[Any]:
    return [item for value in values if isinstance(value, list) for item in value]


def _fields(path: str, values: list[Any]) -> dict[str, list[Any]]:
    """Group the fields of the objects in ``values`` by path. A page's ``items`` count as a plain list."""
    fields = defaultdict(list)
    prefix = "" if path in ("", "items") else f"{path}."
    for value in values:
        if isinstance(value, dict):
            for name, item in value.items():
                fields[prefix + ("node" if path == _KEYED_BY_NODE else name)].append(item)
    return fields
