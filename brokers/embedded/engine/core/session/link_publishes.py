"""The publishing part of a link: batches, their flow control and their confirms."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from brokers.embedded.engine.core.amqp.properties import EXPIRATION
from brokers.embedded.engine.core.client import ConfirmSink
from brokers.embedded.engine.core.messages.sampling import Sampler
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.deduplication import create_unique_key
from brokers.embedded.engine.core.session import messages as m

if TYPE_CHECKING:
    from brokers.embedded.engine.core.session.copies import Copier
    from brokers.embedded.engine.core.session.link import QueueLink

MAX_BATCH_BYTES = 512 * 1024
MAX_BATCH_MESSAGES = 4096
"""A batch is closed when it reaches either limit."""
FLAGS_OFFSET: Final = 12
"""The offset of the first octet of property flags in a content header."""
EXPIRATION_FLAG: Final = EXPIRATION >> 8
"""The flag of the ``expiration`` property in the octet at ``FLAGS_OFFSET``."""


class ConfirmRange:
    """Consecutive messages in a batch that are confirmed to the same publisher (None: no confirm wanted)."""

    __slots__ = ("batch_index", "first", "last", "sink")

    def __init__(self, sink: ConfirmSink | None, tag: int, batch_index: int) -> None:
        self.sink = sink
        self.first = self.last = tag
        self.batch_index = batch_index
        """Index of the first message within its batch."""


class PublishBacklog:
    """The uncommitted publishes from one node to all queues, and the flow control for sending them.

    Batches go to queue leaders only while the disks have room. Once a batch is a log entry, no later entry
    can be written before it, so an entry that does not fit would block the log.
    """

    __slots__ = ("allowance", "blocked", "bytes", "is_memory_low", "links", "max_batch_bytes")

    def __init__(self) -> None:
        self.bytes = 0
        self.links: dict[QueueLink, None] = {}
        """The queue proxies that have uncommitted batches (an ordered set)."""
        self.allowance = inf
        """Bytes that may be sent now.

        The last batch may exceed it, and the excess is deducted from the next value.
        """
        self.max_batch_bytes = inf
        """Size of the largest batch that the disks have room for."""
        self.blocked = False
        """True during a disk alarm. Only messages that move between queues may then be sent."""
        self.is_memory_low = False
        """True during a memory alarm."""

    def try_reserve(self, size: int) -> bool:
        """Reserve ``size`` of the bytes that may be sent to queue leaders now.

        Return False if the batch must wait.
        """
        if self.allowance <= 0 or size > self.max_batch_bytes:
            return False
        self.allowance -= size
        return True

    def allow(self, allowance: float, max_batch_bytes: float) -> None:
        """Set how many bytes may be sent to queue leaders, minus any excess that was sent before."""
        self.allowance = min(self.allowance, 0.0) + allowance
        self.max_batch_bytes = max_batch_bytes


class LinkPublishes:
    """Collects a node's publishes to one queue into batches, and retains each batch until it is committed."""

    def __init__(self, link: QueueLink, origin: int, load: PublishBacklog) -> None:
        self._link = link
        self._origin = origin
        self._node_backlog = load
        self.backlog_bytes = 0
        """Bytes that this node has published to the queue and that are not committed yet."""
        self.committed_batches = 0
        self.samplers: list[Sampler] = []
        """The live tails of the queue. They see each batch once, even if it is resent to a new leader."""
        self.has_internal_messages = False
        """True if an unsent batch has messages that another queue retains until they arrive, such as dead
        letters.
        """
        self.ends: list[int] = []
        """The end offset of each message in the current batch."""
        self._parts: list[bytes | memoryview] = []
        self._size = 0
        self._body_bytes = 0
        self._flags = 0
        """The union of the first octets of the batch's property flags, so that the leader need not parse them."""
        self._confirms: list[ConfirmRange] = []
        self._keys: list[entries.DeduplicationKey] = []
        self.copier: Copier | None = None
        """Set for an MQTT session queue, which stores a copy of a message for each recipient."""
        self.serial = 0
        """The sequence number of the last closed batch."""
        self.sent_serial = 0
        """The sequence number of the last batch sent to the leader."""
        self.unconfirmed: deque[tuple[int, m.Publish, list[ConfirmRange], float]] = deque()
        """The serial, content and publishers of each uncommitted batch, and the time at which it was closed."""
        self._accepted_counts: dict[int, int] = {}
        """The number of accepted messages in each partly rejected batch, by its sequence number."""
        self._nacks_after_deletion = True
        """True if publishes fail once the queue is deleted, instead of being confirmed."""

    def add(
        self,
        sink: ConfirmSink | None,
        tag: int,
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        is_copy: bool = False,
    ) -> None:
        """Add a message to the current batch. ``sink`` gets a confirm for ``tag`` after the commit.

        A message that ``is_copy`` already names its recipient, and bypasses ``copier``.
        """
        if self.copier is not None and not is_copy:
            self.copier.add(sink, tag, route, header, body)
            return
        header_size, body_size = len(header), len(body)
        self._parts += (entries.message_prefix(route, header), route, header, body)
        self._size += entries.MESSAGE_PREFIX + len(route) + header_size + body_size
        self._body_bytes += body_size
        if header_size > FLAGS_OFFSET:
            self._flags |= header[FLAGS_OFFSET]
        self.ends.append(self._size)
        confirms = self._confirms
        if sink is not None:
            if confirms and (latest := confirms[-1]).sink is sink and latest.last == tag - 1:
                latest.last = tag
            else:
                confirms.append(ConfirmRange(sink, tag, len(self.ends) - 1))
        elif confirms and confirms[-1].sink is not None:
            confirms.append(ConfirmRange(None, 0, len(self.ends) - 1))
        if self._size >= MAX_BATCH_BYTES or len(self.ends) >= MAX_BATCH_MESSAGES:
            self.close_batch()
        if not self._link.is_flush_scheduled:  # This saves a call for each message.
            self._link.schedule_flush()

    def add_unique(
        self,
        sink: ConfirmSink,
        tag: int,
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        keys: Sequence[bytes],
    ) -> None:
        """Add a message that the queue drops, and still confirms, if it has recently seen one of ``keys``."""
        if self.copier is None:
            for key in keys:
                self.add_next_key(key)
            self.add(sink, tag, route, header, body)
        else:
            self.copier.add(sink, tag, route, header, body, keys)

    def add_next_key(self, key: bytes) -> None:
        self._keys.append(create_unique_key(len(self.ends), key))

    def count_held(self, size: int) -> None:
        """Apply back-pressure for ``size`` more bytes that wait behind an uncommitted batch."""
        self._node_backlog.bytes += size
        self.backlog_bytes += size

    def close_batch(self) -> None:
        """Encode the current batch, which must not be empty, and send it unless an earlier one is waiting."""
        if self._flags & EXPIRATION_FLAG and self._link.settlements.delays_acks:
            self._link.settlements.stop_delaying_acks()
        self.serial += 1
        parts = self._parts
        for sampler in self.samplers:
            for route, header, body in zip(parts[1::4], parts[2::4], parts[3::4], strict=True):
                sampler.offer(bytes(route), bytes(header), body)
        measurements = self._link.measurements
        measurements[self._link.group, "message_size"].add_all(list(map(len, parts[3::4])))
        # Keep a large final body separate to avoid copying it.
        rest = parts.pop() if len(parts[-1]) >= MAX_BATCH_BYTES and not self._keys else b""
        batch = entries.encode_batch(
            self._origin, self.serial, self.ends, parts, self._flags << 8, self._body_bytes, self._keys
        )
        self._keys.clear()
        publish = m.Publish(self._link.group, batch, rest)
        size = publish.size
        self._node_backlog.bytes += size
        self._node_backlog.links[self._link] = None
        self.backlog_bytes += size
        self.unconfirmed.append((self.serial, publish, self._confirms, measurements.clock()))
        self.ends = []
        self._parts = []
        self._confirms = []
        self._size = self._body_bytes = self._flags = 0
        if self.sent_serial == self.serial - 1 and self._link.leader is not None:
            self._send_batch(self._link.leader, self.serial, publish)

    def _send_batch(self, leader: int, serial: int, publish: m.Publish) -> bool:
        """Send the next batch if flow control allows it. Return whether it was sent."""
        # Subscribers get their retained messages through the transient session queue even if the disks are full.
        if (self.copier is None or not self.copier.is_transient) and (
            (self._node_backlog.blocked and not self.has_internal_messages)
            or not self._node_backlog.try_reserve(publish.size)
        ):
            return False
        self.sent_serial = serial
        self.has_internal_messages &= serial < self.serial
        self._link.send(leader, publish)
        return True

    @property
    def waiting_sinks(self) -> Iterator[ConfirmSink]:
        """The publishers that wait for a confirm, with repetitions."""
        for _, _, confirms, _ in self.unconfirmed:
            yield from [confirm.sink for confirm in confirms if confirm.sink is not None]

    @property
    def has_unsent_batches(self) -> bool:
        has_copies = self.copier is not None and self.copier.has_work
        return self._link.leader is not None and (self.sent_serial < self.serial or has_copies)

    @property
    def is_memory_low(self) -> bool:
        return self._node_backlog.is_memory_low

    def send_pending_batches(self) -> None:
        if self._link.leader is None:
            return
        for serial, publish, _, _ in self.unconfirmed:
            if serial > self.sent_serial and not self._send_batch(self._link.leader, serial, publish):
                break

    def resend(self) -> None:
        """Send all uncommitted batches to a new leader."""
        self.sent_serial = self.serial - len(self.unconfirmed)
        self.send_pending_batches()

    def on_published(self, node: int, message: m.Published) -> None:
        waiting = self.unconfirmed
        while waiting and waiting[0][0] <= message.serial:
            serial, publish, confirms, closed_at = waiting.popleft()
            size = publish.size
            self._node_backlog.bytes -= size
            self.backlog_bytes -= size
            self.committed_batches += 1
            if not waiting:
                del self._node_backlog.links[self._link]
            accepted = self._accepted_counts.pop(serial, MAX_BATCH_MESSAGES)
            confirmed = 0
            for confirm in confirms:
                sink, first, last = confirm.sink, confirm.first, confirm.last
                if sink is None:
                    continue
                confirmed += last - first + 1
                first_rejected = max(first, first + accepted - confirm.batch_index)
                if first < first_rejected:
                    sink.on_acked(first, min(last, first_rejected - 1))
                if first_rejected <= last:
                    (sink.missed if self._link.is_deleted else sink.on_nacked)(first_rejected, last)
            if confirmed:
                measurements = self._link.measurements
                latency_s = measurements.clock() - closed_at
                measurements[self._link.group, "confirm_latency"].add(latency_s, confirmed)
        if self.copier is not None and self.copier.has_work:
            self._link.schedule_flush()

    def on_batch_truncated(self, node: int, message: m.BatchTruncated) -> None:
        self._accepted_counts[message.serial] = message.accepted

    def on_unknown_origin(self, node: int, message: m.UnknownOrigin) -> None:
        if message.origin != self._origin:
            return  # A duplicate: the origin has already been replaced.
        self._start_new_origin()
        self._accepted_counts.clear()
        waiting, self.unconfirmed = self.unconfirmed, deque()
        for _, publish, confirms, closed_at in waiting:
            self.serial += 1
            batch = entries.renumber_batch(publish.batch, self._origin, self.serial)
            self.unconfirmed.append((self.serial, replace(publish, batch=batch), confirms, closed_at))
        self.send_pending_batches()

    def _start_new_origin(self) -> None:
        """Switch to a new sender ID: the log may lack our last batches and accepts none after a gap."""
        self._origin += 1
        self.serial = self.sent_serial = 0

    def _reject_unconfirmed(self) -> None:
        """Fail all unconfirmed publishes."""
        if not self.unconfirmed:
            return
        self._accepted_counts = {serial: 0 for serial, *_ in self.unconfirmed}
        self.on_published(0, m.Published(self._link.group, self.serial))
        self._start_new_origin()

    def end_unconfirmed(self) -> None:
        """Fail or confirm all unconfirmed publishes, because the queue is deleted or has crashed."""
        if self._nacks_after_deletion:
            self._reject_unconfirmed()
        self.on_published(0, m.Published(self._link.group, self.serial))

    def on_queue_closed(self, lost: bool) -> None:
        """Fail all publishes if ``lost`` is true, and otherwise confirm them. The same applies to later ones."""
        self._nacks_after_deletion = lost
        if self.ends:
            self.close_batch()
        self.end_unconfirmed()
