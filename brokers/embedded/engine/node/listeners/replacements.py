"""Completes the requests that this node has answered for an unavailable transient queue which then is deleted.

The result is the same as if the clients had waited for the deletion: a declaration or a consumer gets a new queue
with the same bindings, and a confirmed message goes to the next queue of that name.
See docs/design/partitions.md#unavailable-nodes.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.methods import QueueDelete
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.events import QueueDeleted, Reason
from brokers.embedded.engine.core.metadata.placement import group_size
from brokers.embedded.engine.core.metadata.topology import (
    Binding,
    Definition,
    Destination,
    Exchange,
    QueueInfo,
    ResourceKind,
)
from brokers.embedded.engine.node.scheduler import Phase

if TYPE_CHECKING:
    from brokers.embedded.engine.core.client import ClientConsumer
    from brokers.embedded.engine.core.metadata.state_machine import Result
    from brokers.embedded.engine.core.queue_protocol.proxy_publishes import Batch
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.listeners.subscriptions import Subscriptions
    from brokers.embedded.engine.node.listeners.topology_requests import TopologyRequests
    from brokers.embedded.engine.node.queues.manager import Queues

REDECLARE_TIMEOUT_S: Final = 10.0
"""Buffered messages wait this long for a canceled consumer to declare their queue again."""
AUTOMATIC_DELETIONS: Final = (Reason.NODE_GONE, Reason.UNUSED, Reason.EXPIRED)

_log = logging.getLogger(__name__)


class _Buffer(NamedTuple):
    """The messages for a deleted queue. The limit on the buffers of unavailable queues has bounded their size."""

    batches: list[Batch]
    expires_at: float


class _RemovedDefinitions:
    """The bindings and auto-delete exchanges that were removed together with queues."""

    def __init__(self, definitions: Sequence[Definition]) -> None:
        self._exchanges: dict[tuple[str, str], Exchange] = {}
        self._bindings: defaultdict[tuple[str, Destination], list[Binding]] = defaultdict(list)
        for item in definitions:
            if isinstance(item, Exchange):
                self._exchanges[item.vhost, item.name] = item
            else:
                self._bindings[item.vhost, item.target].append(item)

    def find_routes_to(self, queue: QueueInfo) -> tuple[list[Exchange], list[Binding]]:
        """Return the exchanges and bindings that led to ``queue``, also through other removed exchanges."""
        exchanges: dict[str, Exchange] = {}
        bindings = list(self._bindings[queue.vhost, (ResourceKind.QUEUE, queue.name)])
        for binding in bindings:  # The list grows by the bindings of each exchange that is found.
            source = self._exchanges.get((queue.vhost, binding.source))
            if source is not None and source.name not in exchanges:
                exchanges[source.name] = source
                bindings += self._bindings[queue.vhost, (ResourceKind.EXCHANGE, source.name)]
        return list(exchanges.values()), bindings


class QueueReplacements:
    """Passes a deleted transient queue's waiting consumers and buffered messages on to its replacement."""

    def __init__(
        self,
        cluster: ClusterComponents,
        queues: Queues,
        topology: TopologyRequests,
        subscriptions: Subscriptions,
    ) -> None:
        self._local = cluster.local
        self._me = cluster.local.me.id
        self._metadata = cluster.metadata
        self._directory = cluster.directory
        self._now = cluster.scheduler.running_time
        self._queues = queues
        self._topology = topology
        self._subscriptions = subscriptions
        self._buffers: dict[tuple[str, str], _Buffer] = {}
        """By virtual host and queue name, oldest first."""
        self._removed: list[Definition] = []
        self._needed: list[tuple[QueueInfo, list[ClientConsumer]]] = []
        """The queues that the current commands have deleted and that clients still need, with their consumers."""
        cluster.scheduler.on_tick(Phase.SLOW_CHECKS, self._expire_buffers)

    def on_queue_deleted(self, event: QueueDeleted) -> None:
        """Take over from the queue's proxy. Call this before the proxy is removed."""
        info = event.info
        if info.home in (None, self._me) or event.reason not in AUTOMATIC_DELETIONS:
            return
        self._removed += event.removed
        proxy = self._queues.proxies.get(info.group)
        # The next owner of an exclusive name, or of an MQTT session queue, is another client.
        if proxy is None or info.exclusive is not None or proxy.publishes.copier is not None:
            return
        if batches := proxy.publishes.find_undelivered():
            self._buffers.pop((info.vhost, info.name), None)
            self._buffers[info.vhost, info.name] = _Buffer(batches, self._now() + REDECLARE_TIMEOUT_S)
        # Earlier consumers are canceled, and need a moment to subscribe again. Their queue must not miss messages.
        had_consumers = event.reason is Reason.NODE_GONE and bool(proxy.consumers.by_number)
        is_in_use = proxy.is_redeclared or had_consumers
        consumers = self._subscriptions.take_unattached(proxy)
        # An auto-delete queue that gets no consumer would never be deleted.
        if consumers or (is_in_use and not (info.auto_delete or self._local.is_stopping)):
            self._needed.append((info, consumers))

    def on_queue_created(self, info: QueueInfo) -> None:
        buffer = self._buffers.pop((info.vhost, info.name), None)
        if buffer is not None and self._metadata.state.vhosts[info.vhost].queues.get(info.name) is info:
            self._queues.proxy(info).publishes.adopt(buffer.batches)

    def replace_deleted(self) -> None:
        """Declare the needed queues on this node. Call this after the events of the applied commands.

        An auto-delete exchange that several queues share is removed only with the last of them.
        """
        removed, self._removed = self._removed, []
        needed, self._needed = self._needed, []
        if needed:
            index = _RemovedDefinitions(removed)
            for info, consumers in needed:
                self._declare(info, consumers, *index.find_routes_to(info))

    def _declare(
        self,
        deleted: QueueInfo,
        consumers: list[ClientConsumer],
        exchanges: list[Exchange],
        bindings: list[Binding],
    ) -> None:
        size = group_size(None, len(self._metadata.state.nodes))
        placement = commands.Placement(size, tuple(self._directory.placement_nodes()), self._me)
        changes: list[commands.Command] = [
            *(commands.DeclareExchange(exchange, placement) for exchange in exchanges),
            commands.DeclareQueue(replace(deleted, home=self._me, group=0, uid="")),
            *map(commands.Bind, bindings),
        ]
        outcomes: list[AmqpError | None] = []

        def on_result(result: Result | AmqpError) -> None:
            outcomes.append(result if isinstance(result, AmqpError) else result.error)
            if len(outcomes) == len(changes):
                self._finish(deleted, consumers, next(filter(None, outcomes), None))

        for change in changes:
            self._topology.submit(change, on_result)

    def _finish(self, deleted: QueueInfo, consumers: list[ClientConsumer], error: AmqpError | None) -> None:
        """Attach the consumers. After an error, cancel them: without its bindings, the queue would stay empty."""
        vhost = self._metadata.state.vhosts.get(deleted.vhost)
        info = None if vhost is None else vhost.queues.get(deleted.name)
        if error is not None:
            _log.warning(
                "cannot replace the transient queue '%s' in vhost '%s', so its consumers are canceled: %s",
                deleted.name,
                deleted.vhost,
                error.text,
            )
        has_consumers = self._subscriptions.reattach(consumers, info if error is None else None)
        if info is not None and info.auto_delete and not has_consumers:
            deletion = QueueDelete(queue=info.name, if_unused=True)
            self._topology.administer(info.vhost, deletion, lambda reply: None)

    def _expire_buffers(self) -> None:
        for (vhost, name), buffer in list(self._buffers.items()):
            if self._now() < buffer.expires_at:
                break
            del self._buffers[vhost, name]
            _log.info(
                "discarded %d bytes of messages for the transient queue '%s' in vhost '%s', which was deleted",
                sum(batch.size for batch in buffer.batches),
                name,
                vhost,
            )
