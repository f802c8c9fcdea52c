"""The state of a queue when a selection was bounded, so that no message can join that selection later."""

from __future__ import annotations

import base64
from itertools import accumulate, chain, pairwise
from typing import Final, NamedTuple, Self

import msgspec

from brokers.embedded.engine.control.api import Natural
from brokers.embedded.engine.control.protocol import bad_params
from brokers.embedded.engine.core.queue.intervals import IntervalSet

MAX_SNAPSHOT_RUNS: Final = 1000


class SelectionSnapshot(NamedTuple):
    stamp: int
    """Events after this time (ms) select no message."""
    kept: int
    """The history was complete from this position on."""
    exceptions: IntervalSet
    """The messages that the selected states treated differently from ready messages."""

    def encode(self) -> str:
        lengths = [high - low for low, high in pairwise(chain([0], *self.exceptions.runs()))]
        return base64.urlsafe_b64encode(msgspec.msgpack.encode([self.stamp, self.kept, *lengths])).decode()

    @classmethod
    def decode(cls, text: str) -> Self:
        """Parse the result of ``encode``, or raise ControlError ``bad-params``."""
        try:
            stamp, kept, *lengths = msgspec.msgpack.decode(base64.urlsafe_b64decode(text), type=list[Natural])
            bounds = list(accumulate(lengths[: 2 * MAX_SNAPSHOT_RUNS + 1]))
            return cls(stamp, kept, IntervalSet(0, zip(bounds[::2], bounds[1::2], strict=True)))
        except (ValueError, msgspec.DecodeError) as error:
            raise bad_params(f"invalid snapshot {text!r:.60}; select the messages again") from error
