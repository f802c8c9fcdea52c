"""Detects that this node cannot reach a majority, and disconnects its clients so that they use other nodes."""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp.errors import connection_forced
from brokers.embedded.engine.core.lease import LEASE_S
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.clocks import monotonic_s
from brokers.embedded.engine.node.scheduler import Phase
from brokers.system.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ClientConnection
    from brokers.embedded.engine.node.layers import ClusterComponents

ISOLATED_AFTER_S = 9
"""A node without a majority refuses new clients after this time, or after a shorter ``MQ_ISOLATION_TIMEOUT``."""
REFUSE_AFTER_FRACTION = 0.7
"""Pending requests fail after this fraction of that time. Those of applications get ``Isolation.grace_s`` more.

An error is more useful to a client than a closed connection, after which it cannot know whether the request
took effect.
"""
CLOSE_BATCH_SIZE = 250
"""Maximum number of connections that are closed in one tick."""

_log = logging.getLogger(__name__)


class Isolation:
    """Tracks how long this node has been cut off from the cluster, not counting process pauses.

    Contact requires both a majority of the metadata voters and their leader. It is the leader that declares a
    node lost, so a node that cannot reach it must close its clients first.
    """

    def __init__(self, cluster: ClusterComponents, connections: Collection[ClientConnection]) -> None:
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._lease = cluster.lease
        self._connections = connections
        self.timeout_s = env.MQ_ISOLATION_TIMEOUT
        self._isolated_after_s = min(self.timeout_s, ISOLATED_AFTER_S)
        self.grace_s = self.timeout_s - self._isolated_after_s
        """The time for which an isolated node keeps its clients, which may be running jobs."""
        self._lease_held_at = monotonic_s()
        self._majority_heard_at = self._scheduler.running_time()
        self.is_isolated = False
        self._closing: list[ClientConnection] = []
        cluster.scheduler.on_deadline(Phase.ISOLATION, self.tick, is_pending=lambda: self._closing)

    @property
    def reason(self) -> str:
        """The text with which connections are closed or refused."""
        return (
            f"{self._local.me.name} has lost contact with a majority of the cluster; connect to another node"
        )

    def is_in_contact(self) -> bool:
        return self._scheduler.running_time() - self._majority_heard_at < LEASE_S

    def _seconds_since_contact(self, peer: int | None) -> float:
        return 0.0 if peer == self._local.me.id else self._peers.seconds_since_contact(peer or 0)

    def should_refuse_requests(self, grace_s: float) -> bool:
        silence_s = self._scheduler.running_time() - self._majority_heard_at
        return silence_s >= self._isolated_after_s * REFUSE_AFTER_FRACTION + grace_s

    def peer_down(self) -> None:
        """Close the clients if this node was paused beyond the timeout, because their messages were requeued.

        A peer that was paused too, as on a suspended laptop, has requeued nothing and keeps its connection.
        """
        if monotonic_s() - self._lease_held_at >= self.timeout_s:
            self._close_clients()

    def _close_clients(self) -> None:
        if not self._closing:
            self._closing = [client for client in self._connections if client.vhost]
            if self._closing:
                _log.warning("Closing all client connections after MQ_ISOLATION_TIMEOUT: %s", self.reason)

    def tick(self) -> None:
        """Close client connections while the node is isolated."""
        now = self._scheduler.running_time()
        voters = self._lease.voters
        if self._lease.is_current():
            self._lease_held_at = monotonic_s()
        silences = sorted(map(self._seconds_since_contact, voters))
        if not self._local.ready.is_set():
            self._majority_heard_at = now
        elif silences:
            leader = self._replication.multi.leader_of(METADATA_GROUP)
            silence = max(silences[len(voters) // 2], self._seconds_since_contact(leader))
            self._majority_heard_at = max(self._majority_heard_at, now - silence)
        is_isolated = now - self._majority_heard_at >= self._isolated_after_s
        if is_isolated != self.is_isolated:
            self.is_isolated = is_isolated
            if is_isolated:
                _log.warning("Refusing new client connections: %s", self.reason)
            else:
                _log.warning("%s has reached a majority again and accepts clients", self._local.me.name)
        if now - self._majority_heard_at >= self.timeout_s:
            self._close_clients()
        for connection in self._closing[-CLOSE_BATCH_SIZE:]:
            if connection in self._connections:
                connection.fail(connection_forced(self.reason))
        del self._closing[-CLOSE_BATCH_SIZE:]
