"""Links the ``traceparent`` header of a message to a tracing UI."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

_TRACEPARENT: Final = re.compile(
    r"(?P<version>(?!ff)[0-9a-f]{2})-(?P<trace>(?!0{32})[0-9a-f]{32})-(?P<span>(?!0{16})[0-9a-f]{16})"
    r"-[0-9a-f]{2}(?P<extension>-.*)?"
)
"""W3C Trace Context, section 3.2. Only versions after 00 may have an extension."""


class TraceLink(NamedTuple):
    """A trace, and its URL if a tracing UI is configured."""

    trace_id: str
    url: str


def trace_link(headers: Mapping[str, object], url_template: str) -> TraceLink | None:
    """Return the trace of a message, or None unless it has a valid ``traceparent`` header.

    Only hexadecimal digits from the header reach the URL, so a publisher cannot choose where the link leads.
    """
    value = headers.get("traceparent")
    match = _TRACEPARENT.fullmatch(value) if isinstance(value, str) else None
    if match is None or (match["version"] == "00" and match["extension"]):
        return None
    # Not str.format(): Grafana's URLs contain JSON.
    url = url_template.replace("{trace_id}", match["trace"]).replace("{span_id}", match["span"])
    return TraceLink(match["trace"], url)
