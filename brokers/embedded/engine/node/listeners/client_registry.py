"""The connections of a node by virtual host and user, and the limits on their number."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import (
    ClientConnection,
)
from brokers.embedded.engine.core.metadata.policies import MAX_CHANNELS, MAX_CONNECTIONS
from brokers.embedded.engine.core.metadata.state_machine import Metadata

if TYPE_CHECKING:
    from brokers.embedded.engine.node.cluster.directory import ClusterDirectory


class ClientRegistry[Connection: ClientConnection]:
    """Indexes a node's connections. ``connections`` maps the open ones to their IDs."""

    def __init__(
        self, metadata: Metadata, boot: int, directory: ClusterDirectory, connections: dict[Connection, str]
    ) -> None:
        self._metadata = metadata
        self._boot = boot
        self._live_nodes = directory.live_nodes
        self._connections = connections
        self._next_connection = 0
        self.by_vhost: dict[str, set[Connection]] = {}
        self.by_user: dict[str, set[Connection]] = {}
        """Connections that have logged in, by user name."""
        self.peer_counts: dict[int, Mapping[str, Mapping[str, int]]] = {}
        """The client counts that other nodes last reported, see ``Counters.clients``."""

    def add(self, connection: Connection) -> str:
        """Register a new connection and return its ID, which is never reused in the cluster."""
        self._next_connection += 1
        connection_id = self._connections[connection] = f"{self._boot:016x}-{self._next_connection}"
        return connection_id

    def on_logged_in(self, connection: Connection) -> None:
        self.by_user.setdefault(connection.user, set()).add(connection)

    def admit_to_vhost(self, connection: Connection, vhost: str) -> None:
        """Count a connection toward ``vhost``. Raise ``AmqpError`` 530 if that would exceed a limit."""
        self._check_connections(connection, vhost)
        self._check_user_connections(connection.user)
        self.by_vhost.setdefault(vhost, set()).add(connection)

    def remove(self, connection: Connection) -> str | None:
        """Unregister a connection. Return its ID, or None if it was not registered."""
        for index, name in ((self.by_vhost, connection.vhost), (self.by_user, connection.user)):
            if (connections := index.get(name)) is not None:
                connections.discard(connection)
                if not connections:
                    del index[name]
        return self._connections.pop(connection, None)

    def _check_connections(self, connection: Connection, vhost: str) -> None:
        """Raise ``AmqpError`` 530 if the virtual host has reached its connection limit.

        The counts of other nodes are as old as their last reports, so in the worst case each node admits up
        to the limit.
        """
        limit = self._metadata.state.vhosts[vhost].limits.get(MAX_CONNECTIONS, -1)
        if limit < 0:
            return
        local_count = len(self.by_vhost.get(vhost, ()))
        if local_count + self._count_on_peers("vhosts", vhost) >= limit:
            raise errors.not_allowed(
                f"access to vhost '{vhost}' refused for user '{connection.user}': "
                f"connection limit ({limit}) is reached"
            )

    def _check_user_connections(self, user: str) -> None:
        limit = self._metadata.state.user_limits.get(user, {}).get(MAX_CONNECTIONS)
        if limit is None:
            return
        local = sum(1 for connection in self.by_user.get(user, ()) if connection.vhost)
        if local + self._count_on_peers("users", user) >= limit:
            raise errors.not_allowed(
                f"connection refused for user '{user}': user connection limit ({limit}) is reached"
            )

    def admit_channel(self, connection: Connection) -> AmqpError | None:
        user = connection.user
        limit = self._metadata.state.user_limits.get(user, {}).get(MAX_CHANNELS)
        if limit is None:
            return None
        local = sum(len(other.channels) for other in self.by_user.get(user, ()))
        if local + self._count_on_peers("user_channels", user) < limit:
            return None
        return errors.not_allowed(
            f"number of channels opened for user '{user}' has reached the maximum allowed user limit of ({limit})"
        )

    def _count_on_peers(self, kind: str, name: str) -> int:
        live = self._live_nodes()
        return sum(
            counts.get(kind, {}).get(name, 0) for node, counts in self.peer_counts.items() if node in live
        )
