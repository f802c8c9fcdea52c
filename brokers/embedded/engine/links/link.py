"""The part that shovels and federation links share: two connections and the forwarding between them."""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import cycle
from math import inf
from typing import Any, Final

from brokers.embedded.engine.control.link_documents import link_document, rabbitmq_state
from brokers.embedded.engine.control.link_rows import LinkRow, LinkState
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.limits import ITEM_OVERHEAD_BYTES
from brokers.embedded.engine.core.amqp.table import Table
from brokers.embedded.engine.core.links.forwarding import ForwardingWindow
from brokers.embedded.engine.core.links.frames import MESSAGE_CHANNEL, Message
from brokers.embedded.engine.core.links.uri import AmqpUri
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT
from brokers.embedded.engine.links.client import Client, LinkError, describe_error
from brokers.embedded.engine.links.host import LinkHost
from brokers.embedded.engine.node.pacing import Lane, current_lane
from brokers.text.client_data import ClientText

MAX_PREFETCH: Final = 10_000
MAX_UNACKED_BYTES: Final = 16 << 20
"""Above this size, or its share of the node's memory, a link stops reading from its source."""
POLL_INTERVAL_S: Final = 1.0
STOP_TIMEOUT_S: Final = 2.0
"""The time for each step of a graceful stop."""
CLEANUP_TIMEOUT_S: Final = 10.0
CONFIRM_OVERDUE_S: Final = 10.0
MIN_RESUBSCRIBE_DELAY_S: Final = 1.0
MAX_RESUBSCRIBE_DELAY_S: Final = 300.0
"""The time between subscriptions doubles, up to this limit, while they fail before a message is forwarded."""
MAX_FAILED_DELIVERIES: Final = 15
"""RabbitMQ counts each failed connection as a delivery attempt, and by default drops a message after 20."""
MAX_BROKEN_DELIVERIES: Final = 2
"""The same for connections that break before a message is complete. AMQP does not report a lower delivery limit."""
_DELIVERY_LIMIT_NOTICE: Final = "further attempts could exceed the source's delivery limit"
_REQUEUE_NOTICE: Final = "a quorum queue may have dropped messages in flight that were at its delivery limit"
_RESUME_PUBLISHES: Final = method_frame(MESSAGE_CHANNEL, m.ConfirmSelect(nowait=True))
_CONSUMER_TIMEOUT: Final = {"x-consumer-timeout": 2**31 - 1}

_log = logging.getLogger(__name__)


class SourceInUse(LinkError):
    """Another broker may run the same link. A reconnect would take over its messages when that broker restarts."""


@dataclass(frozen=True, slots=True)
class LinkSpec:
    """A link that the metadata calls for. The link restarts when any field changes."""

    key: str
    """Identifies the link, its placement and its checkpoint within the virtual host."""
    link_type: type[Link]
    parameter: Parameter
    definition: Any
    """The ``ShovelDefinition`` or ``UpstreamDefinition``."""
    row: LinkRow
    """The status while the link runs on no node."""
    source_uris: Sequence[AmqpUri]
    destination_uris: Sequence[AmqpUri]
    reconnect_delay_s: float
    group: int | None = None
    """The Raft group of a federated queue. Its link follows the leader, which knows the consumers' demand."""
    direct_queue: str | None = None
    """The local queue that receives every message, whatever its route."""


class Link(ABC):
    """Keeps both ends connected, independently of each other. An exception in a hook reconnects its end.

    The checkpoint has ``may_hold_deliveries`` from before a subscription to a source that can have a delivery
    limit, until a stop that returns no message to it. The next run reports any other end, even a crash.
    """

    def __init__(self, host: LinkHost, spec: LinkSpec) -> None:
        self.host = host
        self.spec = spec
        self.vhost = spec.parameter.vhost
        self.checkpoint = host.metadata.state.vhosts[self.vhost].link_checkpoints.get(spec.key, {})
        self.forwarder = ForwardingWindow(uses_confirms=spec.definition.ack_mode == "on-confirm")
        self.row = replace(spec.row, node=host.local.me.name)
        self.source: Client | None = None
        self.destination: Client | None = None
        self.consumer_tag: str | None = None
        self.is_stopping = False
        self._errors: dict[str, str] = {}
        """The reason why each end is disconnected."""
        self._clients: dict[str, Client] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._progress = asyncio.Event()
        self._confirmed_at = self._measured_at = time.monotonic()
        self._measured_count = self._max_unacked = self._uncommitted_acks = 0
        self._delivered = 0
        """The deliveries of the current source connection."""
        self._discarded = 0
        """The part of ``_delivered`` that an eviction or a stop has discarded."""
        self._resubscribe_delay_s = 0.0
        self._consume_at = -inf
        self._has_redelivery = False
        self.has_ignored_delivery = False
        """True if the current source connection has a delivery that the link neither holds nor acknowledges."""
        self._failed_deliveries = 0
        """The consecutive source connections that may have used a delivery attempt of the same message."""
        self._broken_deliveries = 0
        """The part of ``_failed_deliveries`` that may have had a consumer, and left no message to forward."""
        self._has_delivery_limit = self._is_source_responsive = self._is_subscribing = False
        self._may_have_requeued = False
        """True if a source with a delivery limit has lost a subscription, until the status reports that."""
        self._memory = host.memory.create_owner(self.vhost, "link", spec.parameter.name)
        self._memory.evict = self._evict
        self._subscribed_at: float | None = None
        self.safe_prefetch = MAX_PREFETCH
        """The prefetch to use. It is lowered after repeated failures, which use delivery attempts on RabbitMQ."""

    # -- hooks ----------------------------------------------------------------------------------------

    @abstractmethod
    async def prepare_source(self, source: Client) -> str:
        """Set up a new source connection, and return the name of its queue.

        Call ``consume``, here or in work that is started with ``source.spawn``.
        """

    @abstractmethod
    def transform(self, message: Message) -> bool:
        """Edit a delivery's ``route``, ``header`` and ``is_mandatory``. Return False to drop it.

        The header is not validated. After any exception, the link holds the message.
        """

    async def prepare_destination(self, destination: Client) -> None:  # noqa: B027  It is optional.
        """Set up a new destination connection."""

    async def clean_up(self) -> None:  # noqa: B027  It is optional.
        """Delete the link's own resources after it was deleted and has stopped. See ``call_source``."""

    def on_source_polled(self) -> None:  # noqa: B027  It is optional.
        """Handle the source's answer to the periodic request for its length."""

    def on_delivery(self, message: Message) -> None:
        if not (message.problem or self.forwarder.problem):
            try:
                message.is_done = not self.transform(message)
            except Exception as error:
                message.problem = f"its route or properties cannot be edited: {ClientText.from_error(error)}"
        self.forwarder.on_delivery(message)

    def can_publish(self, destination: Client) -> bool:
        return destination.can_publish and self._is_holder()

    def on_return(self, message: Message) -> None:
        self.forwarder.on_return(message)

    def acknowledge(self, source: Client) -> None:
        if messages := self.forwarder.take_done():
            self.send_ack(source, messages)

    async def acknowledge_last(self, source: Client) -> None:
        """Acknowledge all forwarded messages before a stop, even those behind a refused one."""
        for message in self.forwarder.unacked:
            if message.is_done:
                source.send(m.BasicAck(message.tag))
        await self.commit_acks(source)

    # -- services for the hooks -----------------------------------------------------------------------

    async def consume(
        self, source: Client, queue: str, prefetch: int, arguments: Table, tag: str = ""
    ) -> None:
        async def restore_prefetch() -> None:
            await self.wait_until(lambda: self.can_raise_prefetch(prefetch))
            await self.cancel(source)
            await self.wait_until(lambda: not (self.forwarder.unacked or self.is_stopping))
            await self.consume(source, queue, prefetch, arguments, tag)

        prefetch = min(prefetch or MAX_PREFETCH, MAX_PREFETCH)
        # A stream has no delivery limit, and a second consumer would repeat its messages.
        is_safe = self._delivered >= prefetch or OFFSET_ARGUMENT in arguments
        self._max_unacked = prefetch if is_safe else min(prefetch, self.safe_prefetch)
        await source.request(m.BasicQos(0, self._max_unacked), m.BasicQosOk)
        method = m.BasicConsume(queue, tag, arguments={**_CONSUMER_TIMEOUT, **arguments})
        self._has_delivery_limit = not (source.is_mqconsole or OFFSET_ARGUMENT in arguments)
        if self._has_delivery_limit and "may_hold_deliveries" not in self.checkpoint:
            await self.save_checkpoint(self.checkpoint | {"may_hold_deliveries": True})
        self._subscribed_at = time.monotonic()
        self._is_source_responsive = False
        self._is_subscribing = True
        self.consumer_tag = (await source.request(method, m.BasicConsumeOk)).consumer_tag
        self._is_subscribing = False
        if self._max_unacked < prefetch and self.spec.group is None:  # A federated queue has its own loop.
            source.spawn(restore_prefetch)

    async def has_other_consumer(self, source: Client, queue: str) -> bool:
        """Return whether the source's ``queue`` is known to have a consumer. Call this before ``consume``."""
        try:
            return (await source.inspect_queue(queue)).consumer_count > 0
        except AmqpError as error:
            if error.code not in (Reply.NOT_FOUND, Reply.ACCESS_REFUSED):
                raise
            return False

    def can_raise_prefetch(self, prefetch: int) -> bool:
        """Return whether a lowered prefetch can be restored, because ``prefetch`` messages were delivered."""
        prefetch = min(prefetch or MAX_PREFETCH, MAX_PREFETCH)
        return self._max_unacked < prefetch <= self._delivered and not self.is_stopping

    async def cancel(self, source: Client) -> None:
        """Cancel the consumer, if any. The messages that it has received are still forwarded."""
        tag, self.consumer_tag = self.consumer_tag, None
        if tag is not None:
            await source.request(m.BasicCancel(tag), m.BasicCancelOk)

    def send_ack(self, source: Client, messages: Sequence[Message]) -> None:
        source.send(m.BasicAck(messages[-1].tag, multiple=True))
        if source.is_mqconsole:
            self._uncommitted_acks += len(messages)

    async def commit_acks(self, source: Client) -> None:
        """Wait until the source has replicated the acks. RabbitMQ can only show that it has received them."""
        await source.request(
            m.TxCommit() if source.is_mqconsole else m.BasicQos(0, self._max_unacked), m.Method
        )

    async def save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Replicate a small JSON object. Raise ``LinkError`` if the link has moved to another node."""
        if checkpoint != self.checkpoint and self.host.find_holder(self.vhost, self.spec.key) is not None:
            boot = self.host.local.boot
            await self.host.commit(commands.SetLinkCheckpoint(self.vhost, self.spec.key, checkpoint, boot))
        self.checkpoint = checkpoint

    async def call_source(self, method: m.Method) -> None:
        """Run ``method`` on a new connection to each source URI, and log the failures."""
        for uri in self.spec.source_uris:
            try:
                client = await self._connect("cleanup", uri)
                try:
                    await client.call(method)
                    await client.close()
                finally:
                    client.abort()
            except (LinkError, AmqpError, OSError) as error:
                _log.warning("%s could not clean up at %s: %r", self, uri, describe_error(error))

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Check ``condition`` after each batch of input or output, and at least every ``POLL_INTERVAL_S``."""
        while not condition():
            self._progress.clear()
            await self._progress.wait()

    # -- life cycle -----------------------------------------------------------------------------------

    def __str__(self) -> str:
        kind = "Shovel" if self.row.kind == "shovel" else "Federation link"
        return f"{kind} {self.row.name!r} in vhost {self.vhost!r}"

    def start(self) -> None:
        if "may_hold_deliveries" in self.checkpoint:
            self._report(f"the link's previous run was interrupted; {_REQUEUE_NOTICE}")
        self.update_status()
        if not self.spec.parameter.is_paused:
            self._tasks = [
                asyncio.create_task(
                    self._serve_end("destination", self.spec.destination_uris, self._publish_to)
                ),
                asyncio.create_task(self._serve_end("source", self.spec.source_uris, self._consume_from)),
            ]

    async def stop(self, *, is_deleted: bool) -> None:
        """Finish the messages in progress as far as possible, so that they are not forwarded twice."""
        for step in (self._drain, self._close):
            await self._try_shutdown_step(step(), STOP_TIMEOUT_S)
        for task in self._tasks:
            task.cancel()
        for client in self._clients.values():
            client.abort()
        if self._has_delivery_limit and "may_hold_deliveries" in self.checkpoint:
            _log.warning("%s has stopped; %s", self, _REQUEUE_NOTICE)
        self._discard_messages()
        if is_deleted:
            await self._try_shutdown_step(self.clean_up(), CLEANUP_TIMEOUT_S)
            self._report_event("removed")

    async def _try_shutdown_step(self, step: Awaitable[None], timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await step
        except Exception as error:
            _log.warning("%s did not stop gracefully: %r", self, describe_error(error))

    async def _drain(self) -> None:
        try:
            if self.source is not None and self.row.state == "running" and self._is_holder():
                # The messages left after this time are requeued, which RabbitMQ counts as a delivery attempt.
                with suppress(TimeoutError):
                    async with asyncio.timeout(STOP_TIMEOUT_S / 4):
                        await self.cancel(self.source)
                        await self.wait_until(lambda: self.forwarder.is_idle)
        finally:
            self.is_stopping = True
        await self.wait_until(lambda: not self.forwarder.in_flight)
        if self.destination is not None:
            await self.destination.close()

    async def _close(self) -> None:
        if (source := self.source) is not None:
            source.may_read.set()
            await self.cancel(source)  # The last acks would otherwise make room for more deliveries.
            await self.acknowledge_last(source)
            is_settled = all(message.is_done for message in self.forwarder.unacked)
            is_settled &= not (self.has_ignored_delivery or self._discarded)
            await source.close()
            if is_settled and "may_hold_deliveries" in self.checkpoint:
                checkpoint = dict(self.checkpoint)
                del checkpoint["may_hold_deliveries"]
                await self.save_checkpoint(checkpoint)

    async def _connect(self, end: str, uri: AmqpUri) -> Client:
        direct_queue = self.spec.direct_queue if end == "destination" else None
        has_local_source = any(source.is_local for source in self.spec.source_uris)
        self._clients[end] = await self.host.connect(
            uri, self.spec.parameter, str(self), direct_queue, has_local_source=has_local_source
        )
        return self._clients[end]

    async def _serve_end(
        self, end: str, uris: Sequence[AmqpUri], serve: Callable[[AmqpUri], Awaitable[None]]
    ) -> None:
        """Keep the source or destination connected. Try each URI in turn, and wait after all have failed."""
        current_lane.set(Lane(self.host.scheduler, Link, self.vhost))
        if end == "source" and self.checkpoint.get("stopped_revision") == self.spec.parameter.revision:
            self._errors[end] = f"source connections kept failing; {_DELIVERY_LIMIT_NOTICE}; restart the link"
            return
        for attempt, uri in enumerate(cycle(uris), 1):
            try:
                await serve(uri)
            except Exception as error:
                self._errors[end] = f"{end} {uri}: {describe_error(error)}"
                if end == "source" and self._may_have_requeued:
                    self._errors[end] += f"; {_REQUEUE_NOTICE}"
                    self._may_have_requeued = False
                    _log.warning("%s: %s", self, _REQUEUE_NOTICE)  # The next error replaces the status.
                if isinstance(error, SourceInUse):
                    self._clients[end].may_reconnect = False
            if (client := self._clients.get(end)) is not None:
                client.abort()
                if end == "source" and (
                    self._failed_deliveries >= MAX_FAILED_DELIVERIES
                    or self._broken_deliveries >= MAX_BROKEN_DELIVERIES
                ):
                    self._errors[end] += f"; {_DELIVERY_LIMIT_NOTICE}"
                    await self._record_stop()
                    client.may_reconnect = False
                if not client.may_reconnect:
                    self._errors[end] += "; restart the link after fixing this"
                    return
            if end == "source" and self._consume_at > time.monotonic() + self.spec.reconnect_delay_s:
                self._errors[end] += f"; the link retries within {self._resubscribe_delay_s:.0f} s"
            self._progress.set()
            self.update_status()
            if attempt % len(uris) == 0:
                await asyncio.sleep(max(0.1, self.spec.reconnect_delay_s))
            if self.is_stopping:
                return

    async def _record_stop(self) -> None:
        """Keep the link stopped after a failover, which would use further delivery attempts."""
        try:
            await self.save_checkpoint(self.checkpoint | {"stopped_revision": self.spec.parameter.revision})
        except LinkError as error:
            _log.warning("%s will try its source again after a failover: %s", self, error)

    def _may_connect(self) -> bool:
        # Until the supervisor stops a deleted link, it would otherwise declare its queues again.
        return self._is_holder() and not self.is_stopping

    async def _publish_to(self, uri: AmqpUri) -> None:
        await self.wait_until(self._may_connect)
        client = await self._connect("destination", uri)
        await self.prepare_destination(client)
        if self.spec.definition.ack_mode == "on-confirm":
            await client.request(m.ConfirmSelect(), m.ConfirmSelectOk)
            client.on_message = self.on_return
            client.on_confirm = self._on_confirm
        else:
            await client.request(m.BasicQos(), m.BasicQosOk)  # This only opens the channel.
        self.forwarder.is_ordered = client.is_mqconsole
        self.destination = client
        client.on_progress = self.pump
        self.row = replace(self.row, destination=replace(self.row.destination, uri=client.uri))
        try:
            self.pump()
            await client.wait_for_failure()
        except LinkError as error:
            if (oldest := next(iter(self.forwarder.in_flight.values()), None)) is None:
                raise
            self.forwarder.on_publish_failed(time.monotonic())
            raise LinkError(f"{error}; holding a message for {oldest.describe_target()}") from error
        finally:
            self.destination = None
            self.forwarder.on_destination_lost()

    async def _consume_from(self, uri: AmqpUri) -> None:
        forwarder = self.forwarder
        await self.wait_until(lambda: time.monotonic() >= self._consume_at)
        await self.wait_until(
            lambda: (
                self.destination
                and forwarder.is_idle
                and not (forwarder.problem or self._is_held_by_alarm())
                and self._may_connect()
            )
        )
        client = await self._connect("source", uri)
        client.on_message = self._on_message
        client.on_progress = self.pump
        self.row = replace(self.row, source=replace(self.row.source, uri=client.uri))
        try:
            if client.is_mqconsole:
                await client.request(m.TxSelect(), m.TxSelectOk)
                client.spawn(lambda: self._run_commit_loop(client))
            queue = await self.prepare_source(client)
            self.source = client
            self._errors.pop("source", None)
            client.spawn(lambda: self._watch_backlog(client, queue))
            self.update_status()
            await client.wait_for_failure()
        finally:
            handled = self._delivered - self._discarded - len(forwarder.unacked)
            self._back_off(handled, is_refused=client.is_refused)
            if self._delivered:
                self.safe_prefetch = 1 + handled // 2 if self._has_redelivery else MAX_PREFETCH
            elif self._resubscribe_delay_s and not self.is_stopping:
                self.safe_prefetch = 1
            self.source = self.consumer_tag = self._subscribed_at = None
            self._uncommitted_acks = self._delivered = self._discarded = 0
            self._has_redelivery = self.has_ignored_delivery = False
            self.row = replace(self.row, backlog=None)
            forwarder.on_source_lost()

    def _back_off(self, handled: int, *, is_refused: bool = False) -> None:
        """Postpone the next subscription if this one has failed before it has handled a message."""
        if self._subscribed_at is None:
            return
        is_idle = self._is_source_responsive and not self._delivered
        has_used_attempt = self._has_delivery_limit and not (handled or is_idle)
        self._failed_deliveries = self._failed_deliveries + 1 if has_used_attempt else 0
        self._may_have_requeued = self._has_delivery_limit
        # The source may have sent its reply and a delivery before the network failed.
        may_have_consumer = self.consumer_tag is not None or (self._is_subscribing and not is_refused)
        is_broken = may_have_consumer and self._delivered == self._discarded
        if not has_used_attempt:
            self._broken_deliveries = 0
        elif is_broken:
            self._broken_deliveries += 1
        delay_s = min(2 * self._resubscribe_delay_s or MIN_RESUBSCRIBE_DELAY_S, MAX_RESUBSCRIBE_DELAY_S)
        has_worked = handled or time.monotonic() - self._subscribed_at > MAX_RESUBSCRIBE_DELAY_S
        self._resubscribe_delay_s = 0.0 if has_worked else delay_s
        self._consume_at = self._subscribed_at + self._resubscribe_delay_s

    def _is_held_by_alarm(self) -> bool:
        """Return whether another subscription could only waste a delivery attempt of a RabbitMQ source.

        A local destination accepts nothing during an alarm. A link to a remote one may be needed to end the alarm.
        """
        is_local = self.destination is not None and self.destination.is_local
        is_retrying = self._resubscribe_delay_s > 0 and self.source is None
        return is_local and is_retrying and self.host.has_memory_alarm

    async def _run_commit_loop(self, source: Client) -> None:
        while True:
            await self.wait_until(lambda: self._uncommitted_acks)
            count = self._uncommitted_acks
            await self.commit_acks(source)
            self._uncommitted_acks -= count
            self.pump()

    async def _watch_backlog(self, source: Client, queue: str) -> None:
        while not self.is_stopping:
            try:
                backlog = (await source.inspect_queue(queue)).message_count
            except AmqpError as error:
                _log.info("%s cannot read the length of its source: %r", self, error.text)
                backlog = None
            # The first count can overtake a delivery that breaks the connection.
            self._is_source_responsive = backlog is None or self.row.backlog is not None
            self.row = replace(self.row, backlog=backlog)
            self.on_source_polled()
            await asyncio.sleep(POLL_INTERVAL_S * (60 if backlog is None else 1))

    # -- forwarding -----------------------------------------------------------------------------------

    def _on_message(self, message: Message) -> None:
        self._delivered += 1
        self._has_redelivery |= message.is_redelivered
        if self.is_stopping:
            self.has_ignored_delivery = True
        else:
            self.on_delivery(message)

    def _on_confirm(self, method: m.BasicAck | m.BasicNack) -> None:
        self._confirmed_at = now = time.monotonic()
        is_ack = isinstance(method, m.BasicAck)
        self.forwarder.on_confirm(method.delivery_tag, now, is_multiple=method.multiple, is_ack=is_ack)

    def _is_holder(self) -> bool:
        host = self.host
        return host.is_active() and host.find_holder(self.vhost, self.spec.key) == host.local.boot

    def pump(self) -> None:
        """Publish and acknowledge as much as is possible now."""
        forwarder = self.forwarder
        source = self.source
        destination = self.destination
        now = time.monotonic()
        self._progress.set()
        if self.is_stopping:
            return
        if not forwarder.in_flight and not (destination and destination.unsent):
            self._confirmed_at = now
        if destination is not None and self.can_publish(destination):
            buffers: list[bytes | memoryview] = []
            # A failed source redelivers the messages of uncommitted acks, so they count toward the prefetch. That
            # must not apply while reading is paused, because the commit's reply could not arrive.
            is_committing = self._uncommitted_acks and source and source.may_read.is_set()
            max_unacked = self._max_unacked - self._uncommitted_acks if is_committing else inf
            for message in forwarder.take_publishes(now, max_unacked):
                if forwarder.refusal and forwarder.is_ordered:
                    buffers.append(_RESUME_PUBLISHES)
                buffers += message.encode_publish(destination.frame_max)
            if buffers:
                destination.write(buffers)
        if source is not None:
            self.acknowledge(source)
        if forwarder.unacked or forwarder.is_idle:  # Messages of a lost source may still be in flight.
            self._memory.resize_and_evict(
                forwarder.unacked_bytes + ITEM_OVERHEAD_BYTES * len(forwarder.unacked)
            )
        if (reader := self._clients.get("source")) is not None:
            is_over_share = (
                bool(forwarder.unacked) and not forwarder.is_idle and self._memory.is_over_share(0, 1)
            )
            if (
                is_over_share
                or forwarder.unacked_bytes > MAX_UNACKED_BYTES
                or len(forwarder.unacked) > MAX_PREFETCH
            ):
                reader.may_read.clear()
            else:
                reader.may_read.set()
        if self._timer is not None:
            self._timer.cancel()
        if now < forwarder.retry_at < inf:
            self._timer = asyncio.get_running_loop().call_later(forwarder.retry_at - now + 0.001, self.pump)

    def _evict(self) -> bool:
        for client in self._clients.values():
            client.evict(self._memory)
        self._discard_messages()
        return True

    def _discard_messages(self) -> None:
        # ``_consume_from`` may end only afterward, and must not count these messages as handled.
        self._discarded += len(self.forwarder.unacked)
        self.forwarder.discard_all()
        self._memory.resize(0)

    def update_status(self) -> None:
        """Refresh ``row``, and report a change of the state. The supervisor calls this periodically."""
        self.pump()
        if self.is_stopping:
            return
        before = self.row
        forwarder = self.forwarder
        now = time.monotonic()
        if self.destination is not None and not forwarder.has_failed_publish:
            self._errors.pop("destination", None)
        state, error = self._find_state(now)
        self.row = replace(before, forwarded=forwarder.forwarded, unacked=len(forwarder.unacked), state=state)
        if now - self._measured_at >= POLL_INTERVAL_S:
            rate = (forwarder.forwarded - self._measured_count) / (now - self._measured_at)
            self.row = replace(self.row, rate=round(rate, 1))
            self._measured_at = now
            self._measured_count = forwarder.forwarded
        if error and (state, error) != (before.state, before.error):
            self.row = replace(self.row, error=error, error_at=time.time())
            if error != before.error:
                _log.warning("%s: %r", self, error)
        if state != before.state:
            self.row = replace(self.row, since=time.time())
            self._report_event("status")

    def _report(self, error: str) -> None:
        """Set the last error of a link that keeps running. A repetition with other offsets is not logged."""
        if error.partition(";")[0] != self.row.error.partition(";")[0]:
            _log.warning("%s: %s", self, error)
        self.row = replace(self.row, error=error, error_at=time.time())

    def _report_event(self, event: str) -> None:
        prefix = "shovel.worker" if self.row.kind == "shovel" else "federation.link"
        headers = link_document(self.row) | {"status": rabbitmq_state(self.row)}
        self.host.events.report_link(f"{prefix}.{event}", headers)

    def _find_state(self, now: float) -> tuple[LinkState, str]:
        if self.spec.parameter.is_paused:
            return "paused", ""
        if self.destination is not None:
            if reason := self.destination.blocked_reason or self.forwarder.refusal:
                return "blocked", reason
            if now - self._confirmed_at > CONFIRM_OVERDUE_S:
                return "blocked", f"the destination has confirmed no message for {CONFIRM_OVERDUE_S:g} s"
        if self._is_held_by_alarm():
            return "blocked", "the link reconnects to its source when this node's memory alarm has ended"
        if any(client.is_awaiting_memory and not client.error for client in self._clients.values()):
            return "blocked", "the next message is larger than the link's share of this node's memory"
        if error := self._errors.get("destination") or self.forwarder.problem or self._errors.get("source"):
            return "error", error
        if not self.host.is_active():
            return "blocked", "the link's node has no quorum, or its site is not active"
        return "running" if self.source and self.destination else "starting", ""
