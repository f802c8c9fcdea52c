"""Completes the requests that this node has answered for an unavailable transient queue which then is deleted.

The result is the same as if the clients had waited for the deletion: a consumer gets a new queue with the same
bindings, and a confirmed message goes to the next queue of that name. See docs/decisions/0157-unavailable-nodes.md.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.methods import QueueDelete
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.events import QueueDeleted, Reason
from brokers.embedded.engine.core.metadata.placement import group_size
from brokers.embedded.engine.core.metadata.topology import Binding, Exchange, QueueInfo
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


class QueueReplacements:
    """Passes a deleted transient queue's waiting consumers and buffered messages on to its replacement."""

    def __init__(
        self,
        cluster: ClusterComponents,
        queues: Queues,
        topology: TopologyRequests,
        subscriptions: Subscriptions,
    ) -> None:
        self._me = cluster.local.me.id
        self._metadata = cluster.metadata
        self._directory = cluster.directory
        self._now = cluster.scheduler.running_time
        self._queues = queues
        self._topology = topology
        self._subscriptions = subscriptions
        self._buffers: dict[tuple[str, str], _Buffer] = {}
        """By virtual host and queue name, oldest first."""
        cluster.scheduler.on_tick(Phase.SLOW_CHECKS, self._expire_buffers)

    def on_queue_deleted(self, event: QueueDeleted) -> None:
        """Take over from the queue's proxy. Call this before the proxy is removed."""
        info = event.info
        proxy = self._queues.proxies.get(info.group)
        # The next owner of an exclusive name, or of an MQTT session queue, is another client.
        if proxy is None or info.exclusive is not None or proxy.publishes.copier is not None:
            return
        if info.home in (None, self._me) or event.reason not in AUTOMATIC_DELETIONS:
            return
        if batches := proxy.publishes.find_undelivered():
            self._buffers[info.vhost, info.name] = _Buffer(batches, self._now() + REDECLARE_TIMEOUT_S)
        if consumers := self._subscriptions.take_unattached(proxy):
            self._declare_again(event, consumers)

    def on_queue_created(self, info: QueueInfo) -> None:
        buffer = self._buffers.pop((info.vhost, info.name), None)
        if buffer is not None and self._metadata.state.vhosts[info.vhost].queues.get(info.name) is info:
            self._queues.proxy(info).publishes.adopt(buffer.batches)

    def _declare_again(self, event: QueueDeleted, consumers: Sequence[ClientConsumer]) -> None:
        """Declare the deleted queue on this node, with its bindings and their auto-delete exchanges."""
        info = event.info
        size = group_size(None, len(self._metadata.state.nodes))
        placement = commands.Placement(size, tuple(self._directory.placement_nodes()), self._me)
        report = partial(_report_failure, info)
        for exchange in event.removed:
            if isinstance(exchange, Exchange):
                self._topology.submit(commands.DeclareExchange(exchange, placement), report)
        declaration = commands.DeclareQueue(replace(info, home=self._me, group=0, uid=""))
        self._topology.submit(declaration, partial(self._on_declared, info, consumers))
        for binding in event.removed:
            if isinstance(binding, Binding):
                self._topology.submit(commands.Bind(binding), report)

    def _on_declared(
        self, deleted: QueueInfo, consumers: Sequence[ClientConsumer], result: Result | AmqpError
    ) -> None:
        vhost = self._metadata.state.vhosts.get(deleted.vhost)
        info = None if vhost is None else vhost.queues.get(deleted.name)
        if info is None or isinstance(result, AmqpError) or result.error is not None:
            _report_failure(deleted, result)
            self._subscriptions.reattach(consumers, None)
        elif not self._subscriptions.reattach(consumers, info) and info.auto_delete:
            # The consumers have left meanwhile, and a queue that never had one is not deleted automatically.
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


def _report_failure(info: QueueInfo, result: Result | AmqpError) -> None:
    if (error := result if isinstance(result, AmqpError) else result.error) is not None:
        _log.warning(
            "cannot restore the transient queue '%s' in vhost '%s' for its consumers: %s",
            info.name,
            info.vhost,
            error.text,
        )
