"""The adapter interface for message history: the messages that a queue keeps after they were consumed.

Users can browse these "retained" messages and replay them, which publishes copies.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from brokers.adapters.republishing import MessageSummary
from brokers.domain.errors import RequestRejected
from brokers.domain.stream_gaps import Gap
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.message_outcomes import OUTCOMES as OUTCOMES
from brokers.embedded.engine.control.message_outcomes import UNSETTLED_STATES as UNSETTLED_STATES
from brokers.embedded.engine.control.message_rows import Message, Replay, TimelineBucket
from brokers.embedded.engine.control.message_rows import Receiver as Receiver

PREVIEW_BYTES: Final = 1024
"""The number of body bytes shown per message in a list."""
UNREPORTED_OUTCOME: Final = "untold"
"""The outcome shown for a past message if the broker does not report whether it was acked, rejected or expired."""


class HistoryNotEnabled(RequestRejected):
    """Message history is not recorded for this queue, but can be enabled (see ``histories``)."""


@dataclass(frozen=True, slots=True)
class History:
    """A page of a queue's message history, which includes messages that were already consumed.

    The queue stores the message offsets ``oldest`` to ``end`` - 1, and this page covers ``first`` to ``next`` -
    1. If ``complete`` is False, some delivery or acknowledgment events of the messages are missing.
    """

    oldest: int
    end: int
    first: int
    next: int
    messages: Sequence[Message]
    complete: bool = True
    search_gaps: Mapping[str, int] = field(default_factory=dict)
    """The number of messages that the search could not examine completely, keyed by the reason (``SearchGap``)."""
    gaps: Sequence[Gap] = ()
    """The ranges of messages on this page that could not be read."""


@dataclass(frozen=True, slots=True)
class OutcomeFilter:
    """Filter criteria for browsing a queue's message history (its stored messages, including consumed ones).

    An empty field matches every message.

    ``outcome`` is what happened to the message, such as acked, rejected or expired (see ``OUTCOMES``).
    ``consumer`` is a substring of a consumer's tag, connection, address, user or node. ``search`` is a text
    query on the routing key, properties, headers and body, such as ``customer=c-42*``.
    """

    outcome: str = ""
    consumer: str = ""
    search: str = ""

    def __bool__(self) -> bool:
        return bool(self.outcome or self.consumer or self.search)


@dataclass(frozen=True, slots=True)
class Selection:
    """Selects the messages to replay (publish again) from a queue's stored message history.

    Message offsets [``first``, ``end``) and Unix times [``since``, ``until``) are half-open ranges. ``key`` is
    a topic pattern, ``headers`` are required values compared as strings, and ``search`` is a text query on the
    message's content, such as ``customer=c-42*``.
    """

    first: int | None = None
    end: int | None = None
    since: float | None = None
    until: float | None = None
    key: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    search: str = ""
    cursor: str = ""
    """See ``DeadLetters.cursor``."""


@dataclass(frozen=True, slots=True)
class SelectionResult:
    """The messages in a queue's history that a replay would publish again.

    There are ``count`` of them, within the offsets ``first`` to ``end`` - 1.

    ``bytes`` is their total body size, extrapolated from the first ones if counting did not require reading
    them.
    """

    first: int
    end: int
    oldest: int
    count: int
    bytes: int
    messages: Sequence[Message]
    search_gaps: Mapping[str, int] = field(default_factory=dict)
    """The number of messages that the search could not examine completely, keyed by the reason (``SearchGap``)."""
    gaps: Sequence[Gap] = ()
    """Unreadable messages, which ``count`` omits. Only the inspected part of the selection is checked."""
    summary: MessageSummary = field(default_factory=MessageSummary)
    """Counts and sizes of the selected messages by routing key.

    Partial if reading exceeds ``INSPECTION_TIMEOUT_S``.
    """


@dataclass(frozen=True, slots=True)
class ReplayTarget:
    """The destination of replayed messages: a queue, or an exchange with the original routing keys or ``key``."""

    vhost: str
    queue: str | None = None
    exchange: str | None = None
    key: str | None = None
    allows_alteration: bool = False
    """True if a message may lose properties, such as ``user_id``.

    If False, such a replay raises ``RequestRejected``.
    """
    is_readdressed: bool = False
    """True if the name of ``queue`` must become the only routing key of a message. On RabbitMQ, it always does."""


class Retained(ABC):
    """Browses and republishes a queue's message history (the messages that it keeps after they were consumed).

    All methods raise ``ClusterError`` and its subclasses, including ``NotFound`` for missing queues and
    positions.
    """

    @abstractmethod
    def page(
        self,
        queue: QueueKey,
        *,
        first: int | None,
        at: float | None,
        count: int,
        before: int | None = None,
        outcome: OutcomeFilter | None = None,
        max_bytes: int = PREVIEW_BYTES,
    ) -> History:
        """Return ``count`` messages of a queue's history, from offset ``first``, from time ``at``, or the newest.

        ``outcome`` filters the messages by state (such as acked), consumer or content; without ``first`` and
        ``at``, the search goes backward from position ``before``. A short page does not mean that there are no
        more: check the result's ``first`` and ``next``.
        """

    @abstractmethod
    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        """Return one message of a queue's history, with up to ``max_bytes`` of its body."""

    @abstractmethod
    def timeline(self, queue: QueueKey) -> Sequence[TimelineBucket]:
        """Return a histogram of a queue's message history by publish time, or nothing if the history is empty."""

    @abstractmethod
    def find(
        self, queue: QueueKey, selection: Selection, target: ReplayTarget | None, preview: int
    ) -> SelectionResult:
        """Count the messages in a queue's history that match ``selection``, and return the first ``preview`` ones.

        Raises ``NotFound`` if the replay destination ``target`` does not exist.
        """

    @abstractmethod
    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: Selection,
        target: ReplayTarget,
        rate: int,
    ) -> Replay:
        """Start or resume republishing the past messages of a queue that match ``selection`` in ``position_range``.

        If a replay named ``job`` is already running on the node, only its status is returned. ``rate`` is in
        messages per second, or 0 for unlimited. Raises ``OutcomeUnknown``.
        """

    @abstractmethod
    def replay_status(self, job: str, node: str) -> Replay:
        """Return a replay's progress. Raises ``NotFound`` if the node has restarted since it began."""

    @abstractmethod
    def replay_cancel(self, job: str, node: str) -> Replay:
        """Stop a replay, and wait for the messages in flight."""
