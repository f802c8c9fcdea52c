"""The RabbitMQ queue types, arguments and tags whose meaning is known. A plan names every other one.

Brokers store these names without an error even if they do not implement them. Unknown policy keys, exchange
types, limits and link settings need no list here, because the engine's validators reject them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from brokers.domain.definition_items import Item
from brokers.domain.types import Queue
from brokers.embedded.engine.core.metadata.handlers.topology import NAME_PREFIX
from brokers.embedded.engine.core.metadata.parameters import INTERNAL_PURPOSE
from brokers.embedded.engine.core.metadata.policies import ALTERNATE_EXCHANGE
from brokers.embedded.engine.core.metadata.topology import UNLIMITED_NACKS_TAG as UNLIMITED_NACKS_TAG
from brokers.embedded.engine.core.queue import arguments
from brokers.embedded.engine.core.queue.deduplication import CACHE_PERSISTENCE, CACHE_SIZE, CACHE_TTL
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT
from brokers.embedded.engine.core.routing.consistent_hash import HASH_HEADER, HASH_PROPERTY
from brokers.embedded.engine.core.routing.delayed import DELAYED_TYPE
from brokers.embedded.engine.core.routing.federation import BOUND_FROM
from brokers.embedded.engine.core.routing.tables import X_MATCH
from brokers.text.naming import queue_name

QUEUE_TYPES: Final = frozenset((*arguments.QUEUE_TYPES, "rabbit_mqtt_qos0_queue"))
QUEUE_ARGUMENTS: Final = frozenset((*arguments.QUEUE_ARGUMENTS, *arguments.DEDUPLICATION_SETTINGS)) | {
    CACHE_PERSISTENCE,
    INTERNAL_PURPOSE,
    NAME_PREFIX,
    "x-initial-cluster-size",
}
EXCHANGE_ARGUMENTS: Final = frozenset(
    (ALTERNATE_EXCHANGE, DELAYED_TYPE, HASH_HEADER, HASH_PROPERTY, CACHE_SIZE, CACHE_TTL, CACHE_PERSISTENCE)
)
BINDING_ARGUMENTS: Final = frozenset((X_MATCH, BOUND_FROM, "x-mqtt-subscription-opts", "x-binding-key"))
CONSUMER_ARGUMENTS: Final = frozenset(
    (*arguments.CONSUMER_ARGUMENTS, OFFSET_ARGUMENT, "x-stream-filter", "x-stream-match-unfiltered")
)
USER_TAGS: Final = frozenset(
    ("administrator", "monitoring", "policymaker", "management", "impersonator", "protected")
)


def describe_unknown(label: str, names: Iterable[str], known: Collection[str]) -> Iterator[str]:
    return (f"{name} ({label})" for name in names if name not in known)


def unknown_queue_arguments(queues: Iterable[Queue]) -> Iterator[str]:
    for queue in queues:
        yield from describe_unknown(queue_name(*queue.key), queue.arguments, QUEUE_ARGUMENTS)


def unknown_routing_arguments(items: Collection[Item]) -> Iterator[str]:
    """Yield the unknown arguments of the exchanges and bindings among ``items``."""
    exchanges = [item for item in items if item.section == "exchanges"]
    by_headers = {item for item in exchanges if "headers" in (item.type, item.arguments.get(DELAYED_TYPE))}
    for item in exchanges:
        yield from describe_unknown(item.label, item.arguments, EXCHANGE_ARGUMENTS)
    for item in items:
        # Any other argument of a headers exchange's binding is a header to match.
        if item.ends and item.ends[0] not in by_headers and item.source not in ("amq.headers", "amq.match"):
            yield from describe_unknown(item.label, item.arguments, BINDING_ARGUMENTS)
