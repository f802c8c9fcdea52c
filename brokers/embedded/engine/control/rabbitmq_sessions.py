"""Converts RabbitMQ's MQTT sessions in a definitions document to the subscriptions that this broker stores.

RabbitMQ has a queue for each client and QoS, with a binding for each subscription. No client would read such a
queue here. Its bindings move to a session queue, and the session is adopted from them (``core.metadata.mqtt``).

An ordinary queue of this broker can have the same name. So mqconsole's own definitions are never converted, and
neither is a queue that exists in the cluster or that is about to receive messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from brokers.embedded.engine import PRODUCT_NAME
from brokers.embedded.engine.control.definitions import (
    GLOBAL_PARAMETERS,
    Definitions,
    Item,
    definitions_of,
    is_section,
    items_of,
)
from brokers.embedded.engine.core.metadata.global_parameters import CLUSTER_ID
from brokers.embedded.engine.core.metadata.mqtt import Subscription, create_session_id, get_client_id
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.mqtt.messages import NO_LOCAL, RETAIN_AS_PUBLISHED
from brokers.embedded.engine.core.mqtt.topics import get_replicated_queue, is_session_queue
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPE

SESSION_QUEUE: Final = re.compile(r"mqtt-subscription-(?P<client_id>.+)qos(?P<qos>[01])", re.DOTALL)
_TOKEN: Final = "rabbitmq"  # noqa: S105  It is constant, so that a repeated import changes nothing.
_KEY_TO_FILTER: Final = str.maketrans("./*", "/.+")
_RABBITMQ_ID_PREFIX: Final = "rabbitmq-cluster-id"


def is_own_cluster_id(cluster_id: object) -> bool:
    """Return whether ``cluster_id`` identifies an mqconsole cluster. An empty ID belongs to an unknown broker."""
    return bool(cluster_id) and not str(cluster_id).startswith(_RABBITMQ_ID_PREFIX)


def is_own_export(document: Mapping[str, Any]) -> bool:
    """Return whether mqconsole has exported ``document``. Only the cluster ID shows that for release 0.9.0."""
    if document.get("product_name") == PRODUCT_NAME:
        return True
    names = (GLOBAL_PARAMETERS, "parameters")
    sections = {name: document[name] for name in names if is_section(document.get(name))}
    has_own_id = any(
        item.name == CLUSTER_ID and is_own_cluster_id(item.value)
        for item in items_of(sections, GLOBAL_PARAMETERS)
    )
    # Any policymaker can set RabbitMQ's cluster ID, so the ID must not exempt a link from its check.
    return has_own_id and not any(item.needs_approval for item in items_of(sections, "parameters"))


def match_session(item: Item) -> re.Match[str] | None:
    """Match ``SESSION_QUEUE`` against the name of a queue, or of the queue to which a binding leads."""
    if item.section == "bindings" and item.destination_type == "queue":
        return SESSION_QUEUE.fullmatch(item.destination)
    return SESSION_QUEUE.fullmatch(item.name) if item.section == "queues" else None


class SessionConverter:
    """Converts the items of one document. A queue that ``is_ordinary`` stays unchanged, with its bindings."""

    def __init__(self, definitions: Definitions, is_ordinary: Callable[[Item], bool]) -> None:
        self._is_ordinary = is_ordinary
        self._transient = {
            queue
            for queue in items_of(definitions, "queues")
            if match_session(queue) and (queue.is_auto_delete or not queue.is_durable)
        }
        """The queues of sessions that end with their connection. RabbitMQ 3.x exports them."""

    def convert(self, item: Item) -> Item | None:
        """Return the item to import in place of ``item``, or None if a session cannot have it."""
        if (match := match_session(item)) is None or self._is_ordinary(item.ends[1] if item.ends else item):
            return item
        if not self._transient.isdisjoint([item, *item.ends]):
            return None
        if not item.has_valid_key:  # The import rejects it.
            return item
        queue = get_replicated_queue(match["client_id"])
        if item.section == "queues":
            row = {"vhost": item.vhost, "name": queue, "durable": True, "auto_delete": False}
            return Item("queues", row | {"arguments": {QUEUE_TYPE: "classic"}})
        options, identifier = _read_options(item.arguments)
        binding = Subscription(
            create_session_id(match["client_id"], _TOKEN, is_persistent=True),
            item.routing_key.translate(_KEY_TO_FILTER),
            int(match["qos"]) | options,
            identifier,
            item.source,
            queue,
        ).to_binding(item.vhost)
        if Subscription.from_binding(binding) is None:
            return None
        changes = {"destination": queue, "routing_key": binding.routing_key, "arguments": binding.arguments}
        return Item("bindings", {**item.row, **changes})


def _read_options(arguments: Mapping[str, object]) -> tuple[int, int]:
    """Return the options other than the QoS, and the identifier, of an MQTT 5 subscription."""
    table = arguments.get("x-mqtt-subscription-opts")
    if not isinstance(table, Mapping):
        return 0, 0
    flags = {"no-local": NO_LOCAL, "retain-as-published": RETAIN_AS_PUBLISHED}
    identifier = table.get("id")
    options = sum(flag for name, flag in flags.items() if table.get(name))
    return options, identifier if isinstance(identifier, int) else 0


def convert_sessions(definitions: Definitions, list_ordinary: Callable[[], list[Item]]) -> Definitions:
    """Return ``definitions`` with RabbitMQ's persistent sessions converted, and without its other sessions.

    ``list_ordinary`` returns the queues to leave unchanged. It is called only if there is a session to convert.
    """
    items = items_of(definitions)
    if not any(map(match_session, items)):
        return definitions
    converter = SessionConverter(definitions, set(list_ordinary()).__contains__)
    converted = dict.fromkeys(converter.convert(item) for item in items if match_session(item))
    return definitions_of(
        [*(item for item in items if not match_session(item)), *filter(None, converted)], definitions
    )


def is_superseded(state: MetadataState, item: Item) -> bool:
    """Return whether ``item`` is a converted subscription of a client that has since connected to this cluster."""
    if item.section != "bindings" or not is_session_queue(item.destination):
        return False
    session_id = str(item.arguments.get("x-mqtt-session"))
    vhost = state.vhosts.get(item.vhost)
    session = vhost.mqtt.find(get_client_id(session_id)) if vhost and session_id.endswith(_TOKEN) else None
    return session is not None and (bool(session.connection) or session.id != session_id)
