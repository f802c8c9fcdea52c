"""Predicts the effect of a policy change on the messages that queues currently hold."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.queue_behavior import behavior_of, strictest_behavior
from brokers.domain.types import Queue
from brokers.embedded.engine.core.queue.settings import Overflow, QueueSettings


@dataclass(frozen=True, slots=True)
class PredictedLoss:
    """The messages that a queue would lose immediately after a policy change."""

    queue: Queue
    dropped: int = 0
    """The oldest messages that exceed the max length or size. An estimate for the size limit."""
    expired: int = 0
    """An upper bound on expired messages. Nonzero only if at least one would expire."""
    unused_for: float | None = None
    """For a queue without consumers, the idle seconds after which it would be deleted."""
    dead_lettered: bool = False
    """True if dropped and expired messages go to a dead-letter exchange."""

    def __bool__(self) -> bool:
        return bool(self.dropped or self.expired or self.unused_for is not None)


def matching_queues(matcher: PolicyMatcher, policy: PolicyRow, queues: Iterable[Queue]) -> list[Queue]:
    """Return the queues that ``policy`` may match, even if another policy takes precedence."""
    return [queue for queue in queues if matcher.applies(policy, queue) is not False]


def predict_losses(
    matcher: PolicyMatcher, queues: Iterable[Queue], before: Sequence[PolicyRow], after: Sequence[PolicyRow]
) -> list[PredictedLoss]:
    """Return the messages that ``queues`` could lose if the policies change from ``before`` to ``after``."""
    losses = []
    for queue in queues:
        old = behavior_of(queue, matcher.definition(queue, before))
        new = strictest_behavior(
            [behavior_of(queue, option) for option in matcher.possible_definitions(queue, after)]
        )
        if loss := _predict_loss(queue, old.settings, new.settings):
            losses.append(loss)
    return losses


def _predict_loss(queue: Queue, old: QueueSettings, new: QueueSettings) -> PredictedLoss:
    expires = new.expires if new.expires != old.expires and not queue.consumers else None
    return PredictedLoss(
        queue,
        max(0, _count_over_limit(queue, new) - _count_over_limit(queue, old)),
        max(0, _count_expired(queue, new) - _count_expired(queue, old)),
        None if expires is None else expires / 1000,
        new.dead_letter_exchange is not None,
    )


def _count_over_limit(queue: Queue, limits: QueueSettings) -> int:
    if limits.overflow is not Overflow.DROP_HEAD:
        return 0  # New publishes are rejected, and existing messages stay.
    ready, bytes = _count_removable(queue), queue.bytes or 0
    max_messages = ready if limits.max_length is None else limits.max_length
    size = limits.retention_bytes if limits.stream else limits.max_bytes
    if size is not None and bytes > size:
        max_messages = min(max_messages, ready * size // bytes)
    return max(0, ready - max_messages)


def _count_expired(queue: Queue, limits: QueueSettings) -> int:
    max_age_ms = limits.retention if limits.stream else limits.ttl
    return (
        _count_removable(queue)
        if max_age_ms is not None and 1000 * (queue.oldest_age or 0) >= max_age_ms
        else 0
    )


def _count_removable(queue: Queue) -> int:
    """Return how many of a queue's messages a TTL or length limit could remove, or 0 if that is unknown."""
    return (queue.messages if queue.type == "stream" else queue.ready) or 0
