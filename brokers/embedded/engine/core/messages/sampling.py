"""Samples passing messages for a live tail, within fixed limits of memory and CPU time.

``Sampler`` runs on the publish path and only keeps references to the newest messages. ``select`` applies the search
later, outside that path. See docs/design/messages.md#live-tails.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from brokers.embedded.engine.core.messages.search import MessageSearch

MAX_SELECTED_MESSAGES: Final = 25
MAX_SELECTED_BYTES: Final = 128 << 10
"""A selection ends with the message whose header and shown body reach this total."""
MAX_SHOWN_BODY_BYTES: Final = 16 << 10
MAX_CANDIDATES: Final = 5_000
"""The number of messages that are kept for a search between two reads."""
MAX_BUFFERED_BYTES: Final = 2 << 20
MAX_SEARCHED_BODY_BYTES: Final = 1 << 20
"""Larger messages are skipped by a tail that has a search, because one of them would displace all others."""


class SampledMessage(NamedTuple):
    """A message and the Unix time at which it passed. Without a search, ``body`` is already truncated."""

    at: float
    route: bytes
    header: bytes
    body: bytes

    @property
    def size(self) -> int:
        return len(self.route) + len(self.header) + len(self.body)


class Sampler:
    """Counts the messages that pass one point, and keeps the newest. ``clock`` returns the Unix time."""

    def __init__(self, search: MessageSearch, clock: Callable[[], float]) -> None:
        self.search = search
        self._clock = clock
        self._max_messages = MAX_CANDIDATES if search else MAX_SELECTED_MESSAGES
        self._max_body_bytes = MAX_SEARCHED_BODY_BYTES if search else MAX_SHOWN_BODY_BYTES
        self._messages: deque[SampledMessage] = deque()
        self._bytes = self._seen = 0

    def offer(self, route: bytes, header: bytes, body: bytes | memoryview) -> None:
        """Record a passing message."""
        self._seen += 1
        if len(body) > self._max_body_bytes:
            if self.search:
                return
            body = body[: self._max_body_bytes]
        messages = self._messages
        messages.append(SampledMessage(self._clock(), route, header, bytes(body)))
        self._bytes += len(route) + len(header) + len(body)
        while len(messages) > self._max_messages or self._bytes > MAX_BUFFERED_BYTES:
            self._bytes -= messages.popleft().size

    def take(self) -> tuple[int, Sequence[SampledMessage]]:
        """Return the number of messages since the last call, and those that were kept, oldest first."""
        taken = self._seen, self._messages
        self._messages = deque()
        self._bytes = 0
        self._seen = 0
        return taken


@dataclass(slots=True)
class Selection:
    """The sampled messages that match a live tail's search, oldest first, and the number that it rejected.

    ``gaps`` counts the rejected messages that could not be searched completely, by ``SearchGap``.
    """

    messages: list[SampledMessage] = field(default_factory=list)
    unmatched: int = 0
    gaps: Counter[str] = field(default_factory=Counter)


def select(
    candidates: Sequence[SampledMessage], search: MessageSearch, has_time: Callable[[], bool]
) -> Selection:
    """Select the newest matching messages, until a limit is reached or ``has_time`` returns false.

    This may decompress bodies: do not call it on an event loop.
    """
    selection = Selection()
    size = 0
    for message in reversed(candidates):
        if len(selection.messages) >= MAX_SELECTED_MESSAGES or size >= MAX_SELECTED_BYTES or not has_time():
            break
        is_match, gap = search.examine(message.route, message.header, message.body)
        if is_match:
            shown = message._replace(body=message.body[:MAX_SHOWN_BODY_BYTES])
            selection.messages.append(shown)
            size += shown.size
        else:
            selection.unmatched += 1
            if gap is not None:
                selection.gaps[gap] += 1
    selection.messages.reverse()
    return selection


class TimeAllowance:
    """A token bucket that limits the CPU time of searches. It can go negative: a message is searched as a whole."""

    MAX_BURST_S: Final = 1.0
    """Unused allowance accumulates for at most this long."""

    def __init__(self, now: float) -> None:
        self._refilled_at = now - self.MAX_BURST_S
        self._balance = 0.0

    def refill(self, now: float, share: float) -> float:
        """Credit the fraction ``share`` of the time since the last call, and return the available CPU seconds."""
        self._balance = min(self._balance + (now - self._refilled_at) * share, self.MAX_BURST_S * share)
        self._refilled_at = now
        return self._balance

    def spend(self, seconds: float) -> None:
        self._balance -= seconds
