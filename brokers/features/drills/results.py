"""The measurements of a drill, as they are stored in its cursor and its result."""

from __future__ import annotations

from brokers.framework.operations.results import OmitIfNone, Result, StoredModel


class ProbeMetrics(StoredModel):
    """Probe statistics. The gaps are the longest times without a confirm or a delivery since the fault.

    A confirm gap that was still open when probing ended also counts. ``duplicated`` counts repeated
    deliveries of a message, and ``unflagged`` the ones that lacked the redelivered flag.
    """

    confirmed: int
    delivered: int
    lost: int
    duplicated: int
    unflagged: int
    unavailable_ms: float
    delivery_gap_ms: float


class ProbeQueueResult(ProbeMetrics):
    leader: str
    is_affected: bool
    """True if the faulted node led the probe queue."""
    last_error: str


class StageResult(StoredModel):
    """The outcome of the fault on one node."""

    node: str
    fault: str
    started: float
    ended: float
    recovered: bool
    problem: str
    catch_up_s: float | None
    probes: list[ProbeQueueResult]


class QueueStageResult(StageResult):
    """The only stage of the drill of a queue."""

    leader: str | None
    """The queue's leader after the fault, if it is known."""


class Versions(StoredModel):
    console: OmitIfNone[str] = None
    nodes: OmitIfNone[dict[str, str | None]] = None


class Check(StoredModel):
    """The comparison of one measurement with its limit."""

    label: str
    limit: str
    measured: str
    met: bool


class ObjectiveVerdict(StoredModel):
    met: bool
    checks: list[Check]


class DrillMetrics(ProbeMetrics):
    """The summed message counts and the worst times of the tested nodes. It is the result of an aborted drill."""

    other_nodes_ms: float | None
    """The worst downtime of the queues that other nodes led, or None if none were probed."""
    catch_up_s: float | None
    stages: list[QueueStageResult | StageResult]
    planned: int
    """The number of nodes to test."""
    versions: Versions


class DrillResult(DrillMetrics, Result):
    fault: str
    node: str | None
    stopped: str
    """The node that did not recover and its problem, or an empty string."""
    objective: OmitIfNone[dict[str, int | float | None]] = None
    """A copy of the ``Objective`` in the parameters."""
    verdict: OmitIfNone[ObjectiveVerdict] = None


class QueueDrillResult(DrillResult):
    leader: str | None
