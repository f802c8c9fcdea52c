"""Completes the state of a message, which nodes report in the terms of 1.0.0."""

from __future__ import annotations

from brokers.embedded.engine.control.message_rows import Message


def with_scheduled_state(row: Message) -> Message:
    """Return ``row`` with the state ``scheduled`` if its queue withholds the message."""
    if not row.get("is_scheduled"):
        return row
    scheduled = row.copy()
    scheduled["state"] = "scheduled"
    if "outcome" in row:
        scheduled["outcome"] = "scheduled"
    return scheduled
