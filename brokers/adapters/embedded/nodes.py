"""Drains, restarts, adds and removes embedded cluster nodes, through the control API and their supervisor."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from brokers.adapters.control.calls import Call, ControlCalls, queue_params
from brokers.adapters.embedded.processes import find_node_process, signal_node
from brokers.adapters.interfaces.nodes import (
    Balance,
    DrainStatus,
    LeaderMove,
    LogQuery,
    NodeLog,
    Nodes,
    NodeUsage,
    Process,
    QueueDamage,
    SalvageResult,
)
from brokers.domain.content import SourceKey
from brokers.domain.errors import ClusterUnavailable, NotFound, RequestRejected
from brokers.domain.types import QueueKey
from brokers.embedded.engine.config import ClusterConfig, ConfigError
from brokers.embedded.engine.control import api
from brokers.embedded.engine.log_files import log_dir, read_node_log
from brokers.embedded.engine.peer_list import configured_peers
from brokers.embedded.supervisor.attach import is_attached
from brokers.embedded.supervisor.home import HomeLock
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop

NO_LOCAL_NODES: Final = gettext_noop(
    "This console runs on a machine without nodes. To add a node, start another container or machine."
)


class EmbeddedNodes(ControlCalls, Nodes):
    """Manages the nodes of the cluster whose data directory is ``home``."""

    def __init__(self, call: Call, home: Path) -> None:
        super().__init__(call)
        self._home = home

    def has_peer_list(self) -> bool:
        return configured_peers() is not None

    def usage(self, node: str) -> NodeUsage:
        return self._call(api.GetNodeUsage(node))

    def log(self, node: str, query: LogQuery) -> NodeLog:
        try:
            # The files are readable even if no node is running. A console in its own container has none.
            is_local = any(local.name == node for local in ClusterConfig.load(self._home).local_nodes)
            if is_local and (log_dir(self._home) / f"{node}.log").exists():
                return read_node_log(self._home, node, query)
        except (ConfigError, OSError) as error:
            raise ClusterUnavailable(
                _("cannot read the log of %(node)s: %(reason)s") % {"node": node, "reason": error}
            ) from error
        return self._call(api.ReadNodeLog(node, query.level, query.search, query.before, query.count))

    def drain(self, node: str, *, close_clients: bool = False) -> DrainStatus:
        return self._call(api.Drain(node, close_clients))

    def undrain(self, node: str) -> DrainStatus:
        return self._call(api.Undrain(node))

    def drain_status(self, node: str) -> DrainStatus:
        return self._call(api.GetDrainStatus(node))

    def balance(self) -> Balance:
        return self._call(api.GetBalance())

    def rebalance(self, max_moves: int = 50) -> tuple[LeaderMove, ...]:
        return self._call(api.Rebalance(max_moves)).moves

    def set_automatic_balance(self, enabled: bool) -> None:
        self._call(api.SetAutomaticBalance(enabled))

    def add_replica(self, queue: QueueKey, node: str) -> None:
        self._call(api.AddReplica(node, **queue_params(queue)))

    def remove_replica(self, queue: QueueKey, node: str) -> None:
        self._call(api.RemoveReplica(node, **queue_params(queue)))

    def add_node(self) -> str:
        if is_attached(self._home):
            raise RequestRejected(_(NO_LOCAL_NODES))
        self._check_supervised(_("the new node would not be started automatically, so it was not added"))
        try:
            node = ClusterConfig.add_node(self._home)
        except ConfigError as error:
            raise RequestRejected(str(error)) from error
        self._reload_members()
        return node.name

    def invite(self) -> str:
        # Only the issuing node knows an invitation, so the new node is directed to the node called here.
        local_node = next((node.name for node in ClusterConfig.load(self._home).local_nodes), None)
        return self._call(api.Invite(), local_node).invitation

    def remove_node(self, node: str) -> None:
        if any(local.name == node for local in ClusterConfig.load(self._home).local_nodes):
            self._check_supervised(
                _(
                    "the node was not removed, because its process would keep running after it left the cluster"
                )
            )
        rows = self._call(api.GetSnapshot(queues=False)).nodes
        other_node = next((row.name for row in rows if row.name != node and row.running), None)
        if other_node is None:
            raise RequestRejected(
                _("%s is the only serving node; removing it would destroy the cluster") % node
            )
        is_member = any(row.name == node for row in rows)
        if is_member:
            self._call(api.RemoveNode(node), other_node)
        if is_attached(self._home):  # The nodes update their own configuration, and this home follows them.
            if not is_member:
                raise NotFound(_("%s is not a member of the cluster") % node)
            return
        try:
            ClusterConfig.remove_node(self._home, node)
        except ConfigError as error:
            if not is_member:  # Otherwise the local nodes have already removed it from the configuration.
                raise NotFound(str(error)) from error
        self._reload_members()

    def _check_supervised(self, consequence: str) -> None:
        # An attached console reaches only nodes on other machines, and those end with their own supervisor.
        if HomeLock.holder(self._home) is None and not is_attached(self._home):
            raise RequestRejected(
                _(
                    "the cluster's supervisor, which starts and stops node processes, is not running on "
                    "this machine: %s"
                )
                % consequence
            )

    def _reload_members(self) -> None:
        """Make all running nodes reload the member list. Stopped nodes read it at startup."""
        members = {node.name for node in ClusterConfig.load(self._home).nodes}
        for row in self._call(api.GetSnapshot(queues=False)).nodes:
            if row.pid is not None and row.name in members:
                self._call(api.ReloadMembers(), row.name)

    def restart(self, node: str) -> None:
        self.drain_status(node)  # Raises NotFound for an unknown node.
        self._check_supervised(
            _("node %s would not be restarted after it stops, so it was left running") % node
        )
        self._call(api.Shutdown(), node)

    def process(self, node: str) -> Process | None:
        return find_node_process(self._home, node, is_supervised=HomeLock.holder(self._home) is not None)

    def kill(self, process: Process) -> None:
        self._check_supervised(
            _("node %s would not be restarted after it stops, so it was left running") % process.node
        )
        signal_node(self._home, process.node, process.pid, "kill")

    def start_disk_scan(self, node: str) -> None:
        self._call(api.StartDiskScan(), node)

    def queue_damage(self, queue: SourceKey) -> QueueDamage | None:
        reports = [
            report
            for node in self._call(api.GetSnapshot(queues=False)).nodes
            if node.data_loss and node.state != "down"
            for report in self._call(api.GetDamageReport(), node.name).queues
            if report.is_fenced and (report.vhost, report.name, report.kind) == (*queue, "queue")[:3]
        ]
        return min(reports, key=lambda report: (not report.is_exact, report.lost_messages), default=None)

    def salvage_queue(self, queue: SourceKey, *, dry_run: bool, force: bool) -> SalvageResult:
        return self._call(api.SalvageQueue(dry_run, force, **queue_params(queue)))
