"""Drill planning, and the stage that injects one fault on one node while probes measure its effect."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.errors import ClusterError, RequestRejected
from brokers.domain.types import ClusterUpdate, Node, PlannedStop, Queue, QueueKey
from brokers.features.drills.probes import Probes
from brokers.features.drills.results import ProbeQueueResult, StageResult
from brokers.framework.operations.base import PreconditionFailed, refuse_if
from brokers.framework.operations.cluster_checks import (
    check_can_transfer,
    critical_queues,
    eligible_leaders,
    find_node,
    find_queue,
    queues_led_by,
)
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural, gettext_lazy, ngettext
from brokers.text.translatable import gettext as _

FAULTS: Final = {
    "transfer": gettext_lazy("Transfer leadership"),
    "kill-leader": gettext_lazy("Kill the queue's leader process"),
    "kill": gettext_lazy("Kill the node"),
    "pause": gettext_lazy("Pause the node"),
}
QUEUE_FAULTS: Final = ("transfer", "kill-leader")
"""Faults that apply to individual queues while their node keeps running."""
PAUSE_DURATION_S: Final = 4.0
MAX_LEADERSHIP_TRANSFERS: Final = 2000

Scope = Literal["queue", "node", "cluster"]


@dataclass(frozen=True, slots=True)
class DrillTarget:
    """The target of a drill: a queue (its leader's node), one node, or every node in turn."""

    scope: Scope
    fault: str
    key: QueueKey | None = None
    node: str | None = None

    @property
    def title(self) -> str:
        """The display name, which is also the operation's target."""
        if self.key is not None:
            return queue_name(*self.key)
        return self.node if self.scope == "node" and self.node else "the whole cluster"

    def nodes(self, snapshot: ClusterUpdate) -> tuple[str, ...]:
        """Return the nodes that receive the fault, in order. Empty if the queue has no leader."""
        if self.scope == "cluster":
            return tuple(node.name for node in snapshot.nodes)
        if self.scope == "node":
            return (self.node,) if self.node else ()
        queue = find_queue(snapshot, self.key)
        return (queue.leader,) if queue is not None and queue.leader else ()


def check_drill(cluster: Cluster, snapshot: ClusterUpdate, target: DrillTarget) -> None:
    """Raise ``PreconditionFailed`` if the drill cannot run now."""
    if target.fault not in FAULTS:
        raise PreconditionFailed(
            _("The fault must be one of %(faults)s, not %(fault)s.")
            % {
                "faults": ", ".join(FAULTS),
                "fault": f"{target.fault:.40}",
            }
        )
    if target.fault == "transfer":
        refuse_if(cluster.unsupported_capabilities.get("transfer_leadership"))
    queue = find_queue(snapshot, target.key)
    if queue is not None:
        check_can_transfer(queue)
    if target.fault == "kill-leader":
        _check_leader(cluster, snapshot, queue)
    for name in target.nodes(snapshot):
        check_node(cluster, snapshot, name, target.fault)


def _check_leader(cluster: Cluster, snapshot: ClusterUpdate, queue: Queue | None) -> None:
    if queue is None:
        raise PreconditionFailed(
            _("This fault applies to a single queue. Start the drill from the queue's page.")
        )
    if PlannedStop(snapshot.nodes, [queue.leader or ""]).is_critical_for_queue(queue):
        raise PreconditionFailed(
            _(
                "The queue would have no majority without its leader: %(running)s of %(total)s replicas "
                "are running."
            )
            % {
                "running": queue.online_replica_count,
                "total": len(queue.replicas),
            }
        )
    refuse_if(cluster.unsupported_capabilities_for(queue).get("kill_leader"))


def check_node(cluster: Cluster, snapshot: ClusterUpdate, name: str, fault: str) -> None:
    """Raise ``PreconditionFailed`` if the fault cannot be injected on a node, or would cost a majority."""
    node = find_node(snapshot, name)
    if node is None:
        raise PreconditionFailed(_("Node %s does not exist.") % name)
    if not node.running:
        raise PreconditionFailed(_("%s is not running. Start it first.") % name)
    others = [other for other in snapshot.nodes if other.running and other.name != name]
    if not others:
        raise PreconditionFailed(
            _("%s is the only running node, so there is no node to fail over to or to probe from.") % name
        )
    if fault == "kill-leader":
        return
    if fault == "transfer":
        led = [queue for queue in queues_led_by(snapshot, name) if eligible_leaders(snapshot.nodes, queue)]
        if len(led) > MAX_LEADERSHIP_TRANSFERS:
            raise PreconditionFailed(
                _("%(node)s leads %(count)s queues, but a drill can transfer at most %(maximum)s.")
                % {
                    "node": name,
                    "count": f"{len(led):,}",
                    "maximum": f"{MAX_LEADERSHIP_TRANSFERS:,}",
                }
            )
        return
    stop = PlannedStop(snapshot.nodes, [name])
    if stop.is_critical_for_voters(snapshot.node_names):
        raise PreconditionFailed(
            _(
                "The cluster would have no majority without %(node)s: %(running)s of %(total)s nodes are running."
            )
            % {
                "node": name,
                "running": len(stop.remaining) + 1,
                "total": len(snapshot.nodes),
            }
        )
    if stranded := critical_queues(snapshot, name):
        raise PreconditionFailed(
            format_plural(
                "Without %(node)s, %(count)s queue would have no majority: %(example)s.",
                "Without %(node)s, %(count)s queues would have no majority, for example %(example)s.",
                len(stranded),
                node=name,
                example=queue_name(*stranded[0].key),
            )
        )
    refuse_if(cluster.signal_unsupported_reason(node, "pause" if fault == "pause" else "kill"))


def wait_for_node(
    cluster: Cluster, name: str, fault: str, timeout_s: float
) -> Generator[None, None, ClusterUpdate]:
    """Yield after each poll until ``check_node`` passes, and return that status. Raises ``ClusterError``.

    After ``timeout_s``, the check's ``PreconditionFailed`` is raised.
    """
    deadline = clock.monotonic() + timeout_s
    poller = Poller(PROGRESS_INTERVAL_S, limits_load=True)
    while True:
        snapshot = cluster.status()
        try:
            check_node(cluster, snapshot, name, fault)
        except PreconditionFailed:
            if clock.monotonic() >= deadline:
                raise
        else:
            return snapshot
        yield
        poller.sleep()


def plan_lines(snapshot: ClusterUpdate, target: DrillTarget) -> Iterator[str]:
    nodes = target.nodes(snapshot)
    if target.scope == "cluster":
        yield _(
            "The nodes will be tested in turn (%s). Each must recover, with all replicas caught "
            "up, before the next is tested."
        ) % (", ".join(nodes))
        yield _("The drill stops at the first node that does not recover.")
    if target.scope == "queue":
        yield _(
            "A temporary durable queue with its leader on the same node will be declared and probed "
            "continuously."
        )
    else:
        yield _(
            "Temporary durable queues will be declared, one led by this node and one by each other node. "
            "Probing all of them shows which are affected."
        )
    yield _describe_fault(target, nodes)
    yield _(
        "The drill measures the time without confirms, lost and duplicated messages, and the catch-up time."
    )
    yield _("Messages in other queues are not affected. The temporary queues are deleted afterward.")
    yield _("Canceling stops the drill immediately and rolls back the fault: a paused node is resumed.")


def plan_warnings(snapshot: ClusterUpdate, target: DrillTarget) -> Iterator[str]:
    nodes = target.nodes(snapshot)
    if target.fault not in QUEUE_FAULTS:
        yield _impact_warning(snapshot, nodes, killed=target.fault == "kill")
    elif target.scope != "queue":
        yield _("Leadership is not transferred back after the drill.")
    in_memory = [q for q in snapshot.queues if q.in_memory and q.leader in nodes]
    if in_memory and target.fault == "kill":
        yield format_plural(
            "%(count)s queue exists only in the memory of one node and will be lost with its messages: "
            "%(example)s.",
            "%(count)s queues exist only in the memory of one node and will be lost with their messages, "
            "for example %(example)s.",
            len(in_memory),
            example=queue_name(*in_memory[0].key),
        )
    if target.fault == "kill":
        yield _("A killed node returns only if a supervisor such as mqconsole run restarts it.")
    if down := [node.name for node in snapshot.nodes if not node.running]:
        yield _("Already down: %s.") % ", ".join(down)


def plan_basis(snapshot: ClusterUpdate, target: DrillTarget) -> dict[str, Any]:
    """Return the nodes and the Raft term to test. If they change before confirmation, the plan is shown again."""
    queue = find_queue(snapshot, target.key)
    term = queue.term if queue is not None else 0
    return {"nodes": list(target.nodes(snapshot)), "term": term}


def _describe_fault(target: DrillTarget, nodes: Sequence[str]) -> str:
    node = nodes[0] if target.scope != "cluster" and nodes else _("the node")
    if target.fault == "kill":
        return _("The process of %s will be killed (SIGKILL) to simulate a crash.") % node
    if target.fault == "pause":
        return _("The process of %(node)s will be paused for %(seconds)s s (SIGSTOP) and then resumed.") % {
            "node": node,
            "seconds": f"{PAUSE_DURATION_S:g}",
        }
    if target.fault == "kill-leader":
        return (
            _(
                "The leader processes of both queues on %s will be killed. The node and its other "
                "queues keep running."
            )
            % node
        )
    if target.scope == "queue":
        return _("%s will transfer leadership of both queues to another node.") % node
    return _("%s will transfer leadership of all its queues to other nodes, one at a time.") % node


def _impact_warning(snapshot: ClusterUpdate, nodes: Sequence[str], *, killed: bool) -> str:
    led = sum(queue.leader in nodes for queue in snapshot.queues)
    values = {"count": f"{led:,}", "nodes": ", ".join(nodes)}
    if killed:
        return (
            ngettext(
                "This is a real fault: %(count)s queue led by %(nodes)s will elect a new leader, and clients "
                "connected there will be disconnected.",
                "This is a real fault: %(count)s queues led by %(nodes)s will elect new leaders, and clients "
                "connected there will be disconnected.",
                led,
            )
            % values
        )
    return (
        ngettext(
            "This is a real fault: %(count)s queue led by %(nodes)s will elect a new leader, and clients "
            "connected there will stall.",
            "This is a real fault: %(count)s queues led by %(nodes)s will elect new leaders, and clients "
            "connected there will stall.",
            led,
        )
        % values
    )


logger = logging.getLogger(__name__)

BASELINE_DURATION_S: Final = 1.5
"""Time for which probe messages are sent before the fault."""
COOLDOWN_DURATION_S: Final = 1.5
"""Time for which probe messages are sent after recovery."""
RECOVERY_TIMEOUT_S: Final = 45.0
"""Max time after the fault until the broker confirms probe messages again."""
CATCH_UP_TIMEOUT_S: Final = 120.0
"""Max time for all replicas to catch up."""
DRAIN_TIMEOUT_S: Final = 15.0
PROBE_QUEUE_EXPIRY_S: Final = 600.0
"""Time after which the broker deletes an abandoned probe queue."""
MAX_CAUGHT_UP_LAG: Final = 50
"""Number of log entries by which a replica may lag under traffic and still count as caught up."""
POLL_INTERVAL_S: Final = 0.05
PROGRESS_INTERVAL_S: Final = 0.25
"""Interval between progress reports while the drill waits. The worker can cancel it at each report."""
MAX_OTHER_PROBE_NODES: Final = 4
"""Max nodes, besides the faulted one, that lead a probe queue."""
STEPS_PER_STAGE: Final = 6

ReplicaSet = frozenset[tuple[QueueKey, str]]
"""A set of replicas, as pairs of queue key and node name."""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault that a drill injects on a node. The PID is saved so that another worker can undo the fault."""

    node: str
    pid: int | None
    kind: str
    probes: tuple[str, ...]
    """Names of the probe queues."""
    begun: bool = False


@dataclass(frozen=True, slots=True)
class StageProgress:
    """A drill's progress on one node. If the worker dies after saving it, ``fault`` must be rolled back."""

    step: int
    note: str
    fault: InjectedFault


type StageSteps[T] = Generator[StageProgress, None, T]


def undo(cluster: Cluster, fault: InjectedFault) -> None:
    """Clean up after an aborted drill: resume a paused process and delete the probe queues."""
    if fault.kind == "pause":
        try:
            cluster.signal(Node(0, fault.node, "", "down", fault.pid), "resume")
        except ClusterError as error:
            # The process has exited, so there is nothing to resume.
            logger.warning("%s was not resumed: %s", fault.node, error)
    snapshot = _none_on_cluster_error(cluster.status)
    for name in fault.probes:
        if snapshot is not None and find_queue(snapshot, (cluster.probe_vhost, name)) is not None:
            _delete_probe_queue(Probes(cluster.connector(fault.node, cluster.probe_vhost), name))


def run(
    cluster: Cluster, node: str, kind: str, affected_queues: Sequence[QueueKey], *, probe_other_nodes: bool
) -> StageSteps[StageResult]:
    """Inject fault ``kind`` on ``node`` and return the stage's measurements.

    ``affected_queues`` lose their leader under one of ``QUEUE_FAULTS``. ``probe_other_nodes`` adds probe
    queues led by other nodes. Closing the generator rolls the fault back. Raises ``ClusterError`` if the
    fault cannot be injected. A failure to recover is reported in the result.
    """
    stage = _Stage(cluster, node, kind, affected_queues, probe_other_nodes=probe_other_nodes)
    try:
        return (yield from stage.execute())
    finally:
        stage.close()


class _Stage:
    def __init__(
        self,
        cluster: Cluster,
        node: str,
        kind: str,
        affected_queues: Sequence[QueueKey],
        *,
        probe_other_nodes: bool,
    ) -> None:
        self._cluster = cluster
        self._affected_queues = affected_queues
        before = cluster.status()
        faulted_node = find_node(before, node)
        others = [member for member in before.nodes if member.running and member.name != node]
        if faulted_node is None or not faulted_node.running:
            raise RequestRejected(_("%s is not running") % node)
        if not others:
            raise RequestRejected(_("%s is the only running node, so there is no node to probe from") % node)
        self._faulted_node = faulted_node
        self._in_sync_before: ReplicaSet = frozenset()
        self._replicas = len(before.nodes)
        token = secrets.token_hex(6)
        leaders = (
            [node, *(member.name for member in others[:MAX_OTHER_PROBE_NODES])]
            if probe_other_nodes
            else [node]
        )
        connect = cluster.connector(node, cluster.probe_vhost)
        self._probes = {
            leader: Probes(connect, f"mqconsole.drill.{token}.{i}") for i, leader in enumerate(leaders)
        }
        self._probe_queue_key = (cluster.probe_vhost, self._probes[node].queue)
        self._declared: list[Probes] = []
        self._fault = InjectedFault(
            node, faulted_node.pid, kind, tuple(p.queue for p in self._probes.values())
        )
        self._paused = False

    def execute(self) -> StageSteps[StageResult]:
        started = time.time()
        yield self._progress(0, _("declaring probe queues"))
        for probes in self._probes.values():
            probes.declare(PROBE_QUEUE_EXPIRY_S, self._replicas if self._replicas > 3 else None)
            self._declared.append(probes)
        for leader, probes in self._probes.items():
            yield from self._make_leader(leader, (self._cluster.probe_vhost, probes.queue))
        for probes in self._declared:
            probes.start()
        note = _("probing before the fault")
        if not (
            yield from self._wait_until(
                lambda: all(p.confirm_count() for p in self._declared), RECOVERY_TIMEOUT_S, 1, note
            )
        ):
            raise RequestRejected(
                _("no probe was confirmed within %s s, before the fault was injected")
                % f"{RECOVERY_TIMEOUT_S:g}"
            )
        yield from self._wait(BASELINE_DURATION_S, 1, note)
        self._in_sync_before = self._in_sync_replicas(self._cluster.status())
        before = [probes.confirm_count() for probes in self._declared]
        # Save the fault before injecting it, so that another worker can roll it back.
        self._fault = replace(self._fault, begun=True)
        yield self._progress(2, f"{FAULTS[self._fault.kind]}: {self._faulted_node.name}")
        injected_at = clock.monotonic()
        fault_ended_at = yield from self._inject()
        has_recovered = yield from self._wait_until(
            lambda: all(
                p.confirm_count() > n and p.seconds_since_confirm() < 0.5
                for p, n in zip(self._declared, before, strict=True)
            ),
            RECOVERY_TIMEOUT_S,
            3,
            _("waiting until probes are confirmed again"),
        )
        problem = (
            ""
            if has_recovered
            else _("probes were not confirmed again within %s s") % f"{RECOVERY_TIMEOUT_S:g}"
        )
        caught_up = None
        if has_recovered:
            caught_up = yield from self._catch_up(fault_ended_at)
            if caught_up is None:
                problem = _("not all replicas caught up within %s s") % f"{CATCH_UP_TIMEOUT_S:g}"
            yield from self._wait(COOLDOWN_DURATION_S, 4, _("probing after the fault"))
        yield self._progress(5, _("collecting probe results"))
        for probes in self._declared:
            probes.finish(DRAIN_TIMEOUT_S if has_recovered else 1.0)
        return StageResult(
            node=self._faulted_node.name,
            fault=self._fault.kind,
            started=started,
            ended=time.time(),
            recovered=not problem,
            problem=problem,
            catch_up_s=caught_up,
            probes=[
                ProbeQueueResult(
                    leader=leader,
                    is_affected=leader == self._faulted_node.name,
                    last_error=probes.last_error,
                    **dict(probes.results(injected_at)),
                )
                for leader, probes in self._probes.items()
            ],
        )

    def close(self) -> None:
        """Resume the paused process, stop the probe threads and delete the probe queues."""
        self._resume()
        for probes in self._declared:
            probes.finish(0.2)
            _delete_probe_queue(probes)
        self._declared.clear()

    def _progress(self, step: int, note: str) -> StageProgress:
        return StageProgress(step, note, self._fault)

    def _inject(self) -> StageSteps[float]:
        """Inject the fault, and return the monotonic time at which it ended."""
        kind = self._fault.kind
        if kind == "transfer":
            yield from self._transfer_leadership()
        elif kind == "kill-leader":
            for key in (self._probe_queue_key, *self._affected_queues):
                self._cluster.kill_leader(*key, self._faulted_node.name)
        elif kind == "kill":
            self._cluster.signal(self._faulted_node, "kill")
        else:
            self._paused = True
            self._cluster.signal(self._faulted_node, "pause")
            yield from self._wait(PAUSE_DURATION_S, 2, _("%s is paused") % self._faulted_node.name)
            self._resume()
        return clock.monotonic()

    def _transfer_leadership(self) -> StageSteps[None]:
        refused = []
        for number, key in enumerate((self._probe_queue_key, *self._affected_queues)):
            try:
                self._cluster.transfer_leadership(*key, None)
            except ClusterError as error:
                refused.append(f"{key[1]}: {error}")
            if number % 20 == 0:
                yield self._progress(
                    2,
                    format_plural(
                        "transferred leadership of %(count)s queue",
                        "transferred leadership of %(count)s queues",
                        number + 1,
                    ),
                )
        if len(refused) == 1 + len(self._affected_queues):
            raise RequestRejected(_("no leadership transfer succeeded; %s") % refused[0])
        if refused:
            logger.warning(
                "drill: leadership of %d queues stayed on %s: %s",
                len(refused),
                self._faulted_node.name,
                refused[:5],
            )

    def _resume(self) -> None:
        if not self._paused:
            return
        self._paused = False
        try:
            self._cluster.signal(self._faulted_node, "resume")
        except ClusterError as error:
            logger.warning("%s was not resumed: %s", self._faulted_node.name, error)

    def _make_leader(self, leader: str, queue: QueueKey) -> StageSteps[None]:
        """Make node ``leader`` the leader of a probe queue."""

        def is_leader() -> bool:
            current = _none_on_cluster_error(lambda: self._cluster.queue_status(*queue))
            if current is None or current.leader is None:
                return False
            if current.leader != leader and any(replica.node == leader for replica in current.replicas):
                with suppress(ClusterError):  # retried at the next poll, until the timeout
                    # Trust the response: RabbitMQ's statistics are seconds old, and each request spawns a CLI
                    # process.
                    return self._cluster.transfer_leadership(*queue, leader).target == leader
            return current.leader == leader

        note = _("declaring probe queues")
        if not (yield from self._wait_until(is_leader, RECOVERY_TIMEOUT_S, 0, note)):
            raise RequestRejected(
                _("%(node)s did not become the leader of the probe queue within %(seconds)s s")
                % {"node": leader, "seconds": f"{RECOVERY_TIMEOUT_S:g}"}
            )

    def _catch_up(self, since: float) -> StageSteps[float | None]:
        """Return the seconds from ``since`` until the previously in-sync replicas catch up, or None on timeout.

        A killed node must first be seen running with a new PID.
        """
        killed = self._fault.kind == "kill"
        # Under load some replica always lags, so each must be in sync once, not all at the same time.
        behind = set(self._in_sync_before)

        def caught_up() -> bool:
            snapshot = _none_on_cluster_error(self._cluster.status)
            if snapshot is None or (killed and not _has_restarted(snapshot.nodes, self._faulted_node)):
                return False
            existing_keys = {queue.key for queue in snapshot.queues}
            behind.difference_update(self._in_sync_replicas(snapshot))
            return not any(key in existing_keys for key, _node in behind)

        note = _("waiting until all replicas have caught up")
        done = yield from self._wait_until(caught_up, CATCH_UP_TIMEOUT_S, 4, note)
        return round(clock.monotonic() - since, 2) if done else None

    def _in_sync_replicas(self, snapshot: ClusterUpdate) -> ReplicaSet:
        """Return the running replicas that have all or nearly all of their queue's log."""
        reports_lag = "report_replica_lag" not in self._cluster.unsupported_capabilities
        return frozenset(
            (queue.key, replica.node)
            for queue in snapshot.queues
            if queue.replicated
            for replica in queue.replicas
            if replica.is_online_voter
            and (
                replica.role == "leader"
                or not reports_lag
                or (replica.lag is not None and replica.lag <= MAX_CAUGHT_UP_LAG)
            )
        )

    def _wait_until(
        self, condition: Callable[[], bool], timeout: float, step: int, note: str
    ) -> StageSteps[bool]:
        """Poll ``condition``, and return whether it became true within ``timeout`` seconds."""
        deadline = clock.monotonic() + timeout
        last_report_at = float("-inf")
        while True:
            polled_at = clock.monotonic()
            if condition():
                return True
            now = clock.monotonic()
            if now > deadline:
                return False
            if now - last_report_at >= PROGRESS_INTERVAL_S:
                last_report_at = now
                yield self._progress(step, note)
            # Back off, because a snapshot of thousands of queues is expensive for the node.
            clock.sleep(max(POLL_INTERVAL_S, 2 * (now - polled_at)))

    def _wait(self, seconds: float, step: int, note: str) -> StageSteps[None]:
        deadline = clock.monotonic() + seconds
        while (remaining := deadline - clock.monotonic()) > 0:
            yield self._progress(step, note)
            clock.sleep(min(remaining, PROGRESS_INTERVAL_S))


def leader_of(cluster: Cluster, key: QueueKey) -> str | None:
    """Return the node of a queue's leader, or None if there is none or the cluster is unavailable."""
    queue = _none_on_cluster_error(lambda: cluster.queue_status(*key))
    return None if queue is None else queue.leader


def _has_restarted(nodes: Iterable[Node], killed: Node) -> bool:
    return any(node.name == killed.name and node.running and node.pid != killed.pid for node in nodes)


def _delete_probe_queue(probes: Probes) -> None:
    try:
        probes.delete()
    except ClusterError as error:
        logger.warning(
            "could not delete drill queue %s, which will expire within %g s: %s",
            probes.queue,
            PROBE_QUEUE_EXPIRY_S,
            error,
        )


def _none_on_cluster_error[T](request: Callable[[], T]) -> T | None:
    """Return the result of ``request``, or None on a cluster error, which is expected during a drill."""
    try:
        return request()
    except ClusterError:
        return None
