"""The stored state and the result of a migration or a rollback, and the result of the other steps."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, WrapSerializer

from brokers.features.migration.survey import Survey
from brokers.features.moves.controller import State
from brokers.features.moves.direction import QueueBaseline, QueueHistory
from brokers.features.moves.observation import RouteKey
from brokers.features.moves.progress import Progress
from brokers.framework.operations.results import Cursor, OmitIfNone, Result, StoredModel

LinkState = Literal["waiting", "moving", "moved"]
_BaselineOrEmpty = Annotated[
    QueueBaseline | None,
    BeforeValidator(lambda stored: stored or None),
    WrapSerializer(lambda baseline, serialize: serialize(baseline) if baseline else {}),
]


class BridgeState(StoredModel):
    """The state of one virtual host."""

    queues: dict[str, QueueHistory] = Field(default_factory=dict)
    """By ``RouteKey.id``."""
    shared: list[str] = Field(default_factory=list)
    """See ``Mirror``."""
    survey: Survey = Field(default_factory=Survey)


class RemainingQueue(StoredModel):
    """A queue or an exchange that has messages on the old side, or a problem."""

    vhost: str
    name: str
    left: int | None
    status: str


class RemainingClient(StoredModel):
    name: str | None
    peer: str
    user: str
    protocol: str
    vhost: str = ""


class MigrationCursor(Progress):
    started_at: OmitIfNone[float] = None
    """None until the definitions have been imported."""
    bridges: dict[str, BridgeState] = Field(default_factory=dict)
    """By virtual host."""
    unused_since: float | None = None
    """The time since which the old side has no clients."""
    links: OmitIfNone[LinkState] = None
    """None before the first poll."""
    queues: list[RemainingQueue] = Field(default_factory=list)
    clients: list[RemainingClient] = Field(default_factory=list)
    unreachable: list[str] = Field(default_factory=list)
    """The private queues that the other side cannot reach."""

    def load_state(self) -> State:
        histories = {
            RouteKey(vhost, route_id): history
            for vhost, bridge in self.bridges.items()
            for route_id, history in bridge.queues.items()
        }
        return State(histories, self)


class MigratedQueue(StoredModel):
    vhost: str
    name: str
    backlog: int
    """The most messages that the old side has had."""
    messages: int | None
    """The messages on the new side at the end."""
    failure: str
    baseline: _BaselineOrEmpty
    """Absent if the queue had consumers, so that its counts prove nothing."""


class StreamCopy(StoredModel):
    """The evidence that a stream was copied up to the offset ``end``."""

    vhost: str
    name: str
    end: int
    is_short: bool
    """True if the copy then had fewer messages than the stream. Later publishes to the copy would hide that."""


class MigrationResult(Result):
    vhosts: list[str]
    cluster: str
    """The name of the new side."""
    queues: list[MigratedQueue] = Field(default_factory=list)
    expired: list[str] = Field(default_factory=list)
    streams: list[StreamCopy] = Field(default_factory=list)
    notices: list[str] = Field(default_factory=list)


class PartialMigrationResult(Result):
    left: int | None
    links: LinkState | None


class PrepareCursor(Cursor):
    copied: int = 0
    """The definitions of earlier batches, which are no longer absent when the operation resumes."""


class PrepareResult(Result):
    copied: int
    rejected: dict[str, str] = Field(default_factory=dict)
    """The reasons, by definition."""
    surveys: dict[str, Survey] = Field(default_factory=dict)
    """By virtual host."""


class FinishResult(Result):
    report: list[str]
