"""An in-memory implementation of the cluster adapter, for tests of pages and operations."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncGenerator
from dataclasses import replace

from brokers.adapters.control.standby import SiteStatus
from brokers.adapters.interfaces.cluster import Adapter
from brokers.domain.errors import ClusterUnavailable, NotFound
from brokers.domain.health import Health
from brokers.domain.types import (
    ClusterUpdate,
    LeaderChange,
    LeadershipTransfer,
    Node,
    Queue,
    QueueKey,
    Replica,
    SiteRole,
)
from tests.console.fakes.administration import FakeAdministration
from tests.console.fakes.browser import FakeBrowser
from tests.console.fakes.clients import FakeClients
from tests.console.fakes.messages import FakeMessages
from tests.console.fakes.mqtt import FakeMqtt
from tests.console.fakes.nodes import FakeNodes
from tests.console.fakes.shovels import FakeShovels
from tests.console.fakes.standby import FakeStandby
from tests.console.fakes.topology import FakeTopology
from tests.console.fakes.traffic_control import FakeTrafficControl


def node(number: int, **fields: object) -> Node:
    """Return a running node with plausible metrics."""
    base = Node(
        id=number,
        name=f"node{number}",
        amqp=f"127.0.0.1:{5671 + number}",
        state="running",
        pid=1000 + number,
        uptime=93_784.0,
        leaders=4,
        replicas=12,
        connections=3,
        memory=87_000_000,
        disk_used=1_200_000_000,
        disk_free=34_000_000_000,
        fsync_ms=0.31,
        loop_delay_ms=0.8,
        version="0.1.0",
    )
    return replace(base, **fields)  # type: ignore[arg-type]  # the caller names Node's fields


def queue(name: str, vhost: str = "/", leader: str | None = "node1", **fields: object) -> Queue:
    """Return a replicated queue led by ``leader``, with up-to-date followers."""
    names = ("node1", "node2", "node3")
    replicas = tuple(Replica(n, "leader" if n == leader else "follower", 0) for n in names)
    base = Queue(vhost, name, leader=leader, term=3, group=7, replicas=replicas)
    return replace(base, **fields)  # type: ignore[arg-type]  # the caller names Queue's fields


class FakeCluster(Adapter):
    """A cluster of three nodes and the given queues. ``put`` and ``drop`` change it and notify watchers."""

    def __init__(self, *queues: Queue) -> None:
        self.name = "test"
        self.nodes = {n: node(n) for n in (1, 2, 3)}
        self.queues: dict[QueueKey, Queue] = {queue.key: queue for queue in queues}
        self.unavailable_reason: str | None = None
        self.health_report: Health | None = None
        self.transfers: list[tuple[str, str, str | None]] = []
        self.transfer_error: Exception | None = None
        self._clients = FakeClients(self._check_available)
        self._topology = FakeTopology(self, self._check_available)
        self._traffic_control = FakeTrafficControl(self)
        self._standby = FakeStandby(self._check_available)
        self._messages = FakeMessages(self)
        self._administration = FakeAdministration(self, self._check_available)
        self._node_control = FakeNodes(self, self._check_available)
        self._shovels = FakeShovels()
        self._mqtt = FakeMqtt()
        self._lock = threading.Lock()
        self._watchers: list[tuple[asyncio.AbstractEventLoop, asyncio.Queue[ClusterUpdate]]] = []

    # --- adapter interface

    def snapshot(self) -> ClusterUpdate:
        self._check_available()
        return ClusterUpdate(
            full=True,
            nodes=tuple(self.nodes.values()),
            queues=tuple(self.queues.values()),
            cluster_name=self.name,
            answered_by="node1",
            site_role=self.site_role(),
            health=self.health_report,
        )

    def _latest_snapshot(self) -> ClusterUpdate:
        return self.snapshot()

    def _latest_queue(self, vhost: str, name: str) -> Queue:
        return self.queue(vhost, name)

    def health(self) -> Health | None:
        return self.health_report

    def queue(self, vhost: str, name: str) -> Queue:
        self._check_available()
        try:
            return replace(self.queues[vhost, name], exact_counts="all")
        except KeyError:
            raise NotFound(f"there is no queue {name!r} in virtual host {vhost!r}") from None

    def transfer_leadership(self, vhost: str, name: str, target: str | None) -> LeadershipTransfer:
        before = self.queue(vhost, name)
        self.transfers.append((vhost, name, target))
        if self.transfer_error is not None:
            raise self.transfer_error
        to = target or ("node1" if before.leader == "node2" else "node2")
        replicas = tuple(replace(r, role="leader" if r.node == to else "follower") for r in before.replicas)
        leader_change = LeaderChange(time.time(), before.leader, to, 12.4, "transfer")
        self.put(
            replace(before, leader=to, term=before.term + 1, replicas=replicas, last_failover=leader_change)
        )
        return LeadershipTransfer(before.leader, to, 12.4, before.term + 1)

    def clients(self) -> FakeClients:
        return self._clients

    def topology(self) -> FakeTopology:
        return self._topology

    def traffic_control(self) -> FakeTrafficControl:
        return self._traffic_control

    def site_role(self) -> SiteRole:
        return self._standby.current.role

    def shovels(self) -> FakeShovels:
        return self._shovels

    def mqtt(self) -> FakeMqtt:
        return self._mqtt

    def standby(self) -> FakeStandby:
        return self._standby

    def browser(self) -> FakeBrowser:
        return FakeBrowser(self)

    def messages(self) -> FakeMessages:
        return self._messages

    def administration(self) -> FakeAdministration:
        return self._administration

    def node_control(self) -> FakeNodes:
        return self._node_control

    async def watch(self) -> AsyncGenerator[ClusterUpdate]:
        changes: asyncio.Queue[ClusterUpdate] = asyncio.Queue()
        entry = (asyncio.get_running_loop(), changes)
        with self._lock:
            self._watchers.append(entry)
        try:
            yield ClusterUpdate(lost=self.unavailable_reason) if self.unavailable_reason else self.snapshot()
            while True:
                yield await changes.get()
        finally:
            with self._lock:
                self._watchers.remove(entry)

    # --- test helpers

    def put(self, *items: Queue | Node) -> None:
        """Add or replace queues and nodes."""
        queues = [item for item in items if isinstance(item, Queue)]
        nodes = [item for item in items if isinstance(item, Node)]
        self.queues.update({queue.key: queue for queue in queues})
        self.nodes.update({node.id: node for node in nodes})
        self._notify_watchers(ClusterUpdate(nodes=nodes, queues=queues, health=self.health_report))

    def drop(self, key: QueueKey) -> None:
        """Remove a queue."""
        del self.queues[key]
        self._notify_watchers(ClusterUpdate(removed_queues=(key,)))

    def set_site(self, status: SiteStatus) -> None:
        self._standby.current = status
        self._notify_watchers(self.snapshot())

    def set_unavailable(self, reason: str | None) -> None:
        """Make the cluster unavailable, or available again if ``reason`` is None."""
        self.unavailable_reason = reason
        self._notify_watchers(ClusterUpdate(lost=reason) if reason else self.snapshot())

    def _check_available(self) -> None:
        if self.unavailable_reason is not None:
            raise ClusterUnavailable(self.unavailable_reason)

    def _notify_watchers(self, change: ClusterUpdate) -> None:
        change = replace(change, site_role=self.site_role())
        with self._lock:
            for loop, changes in self._watchers:
                loop.call_soon_threadsafe(changes.put_nowait, change)
