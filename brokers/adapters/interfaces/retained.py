"""The adapter interface for message history: the messages that a queue keeps after they were consumed.

Users can browse these "retained" messages and replay them, which publishes copies.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.domain.errors import RequestRejected
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control.api import Timeline as Timeline
from brokers.embedded.engine.control.message_outcomes import DISPOSITIONS as DISPOSITIONS
from brokers.embedded.engine.control.message_outcomes import FORMER_OUTCOMES as FORMER_OUTCOMES
from brokers.embedded.engine.control.message_outcomes import OUTCOMES as OUTCOMES
from brokers.embedded.engine.control.message_outcomes import UNSETTLED_STATES as UNSETTLED_STATES
from brokers.embedded.engine.control.message_outcomes import Disposition as Disposition
from brokers.embedded.engine.control.message_outcomes import current_name as current_name
from brokers.embedded.engine.control.message_rows import HistoryReach as HistoryReach
from brokers.embedded.engine.control.message_rows import Message, Replay
from brokers.embedded.engine.control.message_rows import Receiver as Receiver
from brokers.embedded.engine.control.message_rows import TimelineBucket as TimelineBucket
from brokers.embedded.engine.control.rows import name_consumer as name_consumer

PREVIEW_BYTES: Final = 1024
"""The number of body bytes shown per message in a list."""
UNREPORTED_OUTCOME: Final = "untold"
"""The outcome shown for a past message if the broker does not report whether it was acked, rejected or expired."""


def outcome_of(row: Message) -> tuple[str, Disposition | None]:
    """Return a message's state or the reason why it left its queue, and where it went."""
    if (reason := row.get("settle_reason")) is not None:
        return reason, row["disposition"]
    outcome = row.get("outcome") or row.get("state", "ready")
    if outcome == "dead_lettered":  # The row is from a node of 1.0.0.
        return current_name(row.get("reason") or "unknown"), "dead_lettered"
    return current_name(outcome), None


class HistoryNotEnabled(RequestRejected):
    """Message history is not recorded for this queue, but can be enabled (see ``histories``)."""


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
    def message(self, queue: QueueKey, position: int, max_bytes: int) -> Message:
        """Return one message of a queue's history, with up to ``max_bytes`` of its body."""

    @abstractmethod
    def timeline(self, queue: QueueKey) -> Timeline:
        """Return a histogram of a queue's message history by publish time, and the history's reach if known."""

    @abstractmethod
    def check_target(self, queue: QueueKey, target: ReplayTarget) -> None:
        """Raise ``NotFound`` if the destination of a replay does not exist."""

    @abstractmethod
    def replay(
        self,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: MessageSelection,
        target: ReplayTarget,
        rate: int,
        published: Sequence[tuple[int, int]] = (),
    ) -> Replay:
        """Start or resume republishing the past messages of a queue that match ``selection`` in ``position_range``.

        This replaces the replays of the operation's earlier runners. ``rate`` is in messages per second, or 0 for
        unlimited. ``published`` is the ``published_ahead`` of the last checkpoint. Raises ``OutcomeUnknown``.
        """

    @abstractmethod
    def replay_status(self, job: str, node: str, saved: int = 0) -> Replay:
        """Return a replay's progress. Raises ``NotFound`` if the node has restarted since it began.

        A replay that ``is_fenced`` needs the cursor of the last checkpoint in ``saved``, and stays close to it.
        """

    @abstractmethod
    def replay_cancel(self, job: str, node: str) -> Replay:
        """Stop a replay, and wait for the messages in flight."""
