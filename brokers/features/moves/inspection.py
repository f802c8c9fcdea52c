"""Reads the properties of the messages in queues, without putting a message at risk."""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, Final

from pydantic import Field

from brokers.adapters.amqp.amqp10 import UnconvertibleMessage, describe_unconvertible
from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import Endpoint
from brokers.adapters.interfaces.topology import QueueBehavior
from brokers.adapters.republishing import ClientPublisher, properties_of
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import ClusterError
from brokers.domain.types import Queue
from brokers.features.moves.planning import IncomingRoutes
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.parameters import Internal, Parameters
from brokers.system import clock
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

PLAN_TIMEOUT_S: Final = 5.0
"""Time that a plan spends on reading messages, for all of its queues together."""
BATCH_SIZE: Final = 1000
BATCH_BYTES: Final = 32 << 20
MAX_PLAN_BYTES: Final = 256 << 20
"""Bytes of one queue that a plan reads. RabbitMQ holds them as unacknowledged until the inspection ends."""
DELIVERY_TIMEOUT_S: Final = 2.0
_ANONYMOUS_PUBLISHER: Final = ClientPublisher("")


@dataclass(slots=True)
class InspectionResult:
    """A summary of a queue's messages, used to check that moving them to another queue loses nothing."""

    inspected: int = 0
    bytes: int = 0
    is_complete: bool = False
    """True if all messages were inspected."""
    has_unread_backlog: bool = False
    """True if ready messages were not inspected. Unacknowledged ones are expected to be consumed."""
    priorities: list[int] = field(default_factory=list)
    has_expiration: bool = False
    alterations: list[str] = field(default_factory=list)
    """Each ``Alteration`` that a message is subject to. Which of them happen depends on the transport."""
    has_unconvertible: bool = False
    """True if the inspection ended at a message that RabbitMQ cannot deliver over AMQP 0-9-1."""

    @property
    def has_backlog(self) -> bool:
        return bool(self.inspected) or self.has_unread_backlog

    def covers(self, queue: Queue) -> bool:
        """Return whether the inspection has read every message that ``queue`` has."""
        return self.is_complete and queue.messages is not None and self.inspected >= queue.messages

    def add(self, properties: Mapping[str, Any], size: int) -> None:
        self.inspected += 1
        self.bytes += size
        if (priority := properties.get("priority") or 0) not in self.priorities:
            self.priorities.append(priority)
        self.has_expiration |= properties.get("expiration") is not None
        self.alterations = sorted({*self.alterations, *_ANONYMOUS_PUBLISHER.alterations(properties)})

    def known_priorities(self, source: QueueBehavior) -> frozenset[int | None] | None:
        """Return the distinct message priorities, or None if uninspected messages could have others."""
        if self.has_unread_backlog or (source.priorities.max_priority and not self.is_complete):
            return None
        return frozenset(self.priorities)


class InspectedParameters(Parameters):
    """The parameters of an operation that reads a queue's messages in advance to check that moving them is safe."""

    contents: Internal[dict[str, InspectionResult]] = Field(
        default={}, description="Result of the inspection, by queue name."
    )

    def inspection_of(self, name: str) -> InspectionResult:
        return self.contents.get(name, InspectionResult())


def inspect_queues(cluster: Cluster, queues: Sequence[Queue]) -> dict[str, InspectionResult]:
    """Read the message properties of each queue where that is harmless. ``queues`` must have exact counts."""
    contents = {
        queue.name: InspectionResult(is_complete=not queue.message_count.may_be_positive) for queue in queues
    }
    filled = [queue for queue in queues if queue.backlog_count.known_part]
    if not filled:
        return contents
    behaviors = cluster.topology().behaviors(filled)
    deadline = clock.monotonic() + PLAN_TIMEOUT_S
    for queue in filled:
        if clock.monotonic() > deadline:
            break
        entry = contents[queue.name]
        if not cluster.messages().peek_requeues:
            batches = _browse(cluster, queue, entry)
        elif _can_requeue(queue, behaviors[queue.key]):
            batches = _consume(cluster, queue, entry)
        else:
            continue
        with closing(batches):
            for _batch in batches:
                if clock.monotonic() > deadline or entry.bytes > MAX_PLAN_BYTES:
                    break
    for queue in filled:
        entry = contents[queue.name]
        entry.has_unread_backlog = not entry.is_complete and entry.inspected < queue.backlog_count.known_part
    return contents


def _can_requeue(queue: Queue, behavior: QueueBehavior) -> bool:
    # A quorum queue counts a requeue as a failed delivery, consumers would receive later messages first, and a
    # queue with a limit or a TTL may drop a message when it returns.
    return queue.type == "classic" and not (
        queue.consumers or behavior.is_bounded or behavior.ttl is not None
    )


def _consume(cluster: Cluster, queue: Queue, contents: InspectionResult) -> Generator[None]:
    try:
        client = cluster.connector(vhost=queue.vhost)()
    except ClusterError as error:  # The plan reports the queue as not inspected.
        logger.info("no AMQP connection to inspect the queue %r: %s", queue.key, error)
        return
    with closing(client):
        yield from consume_and_requeue(client, queue, contents)


def _browse(cluster: Cluster, queue: Queue, contents: InspectionResult) -> Generator[None]:
    position: int | None = 0
    while position is not None:
        page = cluster.unmasked().messages().peek(queue.key, first=position, count=BATCH_SIZE, max_bytes=0)
        for message in page.messages:
            contents.add({**message["properties"], "headers": message["headers"]}, message["payload_bytes"])
        position = page.next_position
        contents.is_complete = position is None
        yield


def consume_and_requeue(client: AmqpClient, queue: Queue, contents: InspectionResult) -> Iterator[None]:
    """Add the ready messages of a classic queue to ``contents``, yielding after each batch, and requeue them.

    They keep their order and are marked as redelivered. A caller that stops early must close ``client``. A message
    that RabbitMQ cannot convert closes ``client`` and sets ``contents.has_unconvertible``.
    """
    try:
        yield from _consume_and_requeue(client, queue, contents)
    except UnconvertibleMessage:
        contents.has_unconvertible = True


def _consume_and_requeue(client: AmqpClient, queue: Queue, contents: InspectionResult) -> Iterator[None]:
    ready = queue.ready_count.known_part
    # Without statistics the size of the messages is unknown until the first batch has been read.
    size = queue.byte_count.known_part // (queue.messages or 1) or BATCH_BYTES // 10
    while contents.inspected < ready:
        prefetch = max(1, min(BATCH_SIZE, BATCH_BYTES // size, ready - contents.inspected))
        # Cancelling a consumer keeps its deliveries unacknowledged, so the next consumer receives the next batch.
        tag = client.consume(queue.name, prefetch)
        received = 0
        while received < prefetch and (delivery := client.next(DELIVERY_TIMEOUT_S)):
            contents.add(properties_of(delivery.header), len(delivery.body))
            received += 1
        client.cancel_consumer(tag)
        if received < prefetch and not client.count(queue.name)[0]:  # The others have expired.
            ready = contents.inspected
        size = max(1, contents.bytes // max(1, contents.inspected))
        if contents.inspected < ready:
            yield
    client.requeue_all()
    client.count(queue.name)  # The reply confirms that the requeue has been processed.
    contents.is_complete = not queue.unacked


def alteration_risks(
    cluster: Cluster,
    queues: Iterable[Queue],
    contents: Mapping[str, InspectionResult],
    publishers: Sequence[Endpoint],
) -> Iterator[Effect]:
    """Yield a warning for each queue whose messages could lose properties when moved over AMQP 0-9-1.

    ``publishers`` is the result of ``Shovels.lossy_publishers``.
    """
    routes = IncomingRoutes(cluster.topology())
    for queue in queues:
        values = {"queue": queue_name(*queue.key)}
        if "amqp10" in contents[queue.name].alterations:
            text = _(
                "%(queue)s: it holds AMQP 1.0 messages, which lose properties in a transfer over AMQP 0-9-1. "
                "Let consumers empty the queue first."
            )
            yield side_effect("alter", "amqp-0-9-1", text % values, queue.key)
        elif clients := routes.list_clients(queue, publishers):
            text = _(
                "%(queue)s: messages from %(clients)s can lose properties in a transfer over AMQP 0-9-1. "
                "Stop these publishers and let consumers empty the queue first."
            )
            yield side_effect(
                "alter", "amqp-0-9-1", text % {**values, "clients": format_names(clients)}, queue.key
            )


def describe_inspection(cluster: Cluster, contents: Mapping[str, InspectionResult]) -> Iterator[str]:
    """Yield a notice for the operation's preview if reading the messages has marked them as redelivered."""
    if cluster.messages().peek_requeues and any(
        entry.inspected or entry.has_unconvertible for entry in contents.values()
    ):
        yield _(
            "To check their properties, this plan read and requeued messages, which marks them as redelivered."
        )


def unconvertible_notice(contents: Mapping[str, InspectionResult]) -> str | None:
    """Return an explanation and a remedy for the queues that cannot be read over AMQP 0-9-1, or None."""
    names = [name for name, entry in contents.items() if entry.has_unconvertible]
    return describe_unconvertible(format_names(names)) if names else None


def uninspected_queue_names(contents: Mapping[str, InspectionResult]) -> list[str]:
    return [name for name, entry in contents.items() if not entry.is_complete and not entry.has_unconvertible]
