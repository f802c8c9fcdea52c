"""Recovers a node from its log, bootstraps a new cluster and joins the cluster."""

from __future__ import annotations

import asyncio
import logging

from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.topology import NodeInfo
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.credentials import fingerprint
from brokers.embedded.engine.node.cluster.machines import Machines
from brokers.embedded.engine.node.cluster.membership import Memberships, initial_metadata_membership
from brokers.embedded.engine.node.cluster.metadata_service import MetadataService
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from brokers.embedded.engine.node.cluster.snapshots import Snapshots
from brokers.embedded.engine.node.layers import ClusterComponents
from brokers.embedded.engine.node.queues.lifecycle import QueueLifecycle
from brokers.embedded.engine.node.queues.manager import Queues
from brokers.embedded.engine.node.queues.replica_store import ReplicaStore
from brokers.embedded.engine.node.scheduler import TICK_S, Phase

_log = logging.getLogger(__name__)


class Startup:
    """The steps before a node serves clients: recover from the log, bootstrap a new cluster, and register."""

    def __init__(
        self,
        cluster: ClusterComponents,
        service: MetadataService,
        queues: Queues,
        replica_store: ReplicaStore,
        snapshots: Snapshots,
        memberships: Memberships,
        machines: Machines,
        lifecycle: QueueLifecycle,
        default_access: DefaultAccess,
    ) -> None:
        self._metadata = cluster.metadata
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._replication = cluster.replication
        self._service = service
        self._lease = cluster.lease
        self._queues = queues
        self._replica_store = replica_store
        self._snapshots = snapshots
        self._memberships = memberships
        self._machines = machines
        self._lifecycle = lifecycle
        self._default_access = default_access
        self._bootstrapping = False
        cluster.scheduler.on_tick(Phase.MAINTENANCE, self.bootstrap)

    def recover(self) -> None:
        """Restore the metadata and the queue replicas from the log."""
        images = {image.group: image for image in self._replication.images}
        image = images.pop(METADATA_GROUP, None) or self._replica_store.new_image(METADATA_GROUP)
        snapshot = self._replication.add_group(
            image, initial_metadata_membership(self._local.config, self._local.me.id)
        )
        if snapshot is not None and snapshot.state:
            self._metadata.restore(snapshot.state)
        self._snapshots.metadata_applied(snapshot.index if snapshot else 0)
        if image.snapshot is None:
            # Snapshot immediately, so that the log records the founding members.
            self._replication.snapshot(METADATA_GROUP, 0, b"", 1)
            if self._replication.is_incomplete:
                self._replication.log.mark_damaged([METADATA_GROUP])
        for group, queue_image in images.items():
            snapshot = self._replication.add_group(queue_image)
            self._queues.add_replica(group, QueueState())
            if snapshot is not None:
                self._queues.on_installed(snapshot)
        self._replication.check_own_record()
        self._memberships.scan_unapplied_log()
        for info in self._metadata.state.queues():
            with self._queues.fences.guard(info.group):
                self._lifecycle.queue_created(info)

    async def join(self) -> None:
        """Register this process with the cluster, and wait until the metadata is current.

        The registration deletes the transient queues of the node's previous process.
        """
        state = self._metadata.state
        while self._local.me.id not in state.nodes:
            await asyncio.sleep(TICK_S)
            state = self._metadata.state
        await self._commit(commands.NodeStarted(self._local.me.id, self._local.boot))
        # Only now is the local metadata guaranteed to be current.
        self._lease.activate()
        nodes = self._metadata.state.nodes
        # Matched by ID, because the metadata still has the previous host of a machine that has moved.
        local_ids = {node.id for node in self._local.config.local_nodes}
        machine_zone = max((info.zone for info in nodes.values() if info.id in local_ids), default="")
        addresses = self._local.me.addresses_with_zone(
            machine_zone if self._local.zone is None else self._local.zone
        )
        if self._local.me.id in nodes and nodes[self._local.me.id].addresses != addresses:
            await self._commit(commands.AddNode(self._local.me.name, addresses, self._local.me.id))
        lost = set(self._local.config.lost.values())
        if lost & nodes.keys():
            _log.warning("not serving clients until 'mqconsole cluster recover' has finished")
        while lost & nodes.keys():  # A new queue would get replicas on the lost nodes.
            await asyncio.sleep(TICK_S)
            nodes = self._metadata.state.nodes
        self._machines.on_metadata_current()
        self._local.has_joined = True

    async def _commit(self, command: commands.Command) -> None:
        done = asyncio.Event()
        self._service.submit(command, lambda result: done.set(), self._scheduler.now())
        await done.wait()

    def bootstrap(self) -> None:
        """On the metadata leader of a new cluster, submit the command that initializes the metadata."""
        state = self._metadata.state
        config = self._local.config
        if state.cluster or self._bootstrapping or not self._replication.multi.is_leader(METADATA_GROUP):
            return
        self._bootstrapping = True
        nodes = [NodeInfo(node.id, node.name, node.addresses) for node in config.nodes]
        # cluster.json can outlive the data, so each bootstrap has its own ID.
        cluster_id = fingerprint(f"{config.cluster_id} {self._local.boot}".encode())
        # Not the newest format: another founder may run an older release.
        command = self._default_access.bootstrap_command(cluster_id, nodes, config.format)
        self._service.submit(command, self._bootstrapped, self._scheduler.now())

    def _bootstrapped(self, result: object) -> None:
        self._bootstrapping = False
