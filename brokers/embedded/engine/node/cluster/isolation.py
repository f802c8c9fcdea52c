"""Detects that this node cannot reach a majority, and disconnects its clients so that they use other nodes."""

from __future__ import annotations

import logging
from collections.abc import Collection
from itertools import islice
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp.errors import connection_forced
from brokers.embedded.engine.core.lease import LEASE_S
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.node.scheduler import Phase
from brokers.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ClientConnection
    from brokers.embedded.engine.node.layers import ClusterComponents

REFUSE_AFTER_FRACTION = 0.7
"""Pending requests fail after this fraction of the timeout.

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
        self._majority_heard_at = self._scheduler.running_time()
        self.is_isolated = False
        cluster.scheduler.on_tick(Phase.ISOLATION, self.tick)

    @property
    def reason(self) -> str:
        """The text with which connections are closed or refused."""
        return (
            f"{self._local.me.name} has not reached a majority of the cluster for {self.timeout_s} s; "
            "connect to another node"
        )

    def is_in_contact(self) -> bool:
        return self._scheduler.running_time() - self._majority_heard_at < LEASE_S

    def _seconds_since_contact(self, peer: int | None) -> float:
        return 0.0 if peer == self._local.me.id else self._peers.seconds_since_contact(peer or 0)

    def should_refuse_requests(self) -> bool:
        return (
            self._scheduler.running_time() - self._majority_heard_at >= self.timeout_s * REFUSE_AFTER_FRACTION
        )

    def tick(self) -> None:
        """Close client connections while the node is isolated."""
        now, voters = self._scheduler.running_time(), self._lease.voters
        silences = sorted(map(self._seconds_since_contact, voters))
        if not self._local.ready.is_set():
            self._majority_heard_at = now
        elif silences:
            leader = self._replication.multi.leader_of(METADATA_GROUP)
            silence = max(silences[len(voters) // 2], self._seconds_since_contact(leader))
            self._majority_heard_at = max(self._majority_heard_at, now - silence)
        is_isolated = now - self._majority_heard_at >= self.timeout_s
        if is_isolated != self.is_isolated:
            self.is_isolated = is_isolated
            if is_isolated:
                _log.warning("Closing all client connections: %s", self.reason)
            else:
                _log.warning("%s has reached a majority again and accepts clients", self._local.me.name)
        if is_isolated:
            for connection in list(islice((c for c in self._connections if c.vhost), CLOSE_BATCH_SIZE)):
                connection.fail(connection_forced(self.reason))
