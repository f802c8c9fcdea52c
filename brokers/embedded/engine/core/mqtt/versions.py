"""The order of a topic's retained messages. See docs/design/protocols.md#mqtt-and-stomp.

The queue of the retained messages keeps the value that ``Version.replaces`` selects. Subscribers get their messages
through other queues, possibly in another order. If a session may have ended with another value, its queue's leader
records a *correction*, and ``node.mqtt.corrections`` resends the current value if it differs.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from brokers.embedded.engine.core.amqp.properties import decode_selected_headers
from brokers.embedded.engine.core.amqp.table import Table

RETAINED_AT_HEADER: Final = "x-mqtt-retained-at"
"""Present if the message was published with the retain flag. Times are cluster time in Unix milliseconds."""
VERSION_HEADER: Final = "x-mqtt-version"
"""The header with the fields of a retained message's ``Version``, except for its time."""
WILL_SEQUENCE: Final = 1 << 62
MAX_SKEW_MS: Final = 500
"""The max clock skew between nodes. Timestamps that are closer than this do not give a reliable order."""
MAX_CORRECTION_AGE_MS: Final = 60_000
"""A new leader assumes that its predecessor has sent the corrections for messages older than this."""
MAX_TOPICS = 16_384
MAX_CORRECTIONS = 65_536
ITEM_BYTES: Final = 500
"""The memory in bytes of one tracked topic or pending correction."""


class Version(NamedTuple):
    at: int
    """When a node received the message or, for a will, when the connection ended. 0 if it is unknown."""
    connection: str = ""
    sequence: int = 0
    """Increases with each message of the connection, and is ``WILL_SEQUENCE`` for its will."""
    routed_at: int = 0
    subscribed_at: int = 0
    """``MqttState.subscribed_at`` when the message was routed. Later subscriptions did not get it."""

    @classmethod
    def read(cls, header: bytes) -> Version:
        headers = decode_selected_headers(header, (RETAINED_AT_HEADER, VERSION_HEADER))
        match headers.get(RETAINED_AT_HEADER), headers.get(VERSION_HEADER):
            case int(at), [str(connection), int(sequence), int(routed_at), int(subscribed_at)]:
                return cls(int(at), connection[:64], int(sequence), int(routed_at), int(subscribed_at))
            case int(at), _:
                return cls(int(at))
        return cls(0)

    def to_headers(self) -> Table:
        return {RETAINED_AT_HEADER: self.at, VERSION_HEADER: list(self[1:])}

    def has_same_source(self, other: Version) -> bool:
        return self.connection == other.connection != ""

    def follows(self, other: Version, skew_ms: int = 0) -> bool:
        """Return whether this is ``other`` or a later message, even if the clocks differ by ``skew_ms``."""
        if self.has_same_source(other):
            return self.sequence >= other.sequence
        if self == other:
            return True
        earliest = self.at - skew_ms
        return earliest > other.at if self.sequence == WILL_SEQUENCE else earliest >= other.at

    def is_late(self, stored_at: int) -> bool:
        return self.sequence == WILL_SEQUENCE or 0 < self.at < stored_at - MAX_SKEW_MS

    def replaces(self, current: Version, stored_at: int) -> bool:
        """Return whether this message is newer than ``current``. One that arrived promptly counts as newer."""
        if self.sequence == current.sequence == WILL_SEQUENCE:
            return True  # One node sends all wills, so the subscribers of a shared topic have this order too.
        return self.follows(current) or not (self.has_same_source(current) or self.is_late(stored_at))


class Correction(NamedTuple):
    seen: Version
    """The version of the session's last message."""
    stored_at: int
    is_live: bool = False
    """False if that message was a stored retained message, or if the session may have received none."""


class _Topic(NamedTuple):
    version: Version
    stored_at: int
    is_deleted: bool = False
    conflict_at: int = 0
    """The time of the latest message that has another source than ``version``."""


class RetainedOrder:
    """A queue leader's record of the newest version of recent topics, and of the corrections to send."""

    def __init__(self) -> None:
        self.now = 0
        self.on_correction: Callable[[RetainedOrder], None] = lambda order: None
        self.topics: OrderedDict[bytes, _Topic] = OrderedDict()
        self.corrections: OrderedDict[tuple[bytes, bytes], Correction] = OrderedDict()
        """The pending corrections by routing key and session, oldest first.

        An empty session stands for those that have subscribed while the message was on its way.
        """

    @property
    def memory_bytes(self) -> int:
        return ITEM_BYTES * (len(self.topics) + len(self.corrections))

    def on_value(self, key: bytes, version: Version, stored_at: int, is_deleted: bool) -> None:
        """Handle a new value in the queue of the retained messages."""
        self._store_topic(key, _Topic(version, stored_at, is_deleted))
        # A new subscription waits for the messages in transit, but only for this long.
        is_late = 0 < version.routed_at < stored_at - MAX_SKEW_MS
        self._set_correction(key, b"", Correction(version, stored_at), is_late)

    def on_copy(self, key: bytes, session: bytes, version: Version, stored_at: int, is_live: bool) -> None:
        """Handle a message in a session queue. ``is_live`` is false for a copy of a stored retained message."""
        newest, _, _, conflict_at = self.topics.get(key) or _Topic(version, stored_at)
        if version != newest and not version.has_same_source(newest):
            conflict_at = max(conflict_at, min(version.at, newest.at))
        is_newest = version.follows(newest)
        self._store_topic(key, _Topic(version if is_newest else newest, stored_at, conflict_at=conflict_at))
        is_contested = not is_newest or version.at < conflict_at + MAX_SKEW_MS
        is_uncertain = is_contested or (is_live and version.is_late(stored_at))
        self._set_correction(key, session, Correction(version, stored_at, is_live), is_uncertain)

    def forget_old_topics(self, now: int) -> None:
        """Forget the topics without recent messages. Keep deleted ones, because nothing else records a deletion."""
        for key, topic in list(self.topics.items()):
            if topic.stored_at < now - MAX_CORRECTION_AGE_MS and not topic.is_deleted:
                del self.topics[key]

    def _store_topic(self, key: bytes, topic: _Topic) -> None:
        self.topics[key] = topic
        self.topics.move_to_end(key)
        if len(self.topics) > MAX_TOPICS:
            self.topics.popitem(last=False)

    def _set_correction(self, key: bytes, session: bytes, correction: Correction, is_uncertain: bool) -> None:
        self.corrections.pop((key, session), None)
        if is_uncertain and correction.stored_at > self.now - MAX_CORRECTION_AGE_MS:
            self.add_correction(key, session, correction)
            self.on_correction(self)

    def add_correction(self, key: bytes, session: bytes, correction: Correction) -> None:
        self.corrections.setdefault((key, session), correction)
        if len(self.corrections) > MAX_CORRECTIONS:
            self.corrections.popitem(last=False)
