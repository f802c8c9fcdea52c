"""Why a message left its queue (its *outcome*), and where it went (its *disposition*).

See docs/design/queues.md#delivery-journal.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, get_args

from brokers.embedded.engine.core.messages.dead_lettering import REASONS
from brokers.embedded.engine.core.queue.journal import EVENT_BY_OUTCOME, MessageEvent

EVENT_NAMES: Final[Mapping[MessageEvent, str]] = {event: event.name.lower() for event in MessageEvent}
"""The name of each message event (``delivered``, ``acked``, ...) in the control API."""

DEAD_LETTER_REASONS: Final = {EVENT_BY_OUTCOME[outcome]: reason for outcome, reason in REASONS.items()}
"""The events after which a message is dead-lettered or dropped, with their names in ``x-death``."""
_OTHER_REASONS: Final = (
    MessageEvent.PURGED,
    MessageEvent.REPEATED,
    MessageEvent.REDRIVEN,
    MessageEvent.DISCARDED,
)
SETTLE_REASONS: Final[Mapping[MessageEvent, str]] = {
    MessageEvent.ACKED: EVENT_NAMES[MessageEvent.ACKED],
    **DEAD_LETTER_REASONS,
    **{event: EVENT_NAMES[event] for event in _OTHER_REASONS},
}
"""The events that explain why a message left its queue, with the name of that outcome."""
TERMINAL_EVENTS: Final = frozenset({*SETTLE_REASONS, MessageEvent.DEAD_LETTERED})

UNKNOWN: Final = "unknown"
"""The outcome of a message that has left its queue without a recorded event that explains why."""
UNSETTLED_STATES: Final = ("ready", "scheduled", "unacked", "dying")
OUTCOMES: Final = (*UNSETTLED_STATES, *SETTLE_REASONS.values(), UNKNOWN)
"""A message has one of these at a time. ``dying`` means that dead-lettering is in progress."""
FORMER_OUTCOMES: Final = ("dead_lettered", "dropped")
"""Also accepted, as in 1.0.0: any message that was passed to a dead-letter exchange, and ``maxlen``."""

Disposition = Literal["dead_lettered", "dropped"]
"""The destination of a message with one of the ``DEAD_LETTER_REASONS``: a dead-letter queue, or none."""
DISPOSITIONS: Final[tuple[Disposition, ...]] = get_args(Disposition)


def current_name(outcome: str) -> str:
    """Return the name in ``OUTCOMES`` for a name of 1.0.0, if it has one."""
    return "maxlen" if outcome == "dropped" else outcome


def former_name(outcome: str) -> str:
    """Return the name of an outcome that the nodes and workers of 1.0.0 accept too."""
    return "dropped" if outcome == "maxlen" else outcome
