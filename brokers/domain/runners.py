"""The runner of an operation, through which the adapters fence its predecessors.

A process that was presumed dead can wake up after another one has taken over. Every adapter therefore asks the
current ``Runner`` before it changes a cluster:

- The embedded broker gets the runner's term with its messages. Each queue rejects earlier terms, and reports which
  messages it has stored, so a takeover repeats none.
- RabbitMQ cannot store a term. The runner records each batch before it is sent, which only the lease holder can do.
  A takeover repeats, counts and marks only these messages.
- Any other change, such as the start of a shovel, is preceded by a check of the lease.

See docs/design/operations.md#runners.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Self

import msgspec


class InFlight(msgspec.Struct, frozen=True, omit_defaults=True):
    """The messages that may have been published although no checkpoint counts them."""

    ids: dict[str, list[int]] = {}
    """The messages that the runner has sent itself, by their source."""
    removed: list[int] = []
    """The positions of the messages that have also left their source."""
    on_broker: int = 0
    """The number of messages that a node had published for the runner when it was stopped."""

    @classmethod
    def load(cls, stored: Mapping[str, Any] | None) -> Self:
        return msgspec.convert(stored or {}, cls)

    @property
    def count(self) -> int:
        return sum(map(len, self.ids.values())) + len(self.removed) + self.on_broker


class Superseded(Exception):
    """Another process has taken over the operation, or it has ended.

    This is no ``ClusterError``, so that no retry or cleanup of the operation handles it.
    """


class Runner:
    """One process's right to run an operation. This base class stores nothing, and cannot be superseded.

    Attributes:
        operation: Identifies the operation among those of all consoles. Empty outside an operation.
        started: The operation's creation, in Unix nanoseconds.
        term: Increases with each attempt and retry. It is a Unix time in nanoseconds, or later.
        possible_duplicates: The copies that were published although an earlier one may exist.
        in_flight_on_broker: See ``InFlight.on_broker``.
    """

    def __init__(
        self,
        operation: str = "",
        started: int = 0,
        in_flight: InFlight | None = None,
        possible_duplicates: int = 0,
        *,
        has_unknown_predecessor: bool = False,
    ) -> None:
        """With ``has_unknown_predecessor``, an interrupted process of release 1.0.0 may have sent any message."""
        self.operation = operation
        self.started = started
        self.term = started
        self.possible_duplicates = possible_duplicates
        self._has_unknown_predecessor = has_unknown_predecessor
        in_flight = in_flight or InFlight()
        self.in_flight_on_broker = in_flight.on_broker
        self._in_flight = defaultdict(set, {source: set(ids) for source, ids in in_flight.ids.items()})
        self._confirmed: defaultdict[str, set[int]] = defaultdict(set)
        """The part of ``_in_flight`` that the next checkpoint accounts for."""
        self._removed = set(in_flight.removed)
        self._reported_removed: set[int] = set()
        """The part of ``_removed`` that the next checkpoint accounts for."""
        self._published: defaultdict[str, set[int]] = defaultdict(set)
        self._published_earlier: defaultdict[str, set[int]] = defaultdict(set)
        """The messages of this and of earlier terms. One reappears if a crash of RabbitMQ loses its ack."""
        self._repeated: set[int] = set()

    @classmethod
    def create_unstored(cls) -> Self:
        """Return the runner of an operation that has no row in the database."""
        return cls(secrets.token_hex(8), time.time_ns())

    def check_lease(self) -> None:
        """Raise ``Superseded`` unless this process still runs the operation."""

    def _save(self) -> None:
        """Store ``in_flight`` and ``possible_duplicates``, or raise ``Superseded``."""

    @property
    def in_flight(self) -> InFlight:
        return InFlight(
            ids={source: sorted(ids) for source, ids in self._in_flight.items() if ids},
            removed=sorted(self._removed),
            on_broker=self.in_flight_on_broker,
        )

    def begin_publish(self, source: str, ids: Iterable[int]) -> set[int]:
        """Record a batch before it is sent to a broker that stores no terms. Raises ``Superseded``.

        Return the ``ids`` that may have been published already.
        """
        batch = set(ids)
        self._repeated = batch & (self._in_flight[source] | self._published_earlier[source])
        self._published_earlier[source] -= batch
        if self._has_unknown_predecessor:
            self._repeated = batch
        self.possible_duplicates += len(self._repeated)
        self._in_flight[source] |= batch
        if batch:
            self._save()
        return self._repeated

    def end_publish(self, source: str, confirmed: Iterable[int], rejected: Iterable[int] = ()) -> None:
        """Record the outcome of the last batch. No queue has stored the ``rejected``. The others stay in doubt."""
        confirmed = set(confirmed)
        rejected = set(rejected)
        self._confirmed[source] |= confirmed
        self._published[source] |= confirmed
        self.possible_duplicates -= len(rejected & self._repeated)
        self._in_flight[source] -= rejected - self._repeated
        if rejected:
            self._save()

    def record_removal(self, source: str, positions: Iterable[int]) -> None:
        """Record that the confirmed messages, which had ``positions``, have left their source."""
        self._in_flight[source] -= self._confirmed.pop(source, set())
        self._reported_removed.update(positions)
        self._removed |= self._reported_removed
        self._save()

    def take_unreported_removals(self) -> int:
        """Return the number of messages that earlier terms have removed. The next checkpoint must count them."""
        unreported = self._removed - self._reported_removed
        self._reported_removed |= unreported
        return len(unreported)

    def start_term(self, term: int) -> None:
        """Return to the last checkpoint. The messages that were confirmed since then stay in doubt."""
        self.term = term
        for source, published in self._published.items():
            self._published_earlier[source] |= published
        self._published.clear()
        self._confirmed.clear()
        self._reported_removed.clear()

    def record_checkpoint(self) -> None:
        for source, confirmed in self._confirmed.items():
            self._in_flight[source] -= confirmed
        self._confirmed.clear()
        self._removed -= self._reported_removed
        self._reported_removed.clear()


_current: ContextVar[Runner | None] = ContextVar("runner", default=None)


def current_runner() -> Runner:
    """Return the runner of the operation that this thread executes, or else one without an ``operation``."""
    return _current.get() or Runner()


@contextmanager
def run_as(runner: Runner) -> Iterator[None]:
    token = _current.set(runner)
    try:
        yield
    finally:
        _current.reset(token)
