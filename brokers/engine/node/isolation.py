"""Detects that this node cannot reach a majority, and sends its clients to other nodes."""

from __future__ import annotations

import logging
from itertools import islice
from typing import TYPE_CHECKING

from brokers.engine.node.alarms import setting

if TYPE_CHECKING:
    from brokers.engine.node.node import Node

DEFAULT_TIMEOUT_S = 9
"""Default for ``MQ_ISOLATION_TIMEOUT``. Leaves time to close all connections within 10 s of a partition."""
MIN_TIMEOUT_S = 3
"""A broken link is detected after 2 s. A relay needs time to replace it."""
REFUSE_AFTER_FRACTION = 0.7
"""Pending requests fail after this fraction of the timeout. A refusal is more useful to a client than a closed
connection, after which it cannot know whether the request took effect."""
CLOSE_BATCH_SIZE = 250
"""Maximum number of connections that are closed in one tick."""

_log = logging.getLogger(__name__)


class Isolation:
    """Tracks how long a majority of the metadata voters has been silent, not counting process pauses."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.timeout_s = setting("MQ_ISOLATION_TIMEOUT", DEFAULT_TIMEOUT_S, "seconds")
        if self.timeout_s < MIN_TIMEOUT_S:
            raise ValueError(
                f"MQ_ISOLATION_TIMEOUT must be at least {MIN_TIMEOUT_S} seconds, not {self.timeout_s}"
            )
        self._majority_heard_at = node.awake()
        self.is_isolated = False

    @property
    def reason(self) -> str:
        """The text with which connections are closed or refused."""
        return (
            f"{self._node.me.name} has not reached a majority of the cluster for {self.timeout_s} s; "
            "connect to another node"
        )

    def should_refuse_requests(self) -> bool:
        return self._node.awake() - self._majority_heard_at >= self.timeout_s * REFUSE_AFTER_FRACTION

    def tick(self) -> None:
        """Close client connections while the node is isolated."""
        node = self._node
        now, voters = node.awake(), node.lease.voters
        silences = sorted(0.0 if voter == node.me.id else node.peers.silence(voter) for voter in voters)
        if not node.ready.is_set():
            self._majority_heard_at = now
        elif silences:
            self._majority_heard_at = max(self._majority_heard_at, now - silences[len(voters) // 2])
        is_isolated = now - self._majority_heard_at >= self.timeout_s
        if is_isolated != self.is_isolated:
            self.is_isolated = is_isolated
            if is_isolated:
                _log.warning("Closing all client connections: %s", self.reason)
            else:
                _log.warning("%s has reached a majority again and accepts clients", node.me.name)
        if is_isolated:
            for connection in list(islice((c for c in node.broker.connections if c.vhost), CLOSE_BATCH_SIZE)):
                connection.close(self.reason)
