"""The replicated state of a virtual host's MQTT clients.

A subscription is a binding to a session queue, whose arguments name the session. Backups, definitions and a standby
therefore have the subscriptions, and a session without a record is *adopted* from them.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import Struct

from brokers.embedded.engine.core.metadata.topology import Binding, BindingKey, ResourceKind
from brokers.embedded.engine.core.mqtt.topics import (
    is_session_queue,
    is_shared,
    is_valid_filter,
    qualify_client_id,
    to_binding_key,
)
from brokers.embedded.engine.core.routing.topic import TopicTrie

NEVER_EXPIRES: Final = 0xFFFF_FFFF
SESSION_BYTES: Final = 300
"""The size of a session or will without its variable parts, which counts toward the size of the topology."""
EXCHANGE_BYTES: Final = 100
"""The size that each unfinished QoS 2 handshake adds to the size of the topology."""

_SESSION = "x-mqtt-session"
_FILTER = "x-mqtt-filter"
_OPTIONS = "x-mqtt-options"
_IDENTIFIER = "x-mqtt-id"
_USER: Final = "x-mqtt-user"
_PERSISTENT_SEPARATOR = "#"
_TRANSIENT_SEPARATOR = "~"
_TOKEN_LENGTH: Final = 8
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


def create_session_id(client_id: str, token: str, *, is_persistent: bool) -> str:
    """Return the ID of a new session. The random ``token`` keeps an earlier session's messages from reaching it."""
    return (
        client_id + (_PERSISTENT_SEPARATOR if is_persistent else _TRANSIENT_SEPARATOR) + token[:_TOKEN_LENGTH]
    )


def get_client_id(session_id: str) -> str:
    return session_id[: -_TOKEN_LENGTH - 1]


def is_persistent(session_id: str) -> bool:
    """Return whether a session was created with an expiry interval, and so has a replicated queue."""
    return session_id[-_TOKEN_LENGTH - 1 :].startswith(_PERSISTENT_SEPARATOR)


def get_bound_session(binding: Binding) -> str | None:
    """Return the session ID in a binding's arguments, without validating the rest of the subscription."""
    session_id = binding.arguments.get(_SESSION)
    return session_id if isinstance(session_id, str) and is_session_queue(binding.destination) else None


class Subscription(NamedTuple):
    session_id: str
    topic_filter: str
    options: int
    """The QoS, No Local and Retain As Published, as in SUBSCRIBE."""
    identifier: int
    exchange: str
    queue: str
    user: str = ""
    """The user who owns the session. It is needed to rebuild the session from its bindings."""

    @property
    def recipient(self) -> str:
        """The name under which ``queue`` holds the subscription's messages."""
        return self.topic_filter if is_shared(self.topic_filter) else self.session_id

    @property
    def checksum(self) -> int:
        return crc32(self.topic_filter.encode())

    def to_binding(self, vhost: str) -> Binding:
        arguments = {_SESSION: self.session_id, _FILTER: self.topic_filter, _OPTIONS: self.options}
        if self.identifier:
            arguments[_IDENTIFIER] = self.identifier
        if self.user:
            arguments[_USER] = self.user
        key = to_binding_key(self.topic_filter)
        return Binding(vhost, self.exchange, ResourceKind.QUEUE, self.queue, key, arguments)

    @classmethod
    def from_binding(cls, binding: Binding) -> Subscription | None:
        """Return the subscription that a binding stands for, or None for any other binding."""
        if not is_session_queue(binding.destination):
            return None
        match [binding.arguments.get(name, 0) for name in (_SESSION, _FILTER, _OPTIONS, _IDENTIFIER)]:
            case [str(session_id), str(topic_filter), int(options), int(identifier)]:
                # A boolean equals an integer, so its binding would otherwise stand for the same subscription.
                subscription = cls(
                    session_id,
                    topic_filter,
                    int(options),
                    int(identifier),
                    binding.source,
                    binding.destination,
                    str(binding.arguments.get(_USER, "")),
                )
                is_valid = (
                    0 <= options < 1 << 4
                    and 0 <= identifier < 1 << 28
                    and not _SURROGATE.search(session_id + topic_filter)
                    and is_valid_filter(topic_filter)
                    and subscription.to_binding(binding.vhost).key == binding.key
                )
                return subscription if is_valid else None
        return None


class Will(Struct, frozen=True, array_like=True, gc=False):
    id: str
    """The ID of the connection that has set the will."""
    user: str
    """The internal user whose permissions apply, or empty if they were only checked at the login."""
    exchange: str
    topic: bytes
    payload: bytes
    qos: int
    is_retained: bool
    properties: bytes
    """The will's properties in MQTT's encoding, without the length prefix."""
    delay_s: int
    owner: str = ""
    """The user of the connection, toward whose limits the will counts."""
    ended_at: int = 0
    """When the connection ended (ms). A retained value that was published later is newer than the will."""

    @property
    def size(self) -> int:
        return SESSION_BYTES + len(self.topic) + len(self.payload) + len(self.properties)


class Exchanges(Struct, frozen=True, array_like=True, gc=False):
    """The state of a session's unfinished QoS 2 exchanges. See ``core.mqtt.publishes`` and ``deliveries``."""

    received: tuple[tuple[int, bool, tuple[int, ...]], ...] = ()
    """For each message that awaits PUBREL: its packet identifier, whether it is stored, and its generations."""
    generation: int = 0
    open_generations: tuple[int, ...] = ()
    released: tuple[tuple[int, int, int], ...] = ()
    """The packet identifier, queue position and checksum of each delivery for which PUBREL may have been sent."""

    @property
    def size(self) -> int:
        return EXCHANGE_BYTES * (len(self.received) + len(self.released))


NO_EXCHANGES: Final = Exchanges()


class Session(Struct, frozen=True, array_like=True, gc=False):
    id: str
    connection: str = ""
    """The ID of the latest connection, or empty for an *adopted* session: one rebuilt from its bindings."""
    is_connected: bool = False
    user: str = ""
    expiry_s: int = 0
    changed_at: int = 0
    """When the client connected or disconnected, in cluster time (ms). 0 for a session without a record."""
    salt: str = ""
    """Keeps the deduplication keys of QoS 2 messages unique, because an adopted session counts from 0 again."""
    will: Will | None = None
    exchanges: Exchanges = NO_EXCHANGES
    retained_filters: tuple[int, ...] = ()
    """The checksums of the acknowledged topic filters whose retained messages are not all queued yet."""
    retained_after: str = ""
    """The last routing key that was examined for the first of ``retained_filters``, in hexadecimal."""
    subscribed_at: int = 0
    """``MqttState.subscribed_at`` after the session's latest subscription that asked for retained messages."""
    is_ended: bool = False
    """True while the subscriptions of an ended session are being removed. It can never be resumed."""

    @property
    def size(self) -> int:
        size = SESSION_BYTES + len(self.id) + self.exchanges.size + 8 * len(self.retained_filters)
        return size + (self.will.size if self.will else 0)

    @property
    def expires_at(self) -> int | None:
        """The time (ms) at which the session ends, or None while it is connected or if it never expires."""
        if self.is_ended:
            return 0
        if self.is_connected or self.expiry_s == NEVER_EXPIRES:
            return None
        return self.changed_at + 1000 * self.expiry_s

    @property
    def will_due_at(self) -> int | None:
        return None if self.is_connected or self.will is None else self.changed_at + 1000 * self.will.delay_s


class MqttState:
    """Sessions and wills by client ID, and indexes of the subscriptions."""

    def __init__(self) -> None:
        self.sessions: dict[str, Session] = {}
        self.due_wills: dict[str, tuple[Will, ...]] = {}
        """The wills that must be published, oldest first."""
        self.subscribed_at = 0
        """The time (ms) of the latest subscription that asked for retained messages. Each one increases it."""
        self.size = 0
        self.size_by_user: dict[str, int] = {}
        """The bytes of each user's sessions, wills and subscriptions. Those without a record belong to ``""``."""
        self._subscription_bytes: dict[str, int] = {}
        """The total size of each client's subscriptions, by client ID."""
        self._members: dict[str, dict[Subscription, None]] = {}
        """The subscriptions of each shared recipient, oldest first."""
        self.subscriptions: dict[str, dict[Subscription, int]] = {}
        """The sizes of the subscriptions by client ID. After a restore, they can belong to a replaced session."""
        self.tries: dict[str, TopicTrie[Subscription]] = {}
        """The topic trie of the subscriptions in each session queue."""
        self.recipients: dict[str, int] = {}
        """The number of subscriptions of each recipient."""
        self._by_binding: dict[BindingKey, Subscription] = {}
        """The subscription of each binding, cached to avoid parsing the bindings again."""

    def find(self, client_id: str) -> Session | None:
        """Return a client's session, even if only its subscriptions are known."""
        if client_id in self.sessions:
            return self.sessions[client_id]
        subscription = next(iter(self.subscriptions.get(client_id, ())), None)
        return None if subscription is None else Session(subscription.session_id, user=subscription.user)

    def resolve_client_id(self, user: str, client_id: str) -> str:
        """Return the client ID under which the session of a user's client is stored. Each user has its own."""
        qualified = qualify_client_id(user, client_id)
        if qualified in self.due_wills or self.find(qualified) is not None:
            return qualified
        session = self.find(client_id)
        wills = self.due_wills.get(client_id)
        owner = session.user if session is not None else wills[0].owner if wills else ""
        return client_id if owner in ("", user) else qualified

    def get_client_ids(self) -> Collection[str]:
        return {**self.sessions, **self.subscriptions, **self.due_wills}.keys()

    def get_subscriptions(self, session_id: str) -> dict[str, Subscription]:
        """Return a session's subscriptions by topic filter."""
        subscriptions = self.subscriptions.get(get_client_id(session_id), ())
        return {item.topic_filter: item for item in subscriptions if item.session_id == session_id}

    def has_recipient(self, recipient: str) -> bool:
        session = self.sessions.get(get_client_id(recipient))
        return recipient in self.recipients or (session is not None and session.id == recipient)

    def find_user(self, recipient: str) -> str:
        """Return the user of a session or of the oldest member of a shared subscription, or "" if unknown."""
        members = self._members.get(recipient)
        session = self.sessions.get(get_client_id(next(iter(members)).session_id if members else recipient))
        return session.user if session is not None and (members or session.id == recipient) else ""

    def store(self, client_id: str, session: Session | None) -> None:
        """Replace a client's session, or remove it if ``session`` is None."""
        for sign, item in ((-1, self.sessions.pop(client_id, None)), (1, session)):
            size = item.size if item else 0
            self.size += sign * size
            size += self._subscription_bytes.get(client_id, 0)
            _add(self.size_by_user, item.user if item else "", sign * size)
        if session is not None:
            self.sessions[client_id] = session

    def store_due_wills(self, client_id: str, wills: tuple[Will, ...]) -> None:
        for sign, items in ((-1, self.due_wills.pop(client_id, ())), (1, wills)):
            for will in items:
                self.size += sign * will.size
                _add(self.size_by_user, will.owner, sign * will.size)
        if wills:
            self.due_wills[client_id] = wills

    def forget_sessions(self) -> None:
        """Remove all records. Outdated QoS 2 state would make a session drop new messages as duplicates."""
        self.sessions = {}
        self.due_wills = {}
        self.size = 0
        self.size_by_user = {}
        _add(self.size_by_user, "", sum(self._subscription_bytes.values()))

    def _charge_subscription(self, client_id: str, size: int) -> None:
        session = self.sessions.get(client_id)
        _add(self._subscription_bytes, client_id, size)
        _add(self.size_by_user, session.user if session else "", size)

    def on_bound(self, key: BindingKey, binding: Binding, size: int) -> None:
        if (subscription := Subscription.from_binding(binding)) is not None:
            client_id = get_client_id(subscription.session_id)
            self._by_binding[key] = subscription
            self.subscriptions.setdefault(client_id, {})[subscription] = size
            self._charge_subscription(client_id, size)
            self.tries.setdefault(subscription.queue, TopicTrie()).add(binding.routing_key, subscription)
            self.recipients[subscription.recipient] = self.recipients.get(subscription.recipient, 0) + 1
            if is_shared(subscription.topic_filter):
                self._members.setdefault(subscription.recipient, {})[subscription] = None

    def on_unbound(self, key: BindingKey, binding: Binding) -> None:
        if (subscription := self._by_binding.pop(key, None)) is None:
            return
        client_id = get_client_id(subscription.session_id)
        self._charge_subscription(client_id, -self.subscriptions[client_id].pop(subscription))
        if not self.subscriptions[client_id]:
            del self.subscriptions[client_id]
        self.tries[subscription.queue].remove(binding.routing_key, subscription)
        self._members.get(subscription.recipient, {}).pop(subscription, None)
        self.recipients[subscription.recipient] -= 1
        if not self.recipients[subscription.recipient]:
            del self.recipients[subscription.recipient]
            self._members.pop(subscription.recipient, None)


def _add(sizes: dict[str, int], name: str, delta: int) -> None:
    sizes[name] = sizes.get(name, 0) + delta
    if not sizes[name]:
        del sizes[name]
