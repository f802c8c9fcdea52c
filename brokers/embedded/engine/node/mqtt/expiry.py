"""The metadata leader's duties for MQTT: wills, session expiry, and the clients of lost nodes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.client import CompletionCallback
from brokers.embedded.engine.core.metadata.authorization import MqttClient
from brokers.embedded.engine.core.metadata.changes import mqtt as changes
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish
from brokers.embedded.engine.core.metadata.mqtt import Will
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.mqtt import messages, packets
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE, swap_separators
from brokers.embedded.engine.core.pacing import STEP_S, FairQueue
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.core.routing.consistent_hash import lazy_headers
from brokers.embedded.engine.core.routing.router import route as find_queues
from brokers.embedded.engine.node.queues.forwarder import Forwarder
from brokers.embedded.engine.node.scheduler import Phase

if TYPE_CHECKING:
    from brokers.embedded.engine.node.cluster.lost_nodes import LostNodes
    from brokers.embedded.engine.node.layers import ClusterLayer
    from brokers.embedded.engine.node.queues.manager import Queues

SCAN_INTERVAL_MS = 60_000
"""All sessions are checked at this interval, which finds adopted ones and those that expire soon."""
RETRY_INTERVAL_MS: Final = 1000

ClientKey = tuple[str, str]
"""A virtual host and a client ID."""

_log = logging.getLogger(__name__)


class SessionExpiry:
    """Checks sessions when they change, when a deadline is due, and when the set of live processes changes."""

    def __init__(
        self,
        cluster: ClusterLayer,
        queues: Queues,
        lost_nodes: LostNodes,
        submit: Callable[[changes.SessionChange, CompletionCallback], None],
        adopted_expiry_s: int,
    ) -> None:
        self._cluster, self._queues, self._lost_nodes = cluster, queues, lost_nodes
        self._submit = submit
        self._adopted_expiry_s = adopted_expiry_s
        self._forwarder: Forwarder[changes.ForgetWill] = Forwarder(
            self._on_published, self._on_rejected, frees_space=False
        )
        self._live_boots: set[str] = set()
        """The prefixes of the connection IDs of live nodes. Empty unless this node has the duties."""
        self._scan_at = 0
        self._unchecked: FairQueue[ClientKey] = FairQueue()
        self._scan: Iterator[ClientKey] = iter(())
        self._deadlines: list[tuple[int, ClientKey]] = []
        self._busy: set[tuple[ClientKey, bool]] = set()
        """The clients whose session (False) or will (True) has work in progress."""
        cluster.scheduler.on_tick(Phase.MAINTENANCE, self._tick)

    def check_soon(self, vhost: str, client_ids: Iterable[str]) -> None:
        for client_id in client_ids if self._live_boots else ():
            self._unchecked.append((vhost, client_id), vhost)

    def _tick(self) -> None:
        cluster, state = self._cluster, self._cluster.metadata.state
        if not (cluster.replication.multi.is_leader(METADATA_GROUP) and cluster.guard.is_active()):
            self._live_boots, self._unchecked, self._scan = set(), FairQueue(), iter(())
            return
        if not cluster.lease.is_valid():
            return
        now = cluster.clock.now()
        boots = {
            f"{node.boot:016x}" for node in state.nodes.values() if not self._lost_nodes.is_lost(node.id)
        }
        if boots != self._live_boots or now >= self._scan_at:
            self._live_boots, self._scan_at, self._deadlines = boots, now + SCAN_INTERVAL_MS, []
            self._scan = (
                (name, client_id)
                for name, vhost in list(state.vhosts.items())
                for client_id in vhost.mqtt.get_client_ids()
            )
        deadline = cluster.scheduler.now() + STEP_S
        while cluster.scheduler.now() < deadline:
            if self._deadlines and self._deadlines[0][0] <= now:
                self._check(heappop(self._deadlines)[1], now)
            elif key := self._unchecked.pop() if self._unchecked.count else next(self._scan, None):
                self._check(key, now)
            else:
                return

    def _check(self, key: ClientKey, now: int) -> None:
        name, client_id = key
        if (vhost := self._cluster.metadata.state.vhosts.get(name)) is None:
            return
        if client_id in vhost.mqtt.due_wills and (key, True) not in self._busy:
            self._busy.add((key, True))
            self._publish_will(vhost, client_id, vhost.mqtt.due_wills[client_id][0], now)
        if (session := vhost.mqtt.find(client_id)) is None or (key, False) in self._busy:
            return
        if session.is_connected:
            if session.connection.partition("-")[0] not in self._live_boots:
                self._change(changes.Disconnect(*key, session.connection))
            return
        deadlines = [at for at in (session.will_due_at, session.expires_at) if at is not None]
        if (due_at := min(deadlines, default=self._scan_at)) <= now:
            self._change(changes.Expire(*key, session.connection, self._adopted_expiry_s))
        elif due_at < self._scan_at:
            heappush(self._deadlines, (due_at, key))

    def _change(self, change: changes.SessionChange) -> None:
        key = change.vhost, change.client_id
        work = key, isinstance(change, changes.ForgetWill)
        self._busy.add(work)

        def done(error: AmqpError | None) -> None:
            self._busy.discard(work)
            heappush(self._deadlines, (self._cluster.clock.now() + RETRY_INTERVAL_MS * bool(error), key))

        self._submit(change, done)

    def _publish_will(self, vhost: VHost, client_id: str, will: Will, now: int) -> None:
        """Publish a will. Its unique key keeps the next metadata leader from publishing it a second time."""
        properties = packets.decode_properties(will.properties, packets.WILL_PROPERTIES)
        extra: dict[str, object] = {messages.PUBLISHER_HEADER: client_id}
        if will.is_retained:
            extra |= messages.build_retained_headers(will.owner, client_id, now)
        header = messages.to_header(will.qos, properties, extra, len(will.payload), now)
        key = swap_separators(will.topic).decode()
        queues: list[QueueInfo] = []
        try:
            metadata = self._cluster.metadata
            metadata.state.exchange(vhost.name, will.exchange)
            if will.user:
                authorize_publish(
                    metadata, vhost.name, MqttClient(will.user, client_id), will.exchange, (key,)
                )
            queues += find_queues(vhost, will.exchange, key, lazy_headers(header))
            if will.is_retained and RETAINED_QUEUE in vhost.queues:
                queues.append(vhost.queues[RETAINED_QUEUE])
        except AmqpError as error:
            _log.warning("the will of MQTT client %r is dropped: %s", client_id, error.text)
        route, links = join_route(will.exchange, key), [*map(self._queues.link, queues)]
        receipt = changes.ForgetWill(vhost.name, client_id, will.id)
        self._forwarder.forward(receipt, links, route, header, will.payload, unique_keys=[will.id.encode()])

    def _on_published(self, receipts: list[changes.ForgetWill]) -> None:
        for receipt in receipts:
            self._change(receipt)

    def _on_rejected(self, receipts: list[changes.ForgetWill]) -> None:
        # A retry would reach the other queues' new subscribers, possibly long after the client has returned.
        for receipt in receipts:
            _log.warning("a full or deleted queue has rejected the will of MQTT client %r", receipt.client_id)
        self._on_published(receipts)
