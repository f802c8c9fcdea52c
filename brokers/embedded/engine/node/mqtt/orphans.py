"""Removes the messages of ended MQTT sessions from the session queues that this node leads."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.extensions import encode_recipient
from brokers.embedded.engine.core.metadata.mqtt import get_client_id, is_persistent
from brokers.embedded.engine.core.mqtt import topics
from brokers.embedded.engine.core.mqtt.recipients import Recipients, decode_recipient
from brokers.embedded.engine.core.pacing import STEP_S
from brokers.embedded.engine.node.scheduler import Phase

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.vhost import VHost
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.queues.manager import Queues
    from brokers.embedded.engine.node.queues.replicas import QueueReplica

ENDED_DELAY_S = 3.0
"""The delay before an ended session's messages are removed, so that those in flight arrive first."""
UNKNOWN_DELAY_S = 86_400.0
"""The delay if this node has not seen the session end. A restore adds messages long before subscriptions."""
SWEEP_INTERVAL_S = 60.0


class Orphans:
    def __init__(self, cluster: ClusterComponents, queues: Queues) -> None:
        self._metadata = cluster.metadata
        self._scheduler = cluster.scheduler
        self._lease = cluster.lease
        self._transient_queue = topics.get_transient_queue(cluster.local.me.name)
        self._queues = queues
        self._clock = cluster.clock
        self._ended: deque[tuple[float, str, str]] = deque()
        """The due time, virtual host and name of each recipient that may have ended."""
        self._unknown_since: dict[tuple[str, str], float] = {}
        self._sweep: Iterator[None] = iter(())
        self._sweep_at = 0.0
        cluster.scheduler.on_tick(Phase.MAINTENANCE, self._tick)

    def on_ended(self, vhost: str, recipients: Iterable[str]) -> None:
        due_at = self._scheduler.now() + ENDED_DELAY_S
        self._ended += ((due_at, vhost, recipient) for recipient in recipients)

    def _tick(self) -> None:
        if not (self._lease.is_valid() and self._metadata.state.site.is_writable):
            return
        now = self._scheduler.now()
        while self._ended and self._ended[0][0] <= now and self._scheduler.now() < now + STEP_S:
            self._discard(*self._ended.popleft()[1:])
        for _ in self._sweep:
            if self._scheduler.now() >= now + STEP_S:
                return
        if now >= self._sweep_at:
            self._sweep = self._find_unknown(now)
            self._sweep_at = now + SWEEP_INTERVAL_S

    def _find_replica(self, vhost: VHost, name: str) -> QueueReplica | None:
        return self._queues.replicas.get(vhost.queues[name].group) if name in vhost.queues else None

    def _discard(self, vhost_name: str, recipient: str) -> None:
        vhost = self._metadata.state.vhosts.get(vhost_name)
        if vhost is None or vhost.mqtt.has_recipient(recipient):
            return
        name = self._transient_queue
        if topics.is_shared(recipient):
            name = topics.get_replicated_queue(recipient)
        elif is_persistent(recipient):
            name = topics.get_replicated_queue(get_client_id(recipient))
        replica = self._find_replica(vhost, name)
        recipients = replica.leader.dispatcher.recipients if replica and replica.leader else None
        if replica is not None and isinstance(recipients, Recipients):
            recipients.discard(encode_recipient(recipient), replica.state.next_position)
            self._queues.leaders.schedule(replica)

    def _find_unknown(self, now: float) -> Iterator[None]:
        """Visit the recipients that have messages. This also frees what the indexes no longer need."""
        previous, self._unknown_since = self._unknown_since, {}
        for vhost in list(self._metadata.state.vhosts.values()):
            for name in (*topics.REPLICATED_QUEUES, self._transient_queue, topics.RETAINED_QUEUE):
                replica = self._find_replica(vhost, name)
                recipients = replica.leader.dispatcher.recipients if replica and replica.leader else None
                if replica is None or not isinstance(recipients, Recipients):
                    continue
                recipients.order.forget_old_topics(self._clock.now())
                self._queues.unmeasured[replica.group] = None
                yield
                for key in () if recipients.is_last_value else list(recipients.backlogs):
                    recipient = decode_recipient(key)
                    if recipients.peek(key) and not vhost.mqtt.has_recipient(recipient):
                        since = self._unknown_since[vhost.name, recipient] = previous.get(
                            (vhost.name, recipient), now
                        )
                        # Nothing is ever restored to a transient queue.
                        if now - since >= (
                            ENDED_DELAY_S if name == self._transient_queue else UNKNOWN_DELAY_S
                        ):
                            self._discard(vhost.name, recipient)
                    yield
            yield
