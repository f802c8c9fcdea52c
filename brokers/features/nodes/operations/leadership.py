"""Operations on queue leaders: failover of a single queue, and rebalancing across nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable, Sequence
from statistics import median
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.nodes import Balance
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.domain.types import Queue, Replica
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    WRITES_QUEUES,
    BackgroundOperation,
    Job,
    OperationType,
    Plan,
    PreconditionFailed,
    QueueOperation,
    Report,
    Step,
    refuse_if,
)
from brokers.framework.operations.cluster_checks import (
    ELECTION_TIMEOUT_S,
    POLL_INTERVAL_S,
    check_can_transfer,
    eligible_leaders,
    leadership_problem,
)
from brokers.framework.operations.parameters import Name, Parameters, QueueParameters
from brokers.framework.operations.readback import METADATA_TIMEOUT_S, differences
from brokers.framework.operations.results import Cursor, Result
from brokers.system import clock
from brokers.text.formatting import millis
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural, gettext_lazy
from brokers.text.translatable import gettext as _

LAG_WARNING_ENTRIES: Final = 10_000
"""A replica this many entries behind makes the queue wait noticeably while it catches up."""


class FailoverParameters(QueueParameters):
    target: Name | None = Field(
        default=None, description="Node of the new leader. Default: the most up-to-date follower."
    )


class FailoverResult(Result):
    source: str | None = Field(validation_alias="from", serialization_alias="from")
    target: str = Field(validation_alias="to", serialization_alias="to")
    unavailable_ms: float | None
    term: int


class Failover(QueueOperation[FailoverParameters, FailoverResult]):
    """Transfers the leadership of one queue to another replica.

    It is refused where the broker cannot transfer leadership. Forcing an election by deleting the leader's replica
    is no substitute: it lowers redundancy, permanently if the console fails before it adds the replica again.
    """

    name: ClassVar[str] = "failover"
    title = gettext_lazy("Failover")
    access = WRITES_QUEUES
    parameter_model = FailoverParameters
    result_model = FailoverResult
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: FailoverParameters
    ) -> Plan[FailoverParameters]:
        queue = cluster.queue(params.vhost, params.name)
        basis = {"leader": queue.leader, "term": queue.term}
        candidates = eligible_leaders(cluster.status().nodes, queue)
        refuse_if(cluster.unsupported_capabilities_for(queue).get("transfer_leadership"))
        check_can_transfer(queue)
        if not candidates:
            raise PreconditionFailed(
                _("The other replicas are on drained nodes. Return a node to service first.")
            )
        requested = params.target
        target = next((replica for replica in candidates if replica.node == requested), None)
        if requested and target is None:
            names = ", ".join(replica.node for replica in candidates)
            raise PreconditionFailed(
                _("%(node)s has no running follower of this queue; choose one of: %(names)s.")
                % {"node": requested, "names": names}
            )
        target = target or candidates[0]
        values = {"source": queue.leader, "target": target.node, "distance": _describe_lag(target)}
        transfer_text = _("Leadership will move from %(source)s to %(target)s, which %(distance)s.")
        if _needs_stream_restart(row, queue):
            transfer_text = _(
                "RabbitMQ will restart the stream with %(target)s as the preferred leader. Under heavy "
                "traffic, a more up-to-date replica may be elected instead, including %(source)s."
            )
        lines = [
            transfer_text % values,
            _describe_downtime(row),
            _describe_client_impact(row, queue),
            _("No confirmed messages will be lost: all replicas keep their data."),
        ]
        warnings = []
        if (target.lag or 0) >= LAG_WARNING_ENTRIES:
            warnings.append(
                _(
                    "%(node)s is %(lag)s entries behind and must catch up first. Publisher confirms are "
                    "delayed until then."
                )
                % {"node": target.node, "lag": f"{target.lag:,}"}
            )
        if down := [replica.node for replica in queue.replicas if replica.role == "down"]:
            warnings.append(_("%s is down, so the queue has no spare replica.") % ", ".join(down))
        effects = [Effect("move", "leader", *queue.key)]
        return Plan(tuple(lines), tuple(warnings), basis, params.replace(target=target.node), effects=effects)

    def run(self, cluster: Cluster, params: FailoverParameters, report: Report) -> FailoverResult:
        report(10, _("transferring leadership to %s") % params.target)
        transfer = cluster.transfer_leadership(params.vhost, params.name, params.target)
        return FailoverResult(
            source=transfer.source,
            target=transfer.target,
            unavailable_ms=transfer.unavailable_ms,
            term=transfer.term,
        )

    def verify_result(
        self, cluster: Cluster, params: FailoverParameters, result: FailoverResult
    ) -> Iterable[str]:
        key = (params.vhost, params.name)
        if problem := leadership_problem(cluster, key, result.source, params.target):
            yield problem

    def summary(self, result: FailoverResult) -> str:
        values = {"node": result.target, "before": result.source or _("none")}
        if result.unavailable_ms is None:
            return _("%(node)s is now the leader (previously %(before)s).") % values
        values["time"] = millis(result.unavailable_ms)
        return (
            _("%(node)s is now the leader (previously %(before)s). The queue was unavailable for %(time)s.")
            % values
        )


def _describe_lag(replica: Replica) -> str:
    if replica.lag is None:
        return _("does not report its lag")
    if replica.behind == 0:
        return _("is up to date")
    return format_plural(
        "is %(count)s entry behind and will catch up first",
        "is %(count)s entries behind and will catch up first",
        replica.lag,
    )


def _describe_downtime(row: models.Cluster) -> str:
    failovers = models.Operation.objects.filter(
        cluster=row, kind=Failover.name, state=models.Operation.State.DONE
    ).order_by("-created")
    results = [Failover().result_of(operation) for operation in failovers[:10]]
    downtimes_ms = [
        result.unavailable_ms for result in results if result and result.unavailable_ms is not None
    ]
    if not downtimes_ms and row.kind == models.Cluster.Kind.RABBITMQ:
        return _("The queue will pause confirms and deliveries briefly, usually for less than a second.")
    if not downtimes_ms:
        return _("The queue will pause confirms and deliveries briefly, usually for less than 100 ms.")
    if len(downtimes_ms) == 1:
        return _("The queue will pause confirms and deliveries briefly. The last failover took %s.") % millis(
            downtimes_ms[0]
        )
    return _(
        "The queue will pause confirms and deliveries briefly. The last %(count)s failovers in this "
        "cluster took %(median)s (median) and at most %(maximum)s."
    ) % {
        "count": len(downtimes_ms),
        "median": millis(median(downtimes_ms)),
        "maximum": millis(max(downtimes_ms)),
    }


def _needs_stream_restart(row: models.Cluster, queue: Queue) -> bool:
    """Return whether the leader can be changed only by restarting the stream."""
    return queue.type == "stream" and row.kind == models.Cluster.Kind.RABBITMQ


def _describe_client_impact(row: models.Cluster, queue: Queue) -> str:
    connection_text = _("Clients stay connected, whichever node they use.")
    if _needs_stream_restart(row, queue):
        stream_text = _("Stream protocol clients find the new leader automatically.")
        return connection_text + " " + stream_text
    if not queue.unacked:
        return connection_text
    return (
        connection_text + " " + _("Consumers keep their unacknowledged messages (%s).") % f"{queue.unacked:,}"
    )


REBALANCE_BATCH_SIZE: Final = 20
MAX_IDLE_ROUNDS: Final = 25
"""Consecutive rounds without a transfer after which rebalancing stops."""


class RebalanceResult(Result):
    moved: int
    left: int | None
    """The number of transfers that are still needed. It is unknown if the operation ended early."""


class RebalanceCursor(Cursor):
    moved: int = 0


class Rebalance(BackgroundOperation[Parameters, RebalanceResult, RebalanceCursor]):
    """Transfers leadership until queue leaders are spread evenly across the nodes."""

    name: ClassVar[str] = "rebalance"
    title = gettext_lazy("Rebalance")
    access = WRITES_CLUSTER
    required_capability = "rebalance"
    parameter_model = Parameters
    result_model = RebalanceResult
    cursor_model = RebalanceCursor
    unit: ClassVar[str] = "leaderships"
    verify_timeout_s = METADATA_TIMEOUT_S

    def _build_plan(self, row: models.Cluster, cluster: Cluster, params: Parameters) -> Plan[Parameters]:
        cluster.snapshot()  # Raises without a majority, when no node leads and the distribution looks even.
        balance = cluster.node_control().balance()
        if balance.even:
            raise PreconditionFailed(_("Queue leaders are already balanced."))
        count = len(balance.moves)
        lines = [
            format_plural(
                "Leadership of %(count)s queue will be transferred.",
                "Leadership of %(count)s queues will be transferred.",
                count,
            ),
            _distribution(balance),
            _(
                "Each queue pauses confirms and deliveries briefly, usually for less than 100 ms. Clients "
                "stay connected and no messages are lost."
            ),
            _("You can pause or cancel the operation. Completed transfers are not reverted."),
        ]
        return Plan(tuple(lines), effects=[Effect("move", "leader", count=Count.estimated(count))])

    def steps(
        self, cluster: Cluster, job: Job[Parameters, RebalanceCursor]
    ) -> Generator[Step[RebalanceCursor], None, RebalanceResult]:
        nodes = cluster.node_control()
        moved = job.cursor.moved
        idle = 0
        while True:
            remaining = len(nodes.balance().moves)
            if not remaining or idle >= MAX_IDLE_ROUNDS:
                return RebalanceResult(moved=moved, left=remaining)
            transferred = len(nodes.rebalance(job.batch_size(REBALANCE_BATCH_SIZE)))
            moved += transferred
            idle = 0 if transferred else idle + 1
            note = _("%(moved)s transferred, %(left)s remaining") % {
                "moved": f"{moved:,}",
                "left": f"{max(0, remaining - transferred):,}",
            }
            yield Step(
                RebalanceCursor(moved=moved),
                moved,
                moved + max(0, remaining - transferred),
                transferred,
                note,
            )
            # Other nodes learn of a new leader from its next heartbeat.
            clock.sleep(POLL_INTERVAL_S)

    def partial_result(self, cursor: RebalanceCursor) -> RebalanceResult:
        return RebalanceResult(moved=cursor.moved, left=None)

    def verify_result(self, cluster: Cluster, params: Parameters, result: RebalanceResult) -> Iterable[str]:
        for move in cluster.node_control().balance().moves:
            yield _("%(queue)s is still led by %(node)s, which leads more than its share of queues.") % {
                "queue": queue_name(move.vhost, move.queue),
                "node": move.source,
            }

    def has_partial_success(
        self, params: Parameters, result: RebalanceResult, problems: Sequence[str]
    ) -> bool:
        return bool(result.moved)

    def summary(self, result: RebalanceResult) -> str:
        return format_plural(
            "Transferred leadership of %(count)s queue.",
            "Transferred leadership of %(count)s queues.",
            result.moved,
        )


class AutoRebalanceParameters(Parameters):
    enabled: bool = Field(description="Rebalance queue leaders automatically.")


class AutoRebalanceResult(Result):
    on: bool


class SetAutoRebalance(OperationType[AutoRebalanceParameters, AutoRebalanceResult]):
    """Enables or disables automatic rebalancing of queue leaders."""

    name: ClassVar[str] = "set-auto-rebalance"
    title = gettext_lazy("Automatic rebalancing")
    access = WRITES_CLUSTER
    required_capability = "automatic_balance"
    parameter_model = AutoRebalanceParameters
    result_model = AutoRebalanceResult
    verify_timeout_s = METADATA_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: AutoRebalanceParameters
    ) -> Plan[AutoRebalanceParameters]:
        is_enabled = params.enabled
        if cluster.node_control().balance().automatic == is_enabled:
            reason = (
                _("Automatic rebalancing is already enabled.")
                if is_enabled
                else _("Automatic rebalancing is already disabled.")
            )
            raise PreconditionFailed(reason)
        lines = (
            [
                _(
                    "Queue leaders will be rebalanced automatically, a few at a time, after a node returns "
                    "and catches up."
                ),
                _("Busy queues will also move to the node of their publishers, which pauses those briefly."),
                _("Leadership will move without confirmation. Clients receive no errors."),
            ]
            if is_enabled
            else [
                _("Queue leaders will stay where they are, even after a node returns."),
                _("Use Rebalance to redistribute them manually."),
            ]
        )
        return Plan(tuple(lines), (), {"on": is_enabled}, params, effects=[Effect("change", "cluster")])

    def run(self, cluster: Cluster, params: AutoRebalanceParameters, report: Report) -> AutoRebalanceResult:
        cluster.node_control().set_automatic_balance(params.enabled)
        return AutoRebalanceResult(on=params.enabled)

    def verify_result(
        self, cluster: Cluster, params: AutoRebalanceParameters, result: AutoRebalanceResult
    ) -> Iterable[str]:
        return differences(str(self.title), cluster.node_control().balance(), {"automatic": params.enabled})

    def summary(self, result: AutoRebalanceResult) -> str:
        return _("Enabled automatic rebalancing.") if result.on else _("Disabled automatic rebalancing.")


def _distribution(balance: Balance) -> str:
    after = Counter(balance.leaders)
    for move in balance.moves:
        after[move.source] -= 1
        after[move.target] += 1
    parts = [
        f"{node} {balance.leaders.get(node, 0):,} → {after[node]:,}"
        for node in sorted(after)
        if after[node] != balance.leaders.get(node, 0)
    ]
    return _("Leaders per node: %s.") % ", ".join(parts)
