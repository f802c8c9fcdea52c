"""The one description of a set of messages, which lists, plans and actions share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from brokers.embedded.engine.control.message_outcomes import Disposition
from brokers.embedded.engine.core.formats import Since


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageSelection:
    """Selects the messages of a queue that meet all given criteria. The default selects its current messages."""

    history: bool = False
    """True to include the retained messages that have left the queue."""
    outcomes: tuple[str, ...] = ()
    """Any of these states, or reasons for leaving the queue (see ``OUTCOMES``), wherever the message went."""
    consumer: str = ""
    """A substring of the tag, connection, address, user or node of a consumer that received the message."""
    causes: tuple[str, ...] = ()
    """Any of these IDs of dead-letter causes."""
    since: float | None = None
    until: float | None = None
    """The half-open range of the Unix times at which the messages arrived in the queue."""
    settled_since: float | None = None
    """Only the messages that left the queue at or after this Unix time."""
    first: int = 0
    end: int | None = None
    """The half-open range of positions."""
    positions: tuple[int, ...] | None = None
    """The chosen rows. An empty tuple selects nothing."""
    search: str = ""
    """A query for the content. See ``MessageSearch``."""
    routing_key: str = ""
    """A topic pattern. A dead letter also matches by the key that it had before it was dead-lettered."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """Exact header values, compared as strings."""
    cursor: str = ""
    """Identifies the queue's history, so that the positions cannot come to mean other messages."""
    snapshot: str = ""
    """Identifies the point in time at which ``outcomes`` and ``consumer`` are evaluated. Empty means now."""
    ids: Annotated[tuple[str, ...], Since(19)] = ()
    """Any of these exact identifiers. The embedded broker finds them with an index."""
    id_field: Annotated[str, Since(19)] = ""
    """The one of ``ID_FIELDS`` that must have one of the ``ids``, which are then required. Empty means any."""
    dispositions: Annotated[tuple[Disposition, ...], Since(19)] = ()
    """Only the messages that were dead-lettered, or dropped instead."""
    settled_before: Annotated[float | None, Since(19)] = None
    """Only the messages that left the queue before this Unix time."""

    due_since: Annotated[float | None, Since(19)] = None
    due_before: Annotated[float | None, Since(19)] = None
    """Only the scheduled or delayed messages that wait for a Unix time in this half-open range."""

    @property
    def has_due_range(self) -> bool:
        return (self.due_since, self.due_before) != (None, None)

    @property
    def needs_settled(self) -> bool:
        """True if a criterion applies only to the messages that have left the queue."""
        return bool(self.dispositions) or (self.settled_since, self.settled_before) != (None, None)
