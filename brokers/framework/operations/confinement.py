"""Restricts the messages that an operation writes to the queues in the user's role.

An operation is *confined* if its user may not operate the entire cluster. It runs with an adapter that writes only
to the queues that the operation declared, and that lets no message name another destination.

See docs/design/operations.md#authorization.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from brokers.adapters.interfaces.browser import (
    MessageSelection,
)
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.content import Content
from brokers.adapters.interfaces.dead_letters import BatchResult, DeadLetters, RedriveTarget
from brokers.adapters.interfaces.messages import Messages, PublishResult
from brokers.adapters.interfaces.retained import Replay, ReplayTarget, Retained
from brokers.adapters.proxy import override
from brokers.domain.content import BatchPosition, SourceKey
from brokers.domain.entries import BlockReader, readdress_block
from brokers.domain.errors import RequestRejected
from brokers.domain.types import QueueKey
from brokers.framework.operations import requirements_of
from brokers.framework.operations.routing_access import block_has_routing_headers, has_routing_headers
from brokers.framework.permissions.authorization import OPERATE
from brokers.models import Operation
from brokers.text.translatable import gettext as _


def adapter_for(operation: Operation) -> Cluster:
    """Return the cluster adapter for ``operation``. With ``is_confined``, it writes only to authorized queues."""
    cluster = operation.cluster.adapter()
    if not operation.params.get("is_confined"):
        return cluster
    written = (resource.queue for permission, resource in requirements_of(operation) if permission == OPERATE)
    writer = _ConfinedWriter(frozenset(queue for queue in written if queue is not None))
    return override(
        cluster,
        messages=lambda cluster: override(cluster.messages(), publish=writer.publish),
        content=lambda cluster: override(cluster.content(), write=writer.write),
        dead_letters=lambda cluster: override(cluster.dead_letters(), redrive=writer.redrive),
        retained=lambda cluster: override(cluster.retained(), replay=writer.replay),
    )


@dataclass(frozen=True, slots=True)
class _ConfinedWriter:
    """Wraps the adapter methods that write messages. A write outside ``queues`` raises ``RequestRejected``."""

    queues: frozenset[QueueKey]

    def publish(
        self,
        messages: Messages,
        vhost: str,
        exchange: str,
        routing_key: str,
        body: bytes,
        properties: Mapping[str, object] | None = None,
    ) -> PublishResult:
        _require(not exchange and (vhost, routing_key) in self.queues)
        _require(not has_routing_headers(properties or {}))
        return messages.publish(vhost, exchange, routing_key, body, properties)

    def write(
        self, content: Content, queue: SourceKey, data: bytes, place: BatchPosition, mark: str | None
    ) -> tuple[int, int]:
        blocks = BlockReader().feed(data)
        _require(queue in self.queues and not any(map(block_has_routing_headers, blocks)))
        data = b"".join(readdress_block(block, queue[1]).encode() for block in blocks)
        return content.write(queue, data, place, mark)

    def redrive(
        self,
        dead_letters: DeadLetters,
        queue: QueueKey,
        run: str,
        selection: MessageSelection,
        first: int,
        count: int,
        target: RedriveTarget,
        **options: Any,
    ) -> BatchResult:
        names = target.allowed_origins if target.queue is None else {target.queue}
        _require(target.exchange is None)
        _require(names is not None and all((queue[0], name) in self.queues for name in names))
        _require(not has_routing_headers((options.get("edit") or {}).get("properties") or {}))
        target = replace(target, is_readdressed=not target.is_return)
        return dead_letters.redrive(queue, run, selection, first, count, target, **options)

    def replay(
        self,
        retained: Retained,
        job: str,
        queue: QueueKey,
        position_range: tuple[int, int],
        selection: MessageSelection,
        target: ReplayTarget,
        rate: int,
        published: Sequence[tuple[int, int]] = (),
    ) -> Replay:
        _require((target.vhost, target.queue) in self.queues)
        target = replace(target, is_readdressed=(target.vhost, target.queue) != queue)
        return retained.replay(job, queue, position_range, selection, target, rate, published)


def _require(is_allowed: bool) -> None:
    if not is_allowed:
        raise RequestRejected(
            _("A message could reach a queue outside your role. Remove headers such as CC, BCC and x-death.")
        )
