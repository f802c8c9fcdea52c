"""Completes the state of a message, which nodes report in the terms of 1.0.0."""

from __future__ import annotations

from brokers.embedded.engine.control.api import StoreKind
from brokers.embedded.engine.control.message_rows import Message


def with_scheduled_state(row: Message, kind: StoreKind = "queue") -> Message:
    """Return ``row`` with the state ``scheduled`` if a queue or a delayed exchange withholds the message."""
    is_delayed = kind == "delayed" and row["state"] == "ready"
    if not (is_delayed or row.get("is_scheduled")):
        return row
    scheduled = row.copy()
    scheduled["state"] = "scheduled"
    if "outcome" in row:
        scheduled["outcome"] = "scheduled"
    return scheduled
