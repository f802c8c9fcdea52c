"""Topic names and filters (section 4.7), and the names of the queues that store MQTT messages."""

from __future__ import annotations

from hashlib import blake2s
from typing import Final
from zlib import crc32

MAX_TOPIC_BYTES: Final = 255
"""A topic becomes a routing key, which AMQP limits to this size."""
SHARED_PREFIX: Final = "$share/"
QUALIFIED_PREFIX: Final = "$user/"
"""Starts the client ID under which a session is stored if another user has one with the plain ID."""
SESSION_QUEUE_PREFIX: Final = "mqtt-sessions-"
REPLICATED_QUEUES: Final = tuple(f"{SESSION_QUEUE_PREFIX}{number}" for number in range(8))
"""The queues that a virtual host's persistent sessions share. Changing their number would strand messages."""
RETAINED_QUEUE: Final = "mqtt-retained"

_SWAP_SEPARATORS: Final = bytes.maketrans(b"/.", b"./")
_FILTER_TO_KEY: Final = str.maketrans("/.+", "./*")


def swap_separators(name: bytes) -> bytes:
    """Convert a topic name to a routing key, or the reverse. As in RabbitMQ, slashes and dots change places."""
    return name.translate(_SWAP_SEPARATORS)


def is_valid_topic(topic: bytes) -> bool:
    return 0 < len(topic) <= MAX_TOPIC_BYTES and is_valid_text(topic) and not (b"#" in topic or b"+" in topic)


def is_valid_text(text: bytes) -> bool:
    """Return whether ``text`` is UTF-8 without NUL characters (section 1.5.4)."""
    try:
        return "\0" not in text.decode()
    except UnicodeDecodeError:
        return False


def is_shared(topic_filter: str) -> bool:
    return topic_filter.startswith(SHARED_PREFIX)


def strip_share(topic_filter: str) -> str:
    """Return a filter without the ``$share/name/`` of a shared subscription."""
    return (
        topic_filter.removeprefix(SHARED_PREFIX).partition("/")[2]
        if is_shared(topic_filter)
        else topic_filter
    )


def is_valid_filter(topic_filter: str) -> bool:
    if is_shared(topic_filter):
        share_name = topic_filter.split("/")[1]
        if not share_name or "+" in share_name or "#" in share_name:
            return False
    levels = strip_share(topic_filter).split("/")
    return (
        levels != [""]
        and len(topic_filter.encode()) <= MAX_TOPIC_BYTES
        and "#" not in levels[:-1]
        and all(level in ("+", "#") or not ("+" in level or "#" in level) for level in levels)
    )


def to_binding_key(topic_filter: str) -> str:
    """Return a binding key that matches at least the topics of a filter. ``matches`` is exact."""
    return strip_share(topic_filter).translate(_FILTER_TO_KEY)


def matches(topic_filter: str, topic: str) -> bool:
    """Return whether a valid filter, without a share name, matches a topic."""
    if topic.startswith("$") and topic_filter[0] in "+#":
        return False
    patterns = topic_filter.split("/")
    levels = topic.split("/")
    if patterns[-1] == "#":
        patterns.pop()
        del levels[len(patterns) :]
    return len(patterns) == len(levels) and all(
        pattern in ("+", level) for pattern, level in zip(patterns, levels, strict=True)
    )


def qualify_client_id(user: str, client_id: str) -> str:
    user_hash = blake2s(user.encode("utf-8", "surrogatepass"), digest_size=10).hexdigest()
    return f"{QUALIFIED_PREFIX}{user_hash}/{client_id}"


def unqualify_client_id(client_id: str) -> str:
    """Return the ID that a session's client has sent."""
    return client_id.split("/", 2)[-1] if client_id.startswith(QUALIFIED_PREFIX) else client_id


def get_replicated_queue(name: str) -> str:
    """Return the queue of a persistent session with this client ID, or of a shared subscription's filter."""
    return REPLICATED_QUEUES[crc32(name.encode("utf-8", "surrogateescape")) % len(REPLICATED_QUEUES)]


def get_transient_queue(node_name: str) -> str:
    """Return the queue of a node's sessions that end with their connections."""
    return f"{SESSION_QUEUE_PREFIX}transient-{node_name}"


def is_session_queue(name: str) -> bool:
    return name in REPLICATED_QUEUES or name.startswith(get_transient_queue(""))


def is_mqtt_queue(name: str) -> bool:
    return name == RETAINED_QUEUE or is_session_queue(name)


def get_permission_name(client_id: str) -> str:
    """Return the queue name for which a client needs permissions in order to subscribe. It is RabbitMQ's."""
    return f"mqtt-subscription-{client_id}qos1"
