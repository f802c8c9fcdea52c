"""Control API rows for messages, message traces, dead letters, replays and live tails. See ``rows``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, TypedDict

from brokers.embedded.engine.control.message_outcomes import DISPOSITIONS, Disposition
from brokers.embedded.engine.control.open_literal import OpenLiteral
from brokers.embedded.engine.core.formats import Since

ReportedHistoryLimit = OpenLiteral["none", "size", "age", "disk", "memory", "backlog", "unknown"]
"""See ``HistoryLimit``."""


class Receiver(TypedDict, total=False):
    """The consumer that received a message. If only ``node`` is set, it is an unidentified client of that node."""

    node: str
    tag: str
    connection: str
    """The connection name, if the client set one."""
    peer: str
    user: str
    auto_ack: bool
    get: bool
    """True if the message was fetched with ``basic.get``."""


class TraceStep(TypedDict):
    """One event in a message trace."""

    event: str
    at: float
    before: bool
    """True if the event happened at an unknown time before ``at``."""
    by: Receiver | None


class Message(TypedDict, total=False):
    """A message that a queue holds or retains. Times are Unix seconds, or None if unknown."""

    position: int
    place: int
    """The distance from the head of the queue, for brokers whose positions are not meaningful to users."""
    at: float | None
    state: Annotated[Literal["ready", "scheduled", "unacked", "dying", "settled"], Since(19, ("scheduled",))]
    """The console sets ``scheduled``. See ``is_scheduled``."""
    held_by: Receiver | None
    """The consumer of an unacked message, which received it at ``delivered_at``."""
    delivered_at: float
    due: float
    """When the message leaves its delayed exchange, or when its queue releases it or has released it."""
    is_scheduled: bool
    """True if the queue withholds the message until ``due``. Its ``state`` is ``ready``, for consoles of 1.0.0."""
    is_revoked: bool
    """True if the message is a canceled Celery task, which the worker that receives it will discard."""
    redelivered: bool | None
    exchange: str
    routing_key: str
    properties: Mapping[str, object]
    headers: Mapping[str, object]
    wire_headers: str
    """The encoded header table in base64, which has the widths of numbers. Only exports have it."""
    payload: str
    payload_encoding: Literal["string", "base64"]
    payload_bytes: int
    """The size of the whole body, even if ``payload`` is ``truncated``."""
    truncated: bool
    masked: bool
    """Set by the console if this is not the original. ``payload`` is then decoded text in any case."""

    group: str
    """The ID of the group of dead letters that have the same ``cause``."""
    cause: Mapping[str, str]

    settle_reason: str | None
    """Why the message left its queue: one of ``OUTCOMES``. This field and the following ones need a trace."""
    disposition: Annotated[Disposition | None, Since(19, DISPOSITIONS)]
    outcome: str
    """As in 1.0.0: the state, or the last event. After ``dead_lettered``, ``reason`` is the preceding one."""
    reason: str | None
    holder: str | None
    """The node whose client has received the message and not acknowledged it yet."""
    returned: int | None
    """The number of times the message was requeued."""
    settled_at: float | None
    settled_by: Receiver | None
    steps: Sequence[TraceStep]
    steps_left_out: int
    """The number of events omitted from the middle of ``steps``."""
    complete: bool
    """True if the trace contains all events of the message."""


@dataclass(frozen=True, slots=True)
class DeadLetterQueue:
    """A queue that is the dead-letter target of other queues, or whose oldest message is a dead letter."""

    vhost: str
    name: str
    sources: tuple[str, ...]
    """A sample of the queues that dead-letter into this one. ``source_count`` is their total number."""
    source_count: int
    holds_dead: bool

    @property
    def key(self) -> tuple[str, str]:
        return self.vhost, self.name


@dataclass(frozen=True, slots=True)
class DeadLetterGroup:
    """Dead letters with the same cause. ``#`` replaces numbers and IDs, except in an exception that all share."""

    id: str
    reason: str
    queue: str
    """The queue from which the messages were dead-lettered."""
    routing_key: str
    exception: str
    shape: str
    count: int
    position: int
    """The position of the oldest message."""
    oldest: float | None
    newest: float | None
    """Unix seconds, or None if unknown."""
    task: str = ""
    """The name of the Celery task, if the messages are tasks."""


@dataclass(frozen=True, slots=True)
class Bucket:
    """The number of messages that arrived in the ``seconds`` after ``at``."""

    at: float
    seconds: float
    count: int


@dataclass(frozen=True, slots=True)
class DeadLetterSummary:
    """The most common dead-letter causes in a queue, computed from its ``counted`` messages.

    ``end`` is the queue offset of the next message to arrive.
    """

    groups: tuple[DeadLetterGroup, ...]
    group_count: int
    counted: int
    messages: int
    end: int
    over_time: tuple[Bucket, ...]
    unreadable_reason: str = ""
    """Why the messages cannot be read or selected, or an empty string if they can."""
    remedy_policy: Mapping[str, Any] = field(default_factory=dict)
    """The policy keys that would make the messages readable. Empty if no policy helps."""
    is_counting: bool = False
    """True if a later call will cover more messages."""


@dataclass(frozen=True, slots=True)
class TimelineBucket:
    """A time range of a queue's history, in which the messages at positions [first, end) were published.

    ``settled`` is the number of them that have left the queue.
    """

    at: float
    until: float
    first: int
    end: int
    settled: int

    @property
    def published(self) -> int:
        """The number of messages published in the time range."""
        return self.end - self.first


@dataclass(frozen=True, slots=True)
class HistoryReach:
    """The newest ``messages`` of a queue, all of which it retains, and what decides their number."""

    messages: int
    bytes: int
    """Their size as the size limit counts it, with routes and properties."""
    oldest_at: float | None
    age_s: float | None
    """When the oldest of them arrived. None if there is none, or if it cannot be read."""
    limit: ReportedHistoryLimit
    max_bytes: int | None
    max_age_s: float | None
    """The configured limits, or None for no limit."""


@dataclass(frozen=True, slots=True)
class Replay:
    """The progress of a replay.

    Attributes:
        cursor: All messages before this position have been processed.
        published: Messages before the cursor that were published since the replay was last started.
        unroutable: Messages that matched no queue.
        gone: Messages that retention removed before the replay reached them.
        waiting: The reason why the replay is stalled, if it is.
    """

    node: str
    state: Literal["running", "done", "failed", "cancelled"]
    cursor: int
    end: int
    published: int
    unroutable: int
    gone: int
    waiting: str
    error: str
    unreadable: int = 0
    """Messages that RabbitMQ could not deliver over AMQP 0-9-1. They may or may not match the selection."""
    id: str = ""
    is_fenced: bool = False
    """True if a later runner replaces this one, and continues from any checkpoint without repeating a message."""
    possible_duplicates: int = 0
    """Messages that were published although a queue had forgotten whether an earlier runner stored them."""
    published_ahead: tuple[tuple[int, int], ...] = ()
    """On RabbitMQ, the ranges of positions after the cursor that were published."""


@dataclass(frozen=True, slots=True)
class TailBatch:
    """The sampled ``messages``, oldest first, out of the ``seen`` that passed since the previous read."""

    messages: Sequence[Message] = ()
    seen: int = 0
    unmatched: int = 0
    """The number of messages that were searched and did not match."""
    search_gaps: Mapping[str, int] = field(default_factory=dict)
    silent: Sequence[str] = ()
    """The nodes whose messages are neither sampled nor counted."""

    @property
    def skipped(self) -> int:
        """The number of messages that were left out because of a limit. They may or may not match."""
        return self.seen - self.unmatched - len(self.messages)


@dataclass(frozen=True, slots=True)
class DelayedSummary:
    """The messages that wait in a delayed exchange. Values that the broker does not report are None."""

    messages: int | None
    bytes: int | None = None
    end: int = 0
    """The position of the next message to arrive."""
    next: float | None = None
    """The Unix time at which the first message is due."""
    last: float | None = None
    blocked_targets: Sequence[str] = ()
    """The full or fenced queues for which due messages are waiting."""
    unreadable_reason: str = ""
    """Why the messages cannot be read or released, or an empty string if they can."""
    deduplicated: int | None = None
    """The number of messages that were dropped as duplicates on arrival, since the last leader change."""


@dataclass(frozen=True, slots=True)
class ScheduleSummary:
    """The messages that wait for their due times, in a queue or a delayed exchange. Times are Unix seconds."""

    messages: int
    first_due: float | None
    last_due: float | None
    counts: Sequence[int]
    """The messages that are due before the first bound, between each two bounds, and from the last bound on."""
    is_complete: bool
    """False while the leader has not read the due times of all messages. A standby never reads delays."""
