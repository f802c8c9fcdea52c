"""An in-memory implementation of the dead-letter interface."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.dead_letters import (
    BatchResult,
    Bucket,
    DeadLetterGroup,
    DeadLetterQueue,
    DeadLetters,
    DeadLetterSummary,
    Message,
    RedriveTarget,
)
from brokers.domain.errors import NotFound
from brokers.domain.types import QueueKey
from tests.console.fakes.browser import is_selected

KEY = ("/", "orders.dead")


def make_dead_letter(position: int, group: str = "aa", body: str = '{"id": 1}', **headers: Any) -> Message:
    """Return a dead letter in the form that the adapter returns."""
    return {
        "position": position,
        "at": 1_700_000_000.0 + position,
        "state": "ready",
        "exchange": "",
        "routing_key": "orders.dead",
        "properties": {"message_id": str(position)},
        "headers": {"x-death": [{"queue": "orders", "reason": "rejected"}], **headers},
        "payload": body,
        "payload_encoding": "string",
        "payload_bytes": len(body),
        "truncated": False,
        "group": group,
        "cause": {"reason": "rejected", "queue": "orders", "routing_key": "order.new", "exception": group},
    }


class FakeDeadLetters(DeadLetters):
    """One dead-letter queue. The next redrive reports ``dead_lettered_again`` messages as dead-lettered again."""

    def __init__(self, *messages: Message) -> None:
        self.messages = {message["position"]: message for message in messages}
        self.calls: list[dict[str, Any]] = []
        self.dead_lettered_again = 0
        self.errors: list[Exception] = []
        self.max_classified = 50_000
        """Number of messages that are grouped by cause, starting from the oldest."""
        self.is_counting = False
        self.unreadable: dict[str, Any] = {}
        """The ``Groups`` fields that explain why the queue cannot be inspected."""
        self.returned_by_queue: dict[str, int] = {}
        """Number of redriven messages that were dead-lettered to each other queue."""

    def queues(self) -> tuple[DeadLetterQueue, ...]:
        return (DeadLetterQueue(*KEY, ("orders",), 1, True),)

    def groups(self, queue: QueueKey) -> DeadLetterSummary:
        if queue != KEY:
            raise NotFound(f"there is no queue {queue[1]!r}")
        if self.unreadable:
            return DeadLetterSummary((), 0, 0, len(self.messages), 0, (), **self.unreadable)
        by_group: dict[str, list[Message]] = {}
        for message in list(self.messages.values())[: self.max_classified]:
            by_group.setdefault(message["group"], []).append(message)
        rows = tuple(
            DeadLetterGroup(
                name,
                "rejected",
                "orders",
                "order.new",
                f"<b>{name}</b>",
                "JSON {id}",
                len(messages),
                messages[0]["position"],
                messages[0]["at"],
                messages[-1]["at"],
            )
            for name, messages in by_group.items()
        )
        end = max(self.messages, default=0) + 1
        count = len(self.messages)
        classified = min(count, self.max_classified)
        return DeadLetterSummary(
            rows,
            len(rows),
            classified,
            count,
            end,
            (Bucket(1_700_000_000.0, 60.0, count),),
            is_counting=self.is_counting,
        )

    def remaining(self, queue: QueueKey, run: str, selection: MessageSelection, removed: int | None) -> int:
        return len(self._select(selection, 0))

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
        self.calls.append(
            {
                "first": first,
                "onward": target,
                "was_interrupted": was_interrupted,
                "edit": edit,
                "watch": watch,
            }
        )
        taken = self._take(selection, first, min(count, 2))
        returned, self.dead_lettered_again = self.dead_lettered_again, 0
        originals = taken if edit else []
        next_position = taken[-1]["position"] + 1 if taken else None
        return BatchResult(
            next_position,
            len(taken),
            {},
            originals,
            returned,
            watch + returned,
            tuple(self.returned_by_queue),
            was_interrupted,
        )

    def count_returned(self, queue: QueueKey, run: str, watched: int, since: float) -> tuple[int, int]:
        total = self.returned_by_queue.get(queue[1], 0)
        return max(0, total - max(0, watched)), total

    def discard(
        self, queue: QueueKey, run: str, selection: MessageSelection, first: int, count: int
    ) -> BatchResult:
        taken = self._take(selection, first, count)
        return BatchResult(None, len(taken), {"held by consumers": 1})

    def _take(self, selection: MessageSelection, first: int, count: int) -> list[Message]:
        if self.errors:
            raise self.errors.pop()
        taken = self._select(selection, first)[:count]
        for message in taken:
            del self.messages[message["position"]]
        return taken

    def _select(self, selection: MessageSelection, first: int) -> list[Message]:
        return [
            message
            for position, message in sorted(self.messages.items())
            if first <= position and is_selected(selection, message)
        ]
