"""The HTTP API's access to the cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.overview_rows import Listener
from brokers.embedded.http_api.cluster_cache import ClusterCache, LengthHistory
from brokers.embedded.http_api.node_names import NodeNames

CALL_TIMEOUT_S: Final = 28.0
"""The timeout of a control call. It exceeds a node's own timeouts, so that the caller gets the node's error."""


class RequestAbandoned(Exception):
    """The client has disconnected, so its request needs no response."""


class Gateway:
    """The HTTP API's access to the cluster: sends control commands to the node called ``node``. Thread-safe.

    ``connect`` returns a client with the current members and secret, which can change while the server runs.
    ``listeners`` are the open HTTP ports for this node. The server replaces them and ``names`` when they change.
    """

    def __init__(self, connect: Callable[[], ControlClient], node: str) -> None:
        self._connect = connect
        self.node = node
        self.listeners: Sequence[Listener] = ()
        self.names = NodeNames({})
        self._cache = ClusterCache(lambda: connect().watch_node(node, {"periodic": True}))

    def call[Result](self, command: api.Command[Result]) -> Result:
        """Run ``command`` on this gateway's node. Raises ``ControlError``."""
        return self._connect().send(command, node=self.node, timeout=CALL_TIMEOUT_S)

    def snapshot(self) -> api.Snapshot:
        """Return the result of the ``snapshot`` call from the cache. Raises ``ControlError``.

        It reflects every queue creation and deletion that completed before this call.
        """
        return self._cache.snapshot(self.call(api.SyncQueues()).sequence, CALL_TIMEOUT_S)

    def require_majority(self) -> None:
        """Raise ControlError ``no-quorum`` in a minority. Only health checks need this: other logins check it."""
        self.call(api.GetClusterInfo())

    def history(self) -> LengthHistory:
        """Return the recent samples of all queues, and start collecting them if necessary."""
        return self._cache.history()

    def close(self) -> None:
        """Stop following the node's changes."""
        self._cache.close()


class RequestGateway(Gateway):
    """Wraps the ``shared`` gateway for one request, so that the node rechecks ``login`` before each command.

    Calls raise ``RequestAbandoned`` once the client ``has_left``, unless that would leave a change incomplete.
    """

    def __init__(
        self, shared: Gateway, has_left: Callable[[], bool], login: api.RequiredLogin | None = None
    ) -> None:
        self.node = shared.node
        self.listeners = shared.listeners
        self._cache = shared._cache
        self.names = shared.names
        self._shared = shared
        self._has_left = has_left
        self._login = login
        self._is_changing = False

    def call[Result](self, command: api.Command[Result]) -> Result:
        self._check_client()
        self._is_changing |= command.actor is not None
        command.required_login = self._login
        result = self._shared.call(command)
        self._check_client()
        return result

    def _check_client(self) -> None:
        if not self._is_changing and self._has_left():
            raise RequestAbandoned
