"""Keeps delivered messages with their consumers when the leader changes while their node is silent.

Deliveries are not replicated. The log only bounds them: a leader delivers below the committed watermark, and to the
committed *consumer nodes*. If one of those nodes does not report to a new leader, each unclaimed message below the
watermark is *in doubt*. It counts as unacked until that node reports or is lost, or it is about to expire.
See docs/design/partitions.md#silent-nodes.
"""

from __future__ import annotations

from typing import Final

from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.entries import ConsumerNodesRecord, encode_consumer_nodes
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.core.queue_protocol.outbox import PendingRequests

REMOVAL_DELAY_MS: Final = 2000
"""A node stays recorded for this long after its last consumer, so that short-lived consumers cost no entries."""
MAX_STEP_MESSAGES: Final = 4096
"""The number of messages that are withheld or released between two checks of the time."""


class ConsumerNodes:
    """Records the nodes to which a leader delivers, and withholds the messages that a silent one may hold."""

    def __init__(self, dispatcher: Dispatcher, requests: PendingRequests) -> None:
        self._dispatcher = dispatcher
        self._state = state = dispatcher.state
        self._requests = requests
        self._inherited = state.consumer_nodes
        self._cursor = state.settled.floor
        self.inherited_end = min(state.watermark, state.next_position)
        """Earlier leaders have delivered no message from this position on."""
        self.unreported: set[int] = set()
        """The silent nodes to which an earlier leader may have delivered."""
        self.is_recording = False
        """True if the queue is replicated, and the cluster's format has the entry. The node sets it."""
        self._record = state.consumer_nodes or ConsumerNodesRecord(frozenset(), False)
        self._uncommitted_count = 0
        self._is_growing = False
        self.entries: list[bytes] = []
        """The entries that the leader has yet to propose."""
        self.due = NEVER
        """The time (ms) at which unneeded nodes are removed from the record."""

    # -- deliveries of earlier leaders ----------------------------------------------------------------

    def add_unreported(self, node: int) -> None:
        """Note that the leader proceeds without the report of ``node``. Without a record, any node counts."""
        if self._state.watermark if self._inherited is None else node in self._inherited.nodes:
            self.unreported.add(node)

    @property
    def may_have_exclusive_conflict(self) -> bool:
        """True if admitting the new consumers could displace a consumer on a silent node."""
        was_exclusive = self._inherited is not None and self._inherited.is_exclusive
        return bool(self.unreported) and (was_exclusive or self._dispatcher.consumers.exclusive_count > 0)

    def withhold(self, first: int, end: int) -> None:
        """Withhold the ready messages in [first, end) that a silent node may hold."""
        if self.unreported and first < self.inherited_end:
            self._dispatcher.put_in_doubt(first, min(end, self.inherited_end))

    def resolve_doubts(self) -> bool:
        """Withhold messages while a node is unreported, and release them afterward. Return whether work remains."""
        dispatcher = self._dispatcher
        # An index of recipients calls ``withhold`` itself, for the messages that several consumers may get.
        while self.unreported and self._cursor < self.inherited_end and dispatcher.recipients is None:
            first = self._state.settled.next_gap(self._cursor, self.inherited_end)[0]
            self._cursor = first + MAX_STEP_MESSAGES
            self.withhold(first, self._cursor)
            if dispatcher.is_out_of_time():
                return True
        while dispatcher.in_doubt and not self.unreported:
            first, end = next(dispatcher.in_doubt.runs())
            dispatcher.release(
                dispatcher.in_doubt.remove(first, min(end, first + MAX_STEP_MESSAGES)), seen=False
            )
            if dispatcher.is_out_of_time():
                return True
        return False

    # -- deliveries of this leader --------------------------------------------------------------------

    def update(self, now: int) -> bool:
        """Adapt the record to the consumers. Return whether it is committed for all that may get a message."""
        dispatcher = self._dispatcher
        record = self._record
        consumers = dispatcher.consumers
        nodes = set(self.unreported)
        if not consumers.is_single_active:
            nodes.update(dispatcher.attached_counts)
        elif (active := consumers.active) is not None:
            nodes.add(active.key[0])
        if self._requests.gets and dispatcher.ready:
            nodes.update([node for node, _ in self._requests.gets])
        is_exclusive = record.is_exclusive if self.unreported else consumers.exclusive_count > 0
        if nodes == record.nodes and is_exclusive == record.is_exclusive:
            self.due = NEVER
        elif not nodes <= record.nodes or (is_exclusive and not record.is_exclusive):
            self._is_growing = True
            self._propose(nodes | record.nodes, is_exclusive)
        elif now >= self.due:
            self._propose(nodes, is_exclusive)
        else:
            self.due = min(self.due, now + REMOVAL_DELAY_MS)
        return not self._is_growing

    def _propose(self, nodes: set[int], is_exclusive: bool) -> None:
        holding = {key[0] for key, consumer in self._dispatcher.attached.items() if consumer.unsettled}
        record = ConsumerNodesRecord(frozenset(nodes | holding), is_exclusive)
        self.due = NEVER
        if record != self._record:
            self._record = record
            self._uncommitted_count += 1
            self.entries.append(encode_consumer_nodes(record))

    def take_back_record(self) -> bytes | None:
        """Return an entry that records no node, if none can hold a message and the record still names some.

        The leader must deliver nothing afterward.
        """
        dispatcher = self._dispatcher
        if self._record.nodes and not (self.unreported or dispatcher.attached or dispatcher.settling):
            return encode_consumer_nodes(ConsumerNodesRecord(frozenset(), False))
        return None

    def on_committed(self) -> None:
        self._uncommitted_count -= 1
        self._is_growing &= self._uncommitted_count > 0
