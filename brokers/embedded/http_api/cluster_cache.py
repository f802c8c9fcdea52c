"""A copy of a node's snapshot that follows the node's change stream.

Encoding 10,000 queues for every listing would take time from the node's event loop, and therefore from consensus.
With this cache, the node encodes each row once per change.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import Final, NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import NodeUnreachable
from brokers.embedded.engine.control.protocol import ControlError, timed_out, unavailable
from brokers.embedded.engine.control.rows import Node, Queue, QueueKey
from brokers.embedded.engine.control.site_rows import SiteRole
from brokers.embedded.http_api.projection import count_ready
from brokers.system.network.change_stream import Follower, update_records

IDLE_TIMEOUT_S: Final = 300.0
"""The cache stops following the node after this time without a request."""
SAMPLE_INTERVAL_S: Final = 5
MAX_SAMPLES: Final = 13
"""One minute of samples, the range that RabbitMQ retains at this resolution."""

OpenStream = Callable[[], AsyncGenerator[api.StatusChange]]

_log = logging.getLogger(__name__)


class QueueSample(NamedTuple):
    """The message counts of a queue, or the sums for several, at one time. Fields have management API names."""

    messages: int = 0
    messages_ready: int = 0
    messages_unacknowledged: int = 0
    publish: int = 0
    deliver_get: int = 0
    ack: int = 0
    redeliver: int = 0

    @classmethod
    def from_queue(cls, queue: Queue) -> QueueSample:
        return cls(
            messages=queue.depth or 0,
            messages_ready=count_ready(queue) or 0,
            messages_unacknowledged=queue.unacked or 0,
            publish=queue.counts.get("published", 0),
            deliver_get=queue.counts.get("delivered", 0),
            ack=queue.counts.get("acked", 0),
            redeliver=queue.counts.get("redelivered", 0),
        )


LengthHistory = Sequence[tuple[float, Mapping[QueueKey, QueueSample]]]
"""The Unix time of each sample and the values of all queues at that time, oldest first."""


class ClusterState:
    """A copy of the cluster's nodes and queues, built from one node's stream of changes. Not thread-safe."""

    def __init__(self) -> None:
        self.sequence = -1
        self.history: deque[tuple[float, Mapping[QueueKey, QueueSample]]] = deque(maxlen=MAX_SAMPLES)
        self._cluster = api.ClusterName(id="", name="")
        self._answered_by = ""
        self._metadata = api.MetadataStatus()
        self._site_role: SiteRole = "primary"
        self._nodes: dict[str, Node] = {}
        self._queues: dict[QueueKey, Queue] = {}
        self._samples: dict[QueueKey, QueueSample] = {}

    def apply(self, change: api.StatusChange, now: float) -> None:
        """Apply the initial snapshot or a later change, which was received at the Unix time ``now``."""
        self._cluster = change.cluster or self._cluster
        self._answered_by = change.answered_by or self._answered_by
        self._metadata = change.metadata
        self._site_role = change.site_role
        update_records(self._nodes, {node.name: node for node in change.nodes}, change.removed.nodes)
        update_records(self._queues, {queue.key: queue for queue in change.queues}, change.removed.queues)
        samples = {queue.key: QueueSample.from_queue(queue) for queue in change.queues}
        update_records(self._samples, samples, change.removed.queues)
        self.sequence = change.sequence
        if not self.history or now // SAMPLE_INTERVAL_S != self.history[-1][0] // SAMPLE_INTERVAL_S:
            self.history.append((now, self._samples.copy()))

    def snapshot(self) -> api.Snapshot:
        return api.Snapshot(
            version=api.STATUS_VERSION,
            cluster=self._cluster,
            answered_by=self._answered_by,
            metadata=self._metadata,
            site_role=self._site_role,
            nodes=list(self._nodes.values()),
            queues=list(self._queues.values()),
        )


class _Subscription(Follower[api.StatusChange]):
    """One connection to the change stream. ``changed`` guards all attributes."""

    def __init__(self, open_stream: OpenStream, changed: threading.Condition, idle_timeout_s: float) -> None:
        super().__init__("cluster cache", open_stream)
        self.state = ClusterState()
        self.used_at = time.monotonic()
        self.end_reason: str | None = None
        self._changed = changed
        self._idle_timeout_s = idle_timeout_s

    def end(self, reason: str) -> None:
        """Stop following the stream, and wake the requests that wait for it."""
        with self._changed:
            self.end_reason = self.end_reason or reason
            self._changed.notify_all()
        self.stop()

    def _apply(self, change: api.StatusChange) -> None:
        with self._changed:
            self.state.apply(change, time.time())
            self._changed.notify_all()
            if time.monotonic() - self.used_at > self._idle_timeout_s:
                self.end("it was not used")

    def _on_lost(self, error: Exception | None) -> None:
        # The next request opens a new subscription at once, because a restarted node has new sequence numbers.
        if isinstance(error, NodeUnreachable | ControlError):
            _log.info("the change stream ended, and the next request will reopen it: %s", error)
        elif error is not None:
            _log.error("cannot follow the change stream; the next request will reopen it", exc_info=error)
        self.end("the node closed it" if error is None else str(error))


class ClusterCache:
    """Caches the cluster's state by following a node's changes, from the first request until idle. Thread-safe."""

    def __init__(self, open_stream: OpenStream, idle_timeout_s: float = IDLE_TIMEOUT_S) -> None:
        self._open_stream = open_stream
        self._idle_timeout_s = idle_timeout_s
        self._changed = threading.Condition()
        self._subscription: _Subscription | None = None

    def snapshot(self, sequence: int, timeout_s: float) -> api.Snapshot:
        """Wait for change number ``sequence``, then return the cached cluster state. Raises ``ControlError``."""
        with self._changed:
            current = self._subscribe()
            if not self._changed.wait_for(
                lambda: current.state.sequence >= sequence or current.end_reason, timeout_s
            ):
                raise timed_out(f"the node did not send its queues within {timeout_s:g} s; try again")
            if current.state.sequence < sequence:
                raise unavailable(f"the node's change stream ended ({current.end_reason}); try again")
            return current.state.snapshot()

    def history(self) -> LengthHistory:
        """Return the past samples of the queues' message counts, without waiting for the node."""
        with self._changed:
            return list(self._subscribe().state.history)

    def close(self) -> None:
        with self._changed:
            if self._subscription is not None:
                self._subscription.end("the server is stopping")

    def _subscribe(self) -> _Subscription:
        if self._subscription is None or self._subscription.end_reason is not None:
            self._subscription = _Subscription(self._open_stream, self._changed, self._idle_timeout_s)
            self._subscription.start()
        self._subscription.used_at = time.monotonic()
        return self._subscription
