"""The identity, configuration and credentials of this node."""

from __future__ import annotations

import asyncio
import secrets
from enum import IntEnum

from brokers.embedded.engine.config import ClusterConfig, NodeConfig
from brokers.embedded.engine.control.attachment_keys import AttachmentKeys
from brokers.embedded.engine.control.join_secret import JoinSecret
from brokers.system.environment import env


class ShutdownPhase(IntEnum):
    """The progress of a graceful stop. Nodes report it to each other (see ``node.cluster.shutdown``)."""

    NONE = 0
    ANNOUNCED = 1
    """The node gets no new deliveries, leaders or queues."""
    SETTLED = 2
    """Its clients are disconnected, and their acknowledgements are committed."""
    FINISHED = 3
    """It has nothing more to commit, and no longer needs a majority."""


class LocalNode:
    """Identifies this process within the cluster and holds its lifecycle state.

    ``config`` is replaced when the membership changes, and ``me`` when the certificate is rotated. Read them from
    here each time instead of storing them.
    """

    def __init__(self, config: ClusterConfig, me: NodeConfig, started: float) -> None:
        self.config = config
        self.me = me
        self.boot = secrets.randbits(63) | 1
        """A random ID that distinguishes this process from earlier processes of the same node."""
        self.zone = env.MQ_ZONE
        self.started = started
        """Loop time at which the process started."""
        self.cluster_name = env.MQ_CLUSTER_NAME or config.name
        self.has_joined = False
        """True once the node has registered and its metadata is current."""
        self.ready = asyncio.Event()
        """Set when the node accepts clients."""
        self.stopping_nodes: dict[int, int] = {}
        """The ``ShutdownPhase`` of this node and of each connected peer, if it is stopping."""

    @property
    def shutdown_phase(self) -> int:
        return self.stopping_nodes.get(self.me.id, ShutdownPhase.NONE)

    @property
    def is_stopping(self) -> bool:
        return self.me.id in self.stopping_nodes


class Credentials:
    """The secrets and certificates that this node accepts. A rotation updates them in place."""

    def __init__(self, config: ClusterConfig) -> None:
        self.tls = config.tls_contexts()
        """The TLS certificates for connections between machines, or None if the cluster is on one machine."""
        self.secrets = config.secrets()
        self.console_passwords = config.console_passwords()
        self.join_secret = JoinSecret()
        self.attachment_keys = AttachmentKeys(self.secrets, self.join_secret, config.format)
