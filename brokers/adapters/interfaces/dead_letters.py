"""The adapter interface for grouping, redriving and discarding dead letters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.error_headers import TASK_FAILURE_HEADER
from brokers.embedded.engine.control.message_rows import Bucket as Bucket
from brokers.embedded.engine.control.message_rows import DeadLetterGroup as DeadLetterGroup
from brokers.embedded.engine.control.message_rows import DeadLetterQueue, DeadLetterSummary, Message
from brokers.embedded.engine.control.republishing import DEATH_HEADER_PREFIXES
from brokers.embedded.engine.control.republishing import REDRIVE_ID_HEADER as REDRIVE_ID_HEADER

WHOLE_MESSAGE_BYTES: Final = 1 << 40
"""The ``max_bytes`` of an export: larger than any body. It also requests the field ``wire_headers``."""


END_POSITION: Final = 1 << 52
"""A message position that is greater than any real one, meaning "up to the end of the queue"."""


@dataclass(frozen=True, slots=True)
class RedriveTarget:
    """The destination of redriven messages.

    Messages go directly to ``queue``, or to ``exchange`` with routing key ``key`` (None keeps the original
    key). If neither is set, they return to the queue that dead-lettered them.
    """

    exchange: str | None = None
    key: str | None = None
    queue: str | None = None
    allowed_origins: frozenset[str] | None = None
    """The only source queues that dead letters may be returned to, or None for any.

    Other dead letters are skipped.
    """
    allows_alteration: bool = False
    """True if a message may lose properties, such as ``user_id``.

    If False, such a redrive raises ``RequestRejected``.
    """
    is_readdressed: bool = False
    """True if the name of ``queue`` must become the only routing key of a message. On RabbitMQ, it always does."""
    planned_queues: tuple[str, ...] = ()
    """The queues that the plan expects to receive messages. They are asked what an interrupted batch has stored."""

    @property
    def is_return(self) -> bool:
        """True if messages return to the queue that dead-lettered them."""
        return self.exchange is None and self.queue is None


def editable_properties(row: Message) -> dict[str, Any]:
    """Return the properties and headers that can be edited as JSON."""
    headers = {
        name: value for name, value in row["headers"].items() if not name.startswith(DEATH_HEADER_PREFIXES)
    }
    # A redrive removes this header. It names a queue, so a role that is limited to some queues may not write it.
    headers.pop(TASK_FAILURE_HEADER, None)
    properties = {
        name: value["$time"] if isinstance(value, dict) and "$time" in value else value
        for name, value in row["properties"].items()
    }
    return {**properties, "headers": headers}


def edited_properties(properties: Mapping[str, Any], edit: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the AMQP properties for a redriven message: ``edit["properties"]``, or ``properties`` if unedited.

    An edit replaces all original properties. If it has no ``"properties"`` key, the result is empty.
    """
    return properties if edit is None else edit.get("properties") or {}


@dataclass(frozen=True, slots=True)
class MessagePage:
    """A page of messages. ``next_position`` is where the next page starts, or None on the last page."""

    messages: Sequence[Message]
    next_position: int | None
    end: int


@dataclass(frozen=True, slots=True)
class BatchResult:
    """The result of redriving or discarding one batch of messages, or of routing delayed messages early.

    ``next_position`` is where the next batch starts, or None after the last one. ``skipped`` counts the
    messages that were left in the queue, by reason.
    """

    next_position: int | None
    count: int
    skipped: Mapping[str, int] = field(default_factory=dict)
    originals: Sequence[Message] = ()
    dead_lettered_again: int = 0
    """The number of redriven messages that were dead-lettered again since the previous check."""
    watched_position: int = -1
    reachable_queues: tuple[str, ...] = ()
    """Other queues of the virtual host that the batch's messages may reach if they are dead-lettered again."""
    is_possible_duplicate: bool = False
    """True if all messages were marked as possible duplicates, because the cluster has format 18."""
    has_restarted: bool = False
    """True if the operation restarted at the head of the queue, so that ``skipped`` recounts earlier messages."""


class DeadLetters(ABC):
    """Groups, redrives and discards dead letters.

    All methods raise ``ClusterError`` and its subclasses, including ``NotFound`` for a missing queue.
    """

    can_read_beyond_summary: ClassVar[bool] = True
    """True if all messages can be browsed, and not only those that ``groups`` has examined."""
    preserves_order: ClassVar[bool] = True
    """True if dead letters keep their order when a redrive or discard is interrupted in the middle of a batch."""

    @abstractmethod
    def queues(self) -> tuple[DeadLetterQueue, ...]:
        """Return all dead-letter queues."""

    @abstractmethod
    def groups(self, queue: QueueKey) -> DeadLetterSummary:
        """Return a queue's dead letters, grouped by why they were dead-lettered (such as rejected or expired)."""

    @abstractmethod
    def remaining(self, queue: QueueKey, run: str, selection: MessageSelection, removed: int | None) -> int:
        """Count the selected dead letters that are still in the queue after a redrive or discard operation.

        Later arrivals are ignored. ``run`` is the operation's ID.

        ``removed`` is the number that it removed, or None if an interruption may have undone removals.
        """

    @abstractmethod
    def redrive(
        self,
        queue: QueueKey,
        run: str,
        selection: MessageSelection,
        first: int,
        count: int,
        target: RedriveTarget,
        *,
        watch: int,
        was_interrupted: bool = False,
        edit: Mapping[str, Any] | None = None,
    ) -> BatchResult:
        """Republish a batch of dead letters, and remove each once its destination queues confirm it.

        ``run`` is the operation's ID. Repeating a call with the same ``run`` and ``first`` reports on the same
        batch instead of sending another. ``watch`` is the position from which to count messages that are
        dead-lettered again. With ``was_interrupted``, an earlier attempt may have sent this batch. Raises
        ``TemporarilyUnavailable`` while confirms are pending, and ``OutcomeUnknown``.
        """

    def count_returned(self, queue: QueueKey, run: str, watched: int, since: float) -> tuple[int, int]:
        """Count the messages that the redrive operation with ID ``run`` sent and that were dead-lettered again.

        Counting starts at position ``watched``, or at Unix time ``since`` if that is negative. Returns the
        count and the value of ``watched`` for the next call. Messages that the adapter cannot see are not
        counted.
        """
        return 0, watched

    @abstractmethod
    def discard(
        self, queue: QueueKey, run: str, selection: MessageSelection, first: int, count: int
    ) -> BatchResult:
        """Delete a batch of dead letters. Arguments, retries and errors are as in ``redrive``."""
