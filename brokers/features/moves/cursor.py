"""The stored state and the results of moves."""

from __future__ import annotations

from typing import NamedTuple

from pydantic import Field

from brokers.features.moves.controller import State
from brokers.features.moves.delays import Release
from brokers.features.moves.direction import Outage, QueueBaseline, QueueHistory
from brokers.features.moves.observation import RouteKey
from brokers.features.moves.progress import Progress
from brokers.framework.operations.results import OmitIfNone, Result


class ProgressRow(NamedTuple):
    """A queue on the operation's page."""

    name: str
    messages: int | None
    status: str


class MoveCursor(Progress):
    """The controller's state, with one key for each field of ``QueueHistory`` that a move needs, by queue name."""

    failed: dict[str, str] = Field(default_factory=dict)
    outages: dict[str, Outage] = Field(default_factory=dict)
    baselines: dict[str, QueueBaseline] = Field(default_factory=dict)
    limits: dict[str, int | None] = Field(default_factory=dict)
    """It has every queue that has had a shovel."""
    busy: list[str] = Field(default_factory=list)
    """The queues that had messages to move at the last poll."""
    interrupted: list[str] = Field(default_factory=list)
    releases: dict[str, Release] = Field(default_factory=dict)
    rows: OmitIfNone[list[ProgressRow]] = None
    """The queues that are not idle. None before the first poll."""

    @property
    def has_polled(self) -> bool:
        return self.rows is not None

    def list_rows(self) -> list[ProgressRow]:
        """Return the failed queues with their errors, then the non-empty or used queues with their clients."""
        failed = [ProgressRow(name, None, reason) for name, reason in self.failed.items()]
        return failed + (self.rows or [])

    def load_state(self, vhost: str) -> State:
        busy = set(self.busy)
        interrupted = set(self.interrupted)
        names = busy.union(interrupted, self.failed, self.outages, self.baselines, self.limits, self.releases)
        histories = {
            RouteKey(vhost, name): QueueHistory(
                failure=self.failed.get(name),
                outage=self.outages.get(name),
                baseline=self.baselines.get(name),
                release=self.releases.get(name),
                has_had_shovel=name in self.limits,
                limit=self.limits.get(name),
                is_interrupted=name in interrupted,
                movable=1 if name in busy else 0,
            )
            for name in names
        }
        return State(histories, self)

    def save_state(self, state: State) -> None:
        self.set_progress(state.progress)
        histories = {key.id: history for key, history in state.histories.items()}
        self.failed = {name: item.failure for name, item in histories.items() if item.failure}
        self.outages = {name: item.outage for name, item in histories.items() if item.outage}
        self.baselines = {name: item.baseline for name, item in histories.items() if item.baseline}
        self.limits = {name: item.limit for name, item in histories.items() if item.has_had_shovel}
        self.busy = [name for name, item in histories.items() if item.movable and not item.failure]
        self.interrupted = sorted(name for name, item in histories.items() if item.is_interrupted)
        self.releases = {name: item.release for name, item in histories.items() if item.release}


class MoveVHostCursor(MoveCursor):
    queues: OmitIfNone[int] = None
    """The number of planned queues."""
    conflicts: OmitIfNone[list[str]] = None
    """The definitions that the destination rejected. None before their import."""


class MoveResult(Result):
    cluster: str
    """The name of the destination."""
    failed: dict[str, str] = Field(default_factory=dict)
    baselines: dict[str, QueueBaseline] = Field(default_factory=dict)
    interrupted: list[str] = Field(default_factory=list)
    """The queues that can have duplicates."""


class MoveQueueResult(MoveResult):
    to: str
    """The destination queue."""


class MoveVHostResult(MoveResult):
    queues: int
    left: int | None = None
    conflicts: list[str] = Field(default_factory=list)


class PartialMoveResult(Result):
    """The result of a canceled or failed move. Its values are None if it ended before its first poll."""

    left: int | None
    interrupted: list[str] | None


class PartialMoveVHostResult(PartialMoveResult):
    queues: int | None
    failed: dict[str, str] | None
    conflicts: list[str] | None
