"""Builds the layer of a node that maintains its replicas."""

from __future__ import annotations

from brokers.embedded.engine.node.alarms import DISK
from brokers.embedded.engine.node.cluster.applier import Applier
from brokers.embedded.engine.node.cluster.assembly import ClusterAssembly
from brokers.embedded.engine.node.cluster.draining import Draining
from brokers.embedded.engine.node.cluster.machines import Machines
from brokers.embedded.engine.node.cluster.membership import Memberships
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from brokers.embedded.engine.node.cluster.snapshots import Compaction, Snapshots
from brokers.embedded.engine.node.cluster.startup import Startup
from brokers.embedded.engine.node.disk_scan import DiskScan
from brokers.embedded.engine.node.listeners.assembly import MessagingAssembly
from brokers.embedded.engine.node.queues.dead_letters import DeadLettering
from brokers.embedded.engine.node.queues.delays import Delays
from brokers.embedded.engine.node.queues.lifecycle import QueueLifecycle
from brokers.embedded.engine.node.queues.repairs import Repairs
from brokers.embedded.engine.node.queues.replica_store import ReplicaStore
from brokers.embedded.engine.node.scheduler import Phase


class MaintenanceAssembly:
    """The components that reclaim, verify and repair the log, and that react to commits and to queue events."""

    def __init__(
        self, base: ClusterAssembly, clients: MessagingAssembly, access: DefaultAccess, scan_interval_s: int
    ) -> None:
        cluster = base.components
        service = base.service
        messaging = clients.components
        local = cluster.local
        scheduler = cluster.scheduler
        metadata = cluster.metadata
        log = cluster.replication.log
        queues = messaging.queues
        alarms = messaging.alarms
        self.snapshots = snapshots = Snapshots(cluster.replication, queues, metadata)
        scheduler.on_tick(
            Phase.MAINTENANCE,
            lambda: snapshots.check(
                scheduler.now(), is_disk_low=DISK in alarms.active or clients.shares.is_disk_low
            ),
        )
        compaction = Compaction(log, scheduler.loop)
        scheduler.on_tick(Phase.SLOW_CHECKS, lambda: compaction.check(scheduler.now()))
        self.repairs = Repairs(cluster, queues, snapshots)
        scan_file = local.config.data_dir(local.me.name) / "log" / "scan"
        self.disk_scan = DiskScan(metadata, log, scan_file, scan_interval_s)

        self.replica_store = store = ReplicaStore(cluster, queues)
        self.memberships = memberships = Memberships(cluster, service, queues, store)
        self.machines = machines = Machines(cluster, messaging.committer, base.credentials)
        self.draining = Draining(cluster, messaging)
        self.delays = Delays(metadata, queues, scheduler.loop)
        scheduler.on_tick(Phase.QUEUES, self.delays.tick, due_in=self.delays.due_in)
        dead_letters = DeadLettering(
            metadata,
            queues.proxy,
            lambda leader: queues.leaders.schedule_group(leader.group),
            queues.fences.guard,
            queues.exchange_taps,
            queues.clock,
        )
        lifecycle = QueueLifecycle(cluster, messaging, store, self.delays, dead_letters, memberships)
        queues.leaders.observer = lifecycle
        self.applier = Applier(cluster, messaging, service, snapshots, memberships, machines, lifecycle)
        self.startup = Startup(
            cluster, service, queues, store, snapshots, memberships, machines, lifecycle, access
        )
