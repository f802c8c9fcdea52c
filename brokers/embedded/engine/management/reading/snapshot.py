"""The state of a queue when a selection was bounded, so that no message can join that selection later."""

from __future__ import annotations

import base64
from dataclasses import replace
from itertools import accumulate, chain, pairwise
from typing import ClassVar, Final, NamedTuple, Self

import msgspec

from brokers.embedded.engine.control.api import Natural
from brokers.embedded.engine.control.message_outcomes import Disposition
from brokers.embedded.engine.control.message_selection import MessageSelection
from brokers.embedded.engine.control.protocol import bad_params
from brokers.embedded.engine.core.queue.intervals import IntervalSet

MAX_SNAPSHOT_RUNS: Final = 1000


class NewerCriteria(msgspec.Struct, frozen=True, omit_defaults=True):
    """The criteria that the workers of 1.0.0 drop from a stored selection. They do pass its snapshot on."""

    SINCE_FORMAT: ClassVar[int] = 19
    dispositions: tuple[Disposition, ...] = ()
    settled_before: float | None = None
    due_since: float | None = None
    due_before: float | None = None

    @classmethod
    def of(cls, selection: MessageSelection) -> Self:
        return cls(
            selection.dispositions, selection.settled_before, selection.due_since, selection.due_before
        )

    def restore(self, selection: MessageSelection) -> MessageSelection:
        if NewerCriteria.of(selection) != NewerCriteria():
            return selection
        return replace(selection, **msgspec.structs.asdict(self))


class SelectionSnapshot(NamedTuple):
    stamp: int
    """Events after this time (ms) select no message."""
    kept: int
    """The history was complete from this position on."""
    exceptions: IntervalSet
    """The messages that the selected states treated differently from ready messages."""
    newer_criteria: NewerCriteria | None
    """None if the selection was bounded before the cluster had format 19."""

    def encode(self) -> str:
        lengths = [high - low for low, high in pairwise(chain([0], *self.exceptions.runs()))]
        items: list[int | NewerCriteria] = [self.stamp, self.kept, *lengths]
        if self.newer_criteria is not None:
            items.append(self.newer_criteria)
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(items)).decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse the result of ``encode``, or raise ControlError ``bad-params``."""
        try:
            items = msgspec.msgpack.decode(base64.urlsafe_b64decode(text), type=list[Natural | NewerCriteria])
            stamp, kept, *lengths = (item for item in items if isinstance(item, int))
            criteria = next((item for item in items if isinstance(item, NewerCriteria)), None)
            bounds = list(accumulate(lengths[: 2 * MAX_SNAPSHOT_RUNS + 1]))
            return cls(stamp, kept, IntervalSet(0, zip(bounds[::2], bounds[1::2], strict=True)), criteria)
        except (ValueError, msgspec.DecodeError) as error:
            raise bad_params(f"invalid snapshot {text!r:.60}; select the messages again") from error
