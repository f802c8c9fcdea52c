"""The states and final outcomes (acked, expired, ...) that the message history reports for a message."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from brokers.embedded.engine.core.queue.journal import MessageEvent

EVENT_NAMES: Final[Mapping[MessageEvent, str]] = {event: event.name.lower() for event in MessageEvent}
"""The name of each message event (``delivered``, ``acked``, ...) in the control API."""

TERMINAL_EVENTS = frozenset(
    {
        MessageEvent.ACKED,
        MessageEvent.REJECTED,
        MessageEvent.EXPIRED,
        MessageEvent.DROPPED,
        MessageEvent.PURGED,
        MessageEvent.DELIVERY_LIMIT,
        MessageEvent.DEAD_LETTERED,
        MessageEvent.REPEATED,
        MessageEvent.REDRIVEN,
        MessageEvent.DISCARDED,
    }
)

UNKNOWN: Final = "unknown"
"""The outcome of a message that has left its queue without a recorded event that explains how."""
UNSETTLED_STATES: Final = ("ready", "unacked", "dying")
OUTCOMES: Final = (*UNSETTLED_STATES, *(EVENT_NAMES[event] for event in sorted(TERMINAL_EVENTS)), UNKNOWN)
"""The possible values of ``outcome`` in the control API. ``dying`` means that dead-lettering is in progress."""
