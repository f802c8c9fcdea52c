"""Node maintenance operations: drain, return to service, restart and kill."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from dataclasses import replace
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.nodes import DrainStatus, Process
from brokers.domain.effects import Effect
from brokers.domain.errors import ClusterUnavailable, RequestRejected
from brokers.domain.types import ClusterUpdate, Node
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    OperationType,
    Plan,
    PreconditionFailed,
    Report,
    Step,
)
from brokers.framework.operations.cluster_checks import (
    ELECTION_TIMEOUT_S,
    POLL_INTERVAL_S,
    eligible_nodes,
    find_node,
    format_queue_names,
    in_memory_queues,
    majority_warnings,
    memory_warning,
    queues_led_by,
    queues_on_node,
    replica_on,
    require_node,
    unavailable_queue_warnings,
)
from brokers.framework.operations.parameters import Internal, NodeParameters
from brokers.framework.operations.results import OmitIfEmpty, OmitIfNone, Result
from brokers.framework.operations.side_effects import disconnection_effects, node_loss_effects
from brokers.framework.operations.stalls import StallDetector, WaitingCursor
from brokers.system import clock
from brokers.system.polling import Poller
from brokers.text import plurals
from brokers.text.formatting import duration
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural, gettext_lazy, gettext_noop
from brokers.text.translatable import gettext as _


class DrainNodeParameters(NodeParameters):
    clients: bool = Field(
        default=False,
        title=gettext_noop("Close client connections"),
        description=gettext_noop("Close the node's client connections, for example before a shutdown."),
    )


class DrainResult(Result):
    node: str
    moved: int
    stuck: int
    connections: int


class DrainCursor(WaitingCursor):
    """The numbers of leaders and connections at the start. They are None until the drain has begun."""

    led: OmitIfNone[int] = None
    connections: OmitIfNone[int] = None


class DrainNode(BackgroundOperation[DrainNodeParameters, DrainResult, DrainCursor]):
    """Puts a node in maintenance mode: transfers its leadership and optionally closes its connections."""

    name: ClassVar[str] = "drain"
    title = gettext_lazy("Drain")
    access = WRITES_CLUSTER
    required_capability = "drain"
    parameter_model = DrainNodeParameters
    result_model = DrainResult
    cursor_model = DrainCursor
    target_template = "{node}"
    verify_timeout_s = ELECTION_TIMEOUT_S
    unit: ClassVar[str] = ""

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: DrainNodeParameters
    ) -> Plan[DrainNodeParameters]:
        snapshot = cluster.status()
        name = params.node
        node = require_node(snapshot, name)
        _check_can_drain(snapshot, node)
        stops_replicas = cluster.node_control().drain_stops_replicas
        clients = params.clients or stops_replicas
        resolved = params.replace(clients=clients)
        return Plan(
            tuple(_drain_lines(snapshot, name, clients, stops_replicas)),
            tuple(_drain_warnings(snapshot, name, stops_replicas)),
            {"state": node.state},
            resolved,
            effects=[Effect("pause", "node", name=name)],
        )

    def side_effects(
        self, row: models.Cluster, cluster: Cluster, params: DrainNodeParameters
    ) -> Iterable[Effect]:
        return disconnection_effects(cluster.snapshot().queues, params.node) if params.clients else ()

    def remaining_effects(
        self, row: models.Cluster, cluster: Cluster, job: Job[DrainNodeParameters, DrainCursor]
    ) -> Iterable[Effect]:
        """Return none once the drain has begun. A refusal could not stop it, and would leave the node drained."""
        return () if job.cursor.led is not None else self.side_effects(row, cluster, job.params)

    def steps(
        self, cluster: Cluster, job: Job[DrainNodeParameters, DrainCursor]
    ) -> Generator[Step[DrainCursor], None, DrainResult]:
        nodes = cluster.node_control()
        name = job.params.node
        clients = job.params.clients
        cursor = job.cursor
        is_resumed = cursor.led is not None
        if not is_resumed:
            before = nodes.drain_status(name)
            cursor.led = before.leaders
            cursor.connections = before.connections
            yield _drain_step(nodes.drain(name, close_clients=clients), cursor)
        stall_detector = StallDetector(cursor, _("%s is draining but has transferred no leadership") % name)
        poller = Poller(POLL_INTERVAL_S, is_resumed=is_resumed)
        while True:
            status = nodes.drain_status(name)
            if not status.draining:
                raise RequestRejected(
                    _("%s was returned to service or restarted before the drain finished") % name
                )
            if status.done and not (clients and status.connections):
                return _drain_result(status, cursor)
            stall_detector.observe((status.leaders, status.connections))
            yield _drain_step(status, cursor)
            poller.sleep()

    def partial_result(self, cursor: DrainCursor) -> DrainCursor:
        return cursor.without_stall()

    def verify_result(
        self, cluster: Cluster, params: DrainNodeParameters, result: DrainResult
    ) -> Iterable[str]:
        node = params.node
        status = cluster.node_control().drain_status(node)
        if not status.draining:
            yield _("%s is not in maintenance mode.") % node
        elif not status.done:
            yield _("%s still leads queues that another node could lead.") % node
        # A node that stops its replicas leads nothing, whether or not another replica has taken over. The plan
        # has warned about the queues that lose their majority.
        for queue in queues_on_node(cluster.status().queues, node):
            if queue.leader is None and 2 * queue.online_replica_count > len(queue.replicas):
                yield _("%s has no leader.") % queue_name(*queue.key)

    def summary(self, result: DrainResult) -> str:
        text = format_plural(
            "Drained %(node)s and transferred leadership of %(count)s queue.",
            "Drained %(node)s and transferred leadership of %(count)s queues.",
            result.moved,
            node=result.node,
        )
        if result.stuck:
            text += " " + format_plural(
                "Leadership of %(count)s queue could not be transferred.",
                "Leadership of %(count)s queues could not be transferred.",
                result.stuck,
            )
        return str(text)


class NodeResult(Result):
    node: str


class ReturnNodeToService(OperationType[NodeParameters, NodeResult]):
    """Takes a node out of maintenance mode."""

    name: ClassVar[str] = "undrain"
    title = gettext_lazy("Return to service")
    success_message = gettext_noop("Returned %(node)s to service. It can lead queues again.")
    access = WRITES_CLUSTER
    required_capability = "drain"
    parameter_model = NodeParameters
    result_model = NodeResult
    target_template = "{node}"
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: NodeParameters
    ) -> Plan[NodeParameters]:
        name = params.node
        node = require_node(cluster.status(), name)
        lines = [
            _("%s will be able to lead queues and accept clients again.") % name,
            _(
                "Leaders move back automatically if automatic rebalancing is enabled. Otherwise, "
                "use Rebalance."
            ),
        ]
        warnings = []
        if not node.running:
            warnings.append(_("%s is not running. The change takes effect when it starts.") % name)
        effects = [Effect("resume", "node", name=name)]
        return Plan(tuple(lines), tuple(warnings), {"state": node.state}, params, effects=effects)

    def run(self, cluster: Cluster, params: NodeParameters, report: Report) -> NodeResult:
        cluster.node_control().undrain(params.node)
        return NodeResult(node=params.node)

    def verify_result(self, cluster: Cluster, params: NodeParameters, result: NodeResult) -> Iterable[str]:
        if cluster.node_control().drain_status(params.node).draining:
            yield _("%s is still in maintenance mode.") % params.node


def _check_can_drain(snapshot: ClusterUpdate, node: Node) -> None:
    if node.state == "draining":
        raise PreconditionFailed(
            _("%s is already drained. Return it to service after the maintenance.") % node.name
        )
    if not node.running:
        raise PreconditionFailed(_("%s is not running, so it has no leadership to transfer.") % node.name)
    if not eligible_nodes(snapshot, node.name):
        raise PreconditionFailed(
            _(
                "All other nodes are down or drained, so none can take over. Start one or return one to "
                "service first."
            )
        )


def _drain_lines(snapshot: ClusterUpdate, name: str, clients: bool, stops_replicas: bool) -> Iterator[str]:
    led = [queue for queue in queues_led_by(snapshot, name) if not stops_replicas or queue.type != "stream"]
    if led:
        yield format_plural(
            "%(node)s will transfer leadership of %(count)s queue to another node. The queue pauses "
            "confirms and deliveries briefly, usually for less than 100 ms. Publishers receive no "
            "errors.",
            "%(node)s will transfer leadership of %(count)s queues to other nodes. Each queue pauses "
            "confirms and deliveries briefly, usually for less than 100 ms. Publishers receive no "
            "errors.",
            len(led),
            node=name,
        )
    elif not stops_replicas:
        yield _("%s currently leads no queues.") % name
    if stops_replicas:
        yield _(
            "It will not lead any quorum queue until it is returned to service or restarted. "
            "Replicated queues lose no messages."
        )
        yield _(
            "Its quorum queue replicas will stop and catch up afterward. Classic queues and streams stay "
            "on the node."
        )
    else:
        yield _(
            "It will not lead any queue until it is returned to service, even after a restart. "
            "Replicated queues lose no messages."
        )
        yield _("Its replicas keep running as followers.")
    node = find_node(snapshot, name)
    count = node.connections if node else None
    if count is None:
        yield _("Its number of client connections is unknown.")
    elif not count:
        yield _("It has no client connections.")
    elif clients:
        yield format_plural(
            "Its %(count)s connection will then be closed with code 320, and new connections will be "
            "refused. Clients need the address of another node.",
            "Its %(count)s connections will then be closed with code 320, and new connections will be "
            "refused. Clients need the address of another node.",
            count,
        )
    else:
        yield format_plural(
            "Its %(count)s connection stays open until the node is stopped.",
            "Its %(count)s connections stay open until the node is stopped.",
            count,
        )


def _drain_warnings(snapshot: ClusterUpdate, name: str, stops_replicas: bool) -> Iterator[str]:
    if stops_replicas:
        quorum = tuple(queue for queue in snapshot.queues if queue.type == "quorum")
        yield from unavailable_queue_warnings(replace(snapshot, queues=quorum), name)
    eligible = {node.name for node in eligible_nodes(snapshot, name)}
    stuck = [
        queue
        for queue in queues_led_by(snapshot, name)
        if eligible.isdisjoint(r.node for r in queue.replicas)
    ]
    if stuck:
        yield format_plural(
            "It will remain the leader of %(count)s queue that has no other available replica: %(example)s.",
            "It will remain the leader of %(count)s queues that have no other available replica: "
            "%(example)s.",
            len(stuck),
            example=format_queue_names(stuck),
        )
    if in_memory := in_memory_queues(snapshot.queues, name):
        yield format_plural(
            "%(count)s queue exists only in this node's memory and will be lost when the node stops: "
            "%(example)s.",
            "%(count)s queues exist only in this node's memory and will be lost when the node stops: "
            "%(example)s.",
            len(in_memory),
            example=format_queue_names(in_memory),
        )
    if unreplicated := [
        queue
        for queue in snapshot.queues
        if queue.leader == name and queue.on_disk and len(queue.replicas) == 1 and not queue.replicated
    ]:
        yield _("Stored only on this node, and unavailable while it is stopped: %s.") % format_queue_names(
            unreplicated
        )
    if down := [node.name for node in snapshot.nodes if not node.running]:
        yield _("Already down: %s.") % ", ".join(down)


def _drain_step(status: DrainStatus, cursor: DrainCursor) -> Step[DrainCursor]:
    """Return the drain's progress, measured by the queue leaders and connections left on the node."""
    led = max(cursor.led or 0, status.leaders)
    connections = max(cursor.connections or 0, status.connections)
    remaining = status.leaders + status.connections
    note = _("waiting for %(leaders)s and %(connections)s") % {
        "leaders": plurals.leaders(max(0, status.leaders - status.stuck)),
        "connections": plurals.connections(status.connections),
    }
    return Step(cursor, led + connections - remaining, led + connections or None, 0, note)


def _drain_result(status: DrainStatus, cursor: DrainCursor) -> DrainResult:
    moved = max(0, (cursor.led or 0) - status.leaders)
    return DrainResult(node=status.node, moved=moved, stuck=status.stuck, connections=status.connections)


class NodeProcessParameters(NodeParameters):
    pid: Internal[int | None] = Field(default=None, description="ID of the process to stop.")


START_TIMEOUT_S: Final = 3600.0
"""Max time for which a restarted node may stay down. It reports no progress while it recovers its log."""


class RestartResult(Result):
    node: str
    pid: int | None
    uptime: float | None


class RestartCursor(WaitingCursor):
    asked: OmitIfEmpty[bool] = False


class RestartNode(BackgroundOperation[NodeProcessParameters, RestartResult, RestartCursor]):
    """Restarts a node gracefully, after transferring its leadership."""

    name: ClassVar[str] = "restart"
    title = gettext_lazy("Restart")
    success_message = gettext_noop("Restarted %(node)s.")
    access = WRITES_CLUSTER
    required_capability = "restart_node"
    parameter_model = NodeProcessParameters
    result_model = RestartResult
    cursor_model = RestartCursor
    target_template = "{node}"
    verify_timeout_s = ELECTION_TIMEOUT_S
    unit: ClassVar[str] = ""

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: NodeProcessParameters
    ) -> Plan[NodeProcessParameters]:
        snapshot = cluster.status()
        name = params.node
        node = require_node(snapshot, name)
        if not node.running and cluster.node_control().process(name) is None:
            raise PreconditionFailed(
                _("%s is not running. Its supervisor will start it automatically.") % name
            )
        if not node.running:
            raise PreconditionFailed(
                _("%s is not responding, so it cannot transfer leadership. Use a forced restart instead.")
                % name
            )
        return Plan(
            tuple(_restart_lines(snapshot, node)),
            tuple(_restart_warnings(snapshot, name)),
            {"pid": node.pid},
            params.replace(pid=node.pid),
            effects=[Effect("interrupt", "node", name=name), *node_loss_effects(cluster, name)],
        )

    def steps(
        self, cluster: Cluster, job: Job[NodeProcessParameters, RestartCursor]
    ) -> Generator[Step[RestartCursor], None, RestartResult]:
        name = job.params.node
        old_pid = job.params.pid
        cursor = job.cursor
        is_resumed = cursor.asked
        node = find_node(cluster.status(), name)
        if node is not None and node.running and node.pid == old_pid:
            cluster.node_control().restart(name)
        cursor.asked = True
        yield Step(cursor, 1, 3, 0, _("%s is transferring leadership and stopping") % name)
        stop_detector = StallDetector(cursor, _("%s has not restarted") % name)
        start_detector = StallDetector(cursor, _("%s has not started") % name, START_TIMEOUT_S)
        poller = Poller(POLL_INTERVAL_S, is_resumed=is_resumed)
        while True:
            node = find_node(cluster.status(), name)
            if node is not None and node.running and node.pid != old_pid:
                return RestartResult(node=name, pid=node.pid, uptime=node.uptime)
            has_exited = node is None or node.pid != old_pid
            stall_detector = start_detector if has_exited else stop_detector
            stall_detector.observe(node.state if node else "")
            note = (
                _("%s is starting") % name
                if has_exited
                else _("%s is transferring leadership and stopping") % name
            )
            yield Step(cursor, 2 if has_exited else 1, 3, 0, note)
            poller.sleep()

    def partial_result(self, cursor: RestartCursor) -> RestartCursor:
        return cursor.without_stall()

    def verify_result(
        self, cluster: Cluster, params: NodeProcessParameters, result: RestartResult
    ) -> Iterable[str]:
        node = find_node(cluster.status(), params.node)
        if node is None or not node.running:
            yield _("%s is not running.") % params.node
        elif node.pid == params.pid:
            yield _("Process %(pid)s of %(node)s is still running.") % dict(params)


def _restart_lines(snapshot: ClusterUpdate, node: Node) -> Iterator[str]:
    led = len(queues_led_by(snapshot, node.name))
    yield format_plural(
        "%(node)s will transfer leadership of %(count)s queue, as in a drain, and then restart.",
        "%(node)s will transfer leadership of %(count)s queues, as in a drain, and then restart.",
        led,
        node=node.name,
    )
    if count := node.connections:
        yield format_plural(
            "Its %(count)s connection will be closed with code 320. The client must reconnect, preferably "
            "to another node.",
            "Its %(count)s connections will be closed with code 320. The clients must reconnect, "
            "preferably to another node.",
            count,
        )
    yield _("Its replicas are offline during the restart and catch up automatically afterward.")
    yield _("No confirmed messages will be lost.")
    if node.uptime is not None:
        yield _("The node has been running for %s.") % duration(node.uptime)


def _restart_warnings(snapshot: ClusterUpdate, name: str) -> Iterator[str]:
    yield from majority_warnings(snapshot, name)
    if in_memory := in_memory_queues(snapshot.queues, name):
        yield memory_warning(in_memory)


RESTART_TIMEOUT_S: Final = 15.0
"""Time to wait for the killed node to respond again. It is short because the operator is waiting."""


class KillResult(Result):
    node: str
    pid: int | None
    """The ID of the new process, or None if it does not respond yet."""


class KillNode(OperationType[NodeProcessParameters, KillResult]):
    """Kills the process of an unresponsive node, so that its supervisor restarts it.

    It runs in the console process, because workers may receive no tasks while a node hangs.
    """

    name: ClassVar[str] = "kill"
    title = gettext_lazy("Forced restart")
    access = WRITES_CLUSTER
    required_capability = "restart_node"
    parameter_model = NodeProcessParameters
    result_model = KillResult
    target_template = "{node}"
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: NodeProcessParameters
    ) -> Plan[NodeProcessParameters]:
        name = params.node
        snapshot = _snapshot_or_empty(cluster)
        process = _require_hung_process(cluster.node_control().process(name), snapshot, name)
        basis = {"node": name, "pid": process.pid}
        return Plan(
            tuple(_kill_lines(process)),
            tuple(_kill_warnings(process, snapshot)),
            basis,
            params.replace(pid=process.pid),
            effects=[Effect("interrupt", "node", name=name), *node_loss_effects(cluster, name)],
        )

    def run(self, cluster: Cluster, params: NodeProcessParameters, report: Report) -> KillResult:
        name = params.node
        old_pid = params.pid
        nodes = cluster.node_control()
        process = nodes.process(name)
        if process is None or process.pid != old_pid:
            raise RequestRejected(_("the process of %s has already exited") % name)
        if _is_responsive(_snapshot_or_empty(cluster), name):
            raise RequestRejected(_("%s is responding again and was not killed") % name)
        nodes.kill(process)
        report(50, _("%s is starting") % name)
        deadline = clock.monotonic() + RESTART_TIMEOUT_S
        poller = Poller(POLL_INTERVAL_S)
        while clock.monotonic() < deadline:
            node = find_node(_snapshot_or_empty(cluster), name)
            if node is not None and node.running and node.pid != old_pid:
                return KillResult(node=name, pid=node.pid)
            poller.sleep()
        return KillResult(node=name, pid=None)

    def verify_result(
        self, cluster: Cluster, params: NodeProcessParameters, result: KillResult
    ) -> Iterable[str]:
        # Recovery of the log can take minutes, so the outcome is that the old process has ended.
        process = cluster.node_control().process(params.node)
        if process is not None and process.pid == params.pid:
            yield _("Process %(pid)s of %(node)s is still running.") % dict(params)

    def summary(self, result: KillResult) -> str:
        if result.pid is None:
            return _("Killed %s. It is restarting and must recover its log first.") % result.node
        return _("Restarted %s.") % result.node


def _snapshot_or_empty(cluster: Cluster) -> ClusterUpdate:
    """Return a cluster snapshot, or an empty one with the error in ``lost`` if no node responds."""
    try:
        return cluster.status()
    except ClusterUnavailable as error:
        return ClusterUpdate(lost=str(error))


def _is_responsive(snapshot: ClusterUpdate, name: str) -> bool:
    node = find_node(snapshot, name)
    return node is not None and node.state != "down"


def _require_hung_process(process: Process | None, snapshot: ClusterUpdate, name: str) -> Process:
    """Return the process of a hung node that can be killed, or raise ``PreconditionFailed``."""
    if snapshot.lost is None:
        require_node(snapshot, name)
    if _is_responsive(snapshot, name):
        reason = _(
            "%s is responding to the other nodes. Restart it instead, so that it transfers leadership first."
        )
    elif process is None:
        reason = _(
            "%s has no process on the console's machine. If it exited, its supervisor will restart it."
        )
    elif not process.is_supervised:
        reason = _(
            "The cluster's supervisor is not running on this machine, so %s would not be restarted. Start "
            "the cluster instead, which kills hung nodes and starts them again."
        )
    else:
        return process
    raise PreconditionFailed(reason % name)


def _kill_lines(process: Process) -> Iterator[str]:
    values = {"pid": process.pid, "age": duration(process.age)}
    match process.state:
        case "stopped":
            yield _("Its process (%(pid)s) started %(age)s ago and was stopped by a signal.") % values
        case "blocked":
            yield (_("Its process (%(pid)s) started %(age)s ago and is blocked on disk I/O.") % values)
        case _:
            yield _("Its process (%(pid)s) started %(age)s ago and is running but not responding.") % values
    yield _("The process will be killed (SIGKILL), and the supervisor will restart the node immediately.")
    yield _(
        "No leadership is transferred: queues with a majority have already elected leaders on other nodes."
    )
    yield _("No confirmed messages will be lost. The node catches up automatically.")


def _kill_warnings(process: Process, snapshot: ClusterUpdate) -> Iterator[str]:
    if process.state == "blocked":
        yield _("The process may not exit until the disk responds. Check the disk first.")
    # Match by replica, because these queues have no leader while their node is unresponsive.
    if in_memory := [
        queue
        for queue in snapshot.queues
        if not queue.replicated and replica_on(queue, process.node) is not None
    ]:
        yield memory_warning(in_memory)
