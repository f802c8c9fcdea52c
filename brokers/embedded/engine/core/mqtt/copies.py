"""Turns a message that is routed to an MQTT session queue into one copy for each of its recipients there."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.amqp.properties import HEADERS, decode_selected_headers, property_offset
from brokers.embedded.engine.core.amqp.routes import split_route
from brokers.embedded.engine.core.amqp.table import encode_table
from brokers.embedded.engine.core.client import ConfirmSink
from brokers.embedded.engine.core.extensions import RECIPIENT
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.metadata.mqtt import MqttState, Subscription, get_client_id
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.mqtt import messages as mqtt
from brokers.embedded.engine.core.mqtt.recipients import PAGE_SUFFIX, encode_recipient_field
from brokers.embedded.engine.core.mqtt.topics import matches, strip_share, swap_separators
from brokers.embedded.engine.core.queue.deduplication import ExemptHeader
from brokers.embedded.engine.core.queue.entries import RETRY_FLAG
from brokers.embedded.engine.core.routing.budget import WorkBudget

if TYPE_CHECKING:
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy

MAX_COPIES_PER_STEP = 1024
MAX_UNCOMMITTED_BYTES = 4 << 20
"""Further copies are made after a commit, so that a large fan-out needs bounded memory and time per turn."""
MAX_CACHED_RECIPIENTS = 16_384

_REDRIVEN = "x-redriven-from"
_REPLAYED = "x-replayed-from"
_INSPECTED_HEADERS: Final = (mqtt.QOS_HEADER, mqtt.PUBLISHER_HEADER, RECIPIENT, _REDRIVEN, _REPLAYED)
_COPY_HEADERS: Final = frozenset({RECIPIENT, mqtt.DELIVERY_HEADER})


class Recipient(NamedTuple):
    name: str
    client_id: str | None
    """None for a shared subscription."""
    qos: int
    fields: bytes
    """The encoded headers that distinguish its copy."""


def build_recipient(subscriptions: Sequence[Subscription], flags: int = 0) -> Recipient:
    """Combine a recipient's subscriptions that match one message (section 3.3.4)."""
    name = subscriptions[0].recipient
    session_id = subscriptions[0].session_id
    qos = 0
    identifiers = []
    for item in subscriptions:
        qos = max(qos, item.options & mqtt.QOS_MASK)
        flags |= item.options & mqtt.RETAIN_AS_PUBLISHED
        if item.identifier and name == session_id:
            identifiers.append(item.identifier)
    is_page = flags & (mqtt.IS_RETAINED_COPY | mqtt.IS_CORRECTION) == mqtt.IS_RETAINED_COPY
    fields = encode_recipient_field(name + PAGE_SUFFIX.decode() if is_page else name)
    fields += _encode_delivery_field(qos | flags, *identifiers)
    return Recipient(name, get_client_id(session_id) if name == session_id else None, qos, fields)


@lru_cache(maxsize=32)
def _encode_delivery_field(*numbers: int) -> bytes:
    """Encode ``DELIVERY_HEADER``. A broadcast has thousands of recipients, but only a few different values."""
    return encode_table({mqtt.DELIVERY_HEADER: list(numbers)})[4:]


class HeaderTemplate:
    """Builds the content headers of the copies of messages that have the same properties."""

    __slots__ = ("_after", "_before", "_table_size")

    def __init__(self, header: bytes) -> None:
        # The empty field ensures that the header has a table.
        header = rewrite_header(header, {RECIPIENT: b"\x00V"}, _COPY_HEADERS)
        start = property_offset(header, HEADERS) or 0
        self._table_size = int.from_bytes(header[start : start + 4], "big") - 2
        end = start + 4 + self._table_size
        self._before = header[12:start]
        self._after = header[start + 4 : end] + header[end + 2 :]

    def fill(self, header: bytes, recipient: Recipient) -> bytes:
        size = (self._table_size + len(recipient.fields)).to_bytes(4, "big")
        return b"".join((header[:12], self._before, size, recipient.fields, self._after))


@dataclass(slots=True)
class _Original:
    sink: ConfirmSink | None
    tag: int
    route: bytes
    header: bytes
    body: bytes | memoryview
    template: HeaderTemplate
    recipients: Sequence[Recipient]
    unique_keys: Sequence[bytes]
    reached: set[str] | None
    is_retry: bool
    copied_count: int = 0
    answered_count: int = 0
    is_rejected: bool = False


class Copier:
    """The ``PublishCopier`` of a session queue. It adds the copies in order, and confirms a message after all."""

    def __init__(self, proxy: QueueProxy, info: QueueInfo, metadata: Metadata) -> None:
        self._proxy = proxy
        self._vhost = info.vhost
        self._metadata = metadata
        self._is_transient = info.home is not None
        self._waiting: deque[_Original] = deque()
        """The messages of which some copies are not in a batch yet."""
        self._waiting_bytes = 0
        self._unconfirmed: deque[_Original] = deque()
        self._tag = 0
        self._step_copies = 0
        self._recipients: dict[tuple[bytes, object], Sequence[Recipient]] = {}
        """The cached recipients, by route and publisher."""
        self._cached_count = 0
        self._version: tuple[object, int] = None, 0
        """The trie of subscriptions from which ``_recipients`` derives, and its version."""
        self._properties = b""
        """The latest message's content header without the body size. The next two attributes derive from it."""
        self._headers: dict[str, object] = {}
        self._template: HeaderTemplate

    def add(
        self,
        sink: ConfirmSink | None,
        tag: int,
        route: bytes,
        header: bytes,
        body: bytes | memoryview,
        unique_keys: Sequence[bytes] = (),
        reached: set[str] | None = None,
        is_retry: bool = False,
    ) -> None:
        """Publish a message like ``ProxyPublishes.add``, or like ``add_unique`` if it has keys.

        A full queue can reject only some copies. The recipients in ``reached`` get none, and those whose copy is
        stored are added to it.
        """
        if header[12:] != self._properties:
            self._template = HeaderTemplate(header)
            self._properties = header[12:]
            self._headers = decode_selected_headers(header, _INSPECTED_HEADERS)
        try:
            recipients = self._select_recipients(route, self._headers)
        except WorkLimitExceeded:
            recipients = None
        if recipients and reached:
            recipients = [item for item in recipients if item.name not in reached]
        if not recipients:
            if sink is not None:
                (sink.on_nacked if recipients is None else sink.on_acked)(tag, tag)
            return
        original = _Original(
            sink, tag, route, header, body, self._template, recipients, unique_keys, reached, is_retry
        )
        self._waiting.append(original)
        if sink is not None:
            self._unconfirmed.append(original)
        self._count_waiting(original, 1)
        self._copy()

    def has_recipient(self, route: bytes, header: bytes) -> bool:
        """Return whether ``add`` would now store a copy of a message. Raise ``WorkLimitExceeded``."""
        return bool(self._select_recipients(route, decode_selected_headers(header, _INSPECTED_HEADERS)))

    def _select_recipients(self, route: bytes, headers: dict[str, object]) -> Sequence[Recipient] | None:
        """Return the recipients of a message, or None if it must be rejected."""
        if not route[0]:
            return (
                None  # The default exchange has no subscriptions, so a confirm would hide the message's loss.
            )
        vhost = self._metadata.state.vhosts.get(self._vhost)
        if vhost is None:
            return ()
        publisher = headers.get(mqtt.PUBLISHER_HEADER)
        recipients = self._find_recipients(
            vhost.mqtt, route, publisher if isinstance(publisher, str) else None
        )
        if RECIPIENT in headers and (_REDRIVEN in headers or _REPLAYED in headers):
            # An operator repeats one recipient's copy.
            return [item for item in recipients if item.name == headers[RECIPIENT]]
        has_qos = mqtt.get_publish_qos(headers) > 0
        sessions = vhost.mqtt.sessions
        if has_qos and len(recipients) == 1 and recipients[0].qos:
            return recipients
        # QoS 0 messages are not stored for disconnected clients.
        return [
            item
            for item in recipients
            if (has_qos and item.qos)
            or item.client_id is None
            or (item.client_id in sessions and sessions[item.client_id].is_connected)
        ]

    def _find_recipients(self, state: MqttState, route: bytes, publisher: str | None) -> Sequence[Recipient]:
        if (trie := state.tries.get(self._proxy.name)) is None:
            return ()
        # One broadcast can exceed the limit, and is the most expensive to find again.
        is_full = self._cached_count > MAX_CACHED_RECIPIENTS and (route, publisher) not in self._recipients
        if self._version != (trie, trie.version) or is_full:
            self._version = (trie, trie.version)
            self._cached_count = 0
            self._recipients.clear()
        if (recipients := self._recipients.get((route, publisher))) is None:
            candidates = trie.match(split_route(route)[1:], WorkBudget())
            topic = swap_separators(route[route[0] + 2 :]).decode("utf-8", "surrogateescape")
            recipients = self._recipients[route, publisher] = _group_by_recipient(
                state, candidates, topic, publisher
            )
            self._cached_count += 4 + len(recipients)
        return recipients

    def _count_waiting(self, original: _Original, sign: int) -> None:
        """Count a waiting message toward the back-pressure, or stop doing so."""
        size = sign * (len(original.header) + len(original.body) + 256 + 64 * len(original.recipients))
        self._waiting_bytes += size
        self._proxy.publishes.count_held(size)

    @property
    def has_work(self) -> bool:
        return bool(self._waiting)

    def resume(self) -> None:
        """Start the next step. The proxy calls this once per flush."""
        self._step_copies = 0
        self._copy()

    def _copy(self) -> None:
        publishes = self._proxy.publishes
        while self._waiting and (
            publishes.backlog_bytes - self._waiting_bytes < MAX_UNCOMMITTED_BYTES
            or self._proxy.is_unavailable  # No commit will come, and the proxy limits its own buffer.
        ):
            if self._step_copies >= MAX_COPIES_PER_STEP:
                self._proxy.schedule_flush()  # Within a flush, this has no effect, but one follows the commit.
                break
            original = self._waiting[0]
            self._step_copies += 1
            recipient = original.recipients[original.copied_count]
            header = original.template.fill(original.header, recipient)
            if type(original.header) is ExemptHeader:
                header = ExemptHeader(header)
            original.copied_count += 1
            if original.copied_count == len(original.recipients):
                self._count_waiting(self._waiting.popleft(), -1)
            if original.sink is not None:
                self._tag += 1
            publishes.set_batch_flag(RETRY_FLAG if original.is_retry else 0)
            for key in original.unique_keys:
                publishes.add_next_key(key + recipient.name.encode())
            sink = None if original.sink is None else self
            publishes.add(sink, self._tag, original.route, header, original.body, True)
        publishes.set_batch_flag(0)

    def on_acked(self, first: int, last: int) -> None:
        self._on_copy_outcomes(last - first + 1, is_rejected=False)

    def on_nacked(self, first: int, last: int) -> None:
        self._on_copy_outcomes(last - first + 1, is_rejected=True)

    def missed(self, first: int, last: int) -> None:
        """Handle the copies for a deleted queue. The sessions of a transient one have ended with their node."""
        self._on_copy_outcomes(last - first + 1, is_rejected=not self._is_transient)

    def on_unavailable(self, first: int, last: int) -> bool:
        self.on_acked(first, last)
        return True

    def _on_copy_outcomes(self, count: int, *, is_rejected: bool) -> None:
        """Handle the outcome of the oldest ``count`` copies. A proxy reports outcomes in order."""
        while count:
            original = self._unconfirmed[0]
            step = min(count, len(original.recipients) - original.answered_count)
            count -= step
            if original.reached is not None and not is_rejected:
                start = original.answered_count
                original.reached.update([item.name for item in original.recipients[start : start + step]])
            original.answered_count += step
            original.is_rejected |= is_rejected
            if original.answered_count == len(original.recipients) and (sink := original.sink) is not None:
                self._unconfirmed.popleft()
                (sink.on_nacked if original.is_rejected else sink.on_acked)(original.tag, original.tag)


def _group_by_recipient(
    state: MqttState, candidates: Iterable[Subscription], topic: str, publisher: str | None
) -> list[Recipient]:
    by_recipient: dict[str, list[Subscription]] = {}
    is_reserved = topic.startswith("$")
    for subscription in candidates:
        topic_filter = subscription.topic_filter
        client_id = get_client_id(subscription.session_id)
        # The trie takes a literal "*" for a wildcard, and knows no reserved topics. Otherwise it is exact.
        is_match = not (is_reserved or "*" in topic_filter) or matches(strip_share(topic_filter), topic)
        session = state.sessions.get(client_id)
        if (
            is_match
            and (session is None or session.id == subscription.session_id)
            and not (subscription.options & mqtt.NO_LOCAL and client_id == publisher)
        ):
            by_recipient.setdefault(subscription.recipient, []).append(subscription)
    return [build_recipient(subscriptions) for subscriptions in by_recipient.values()]
