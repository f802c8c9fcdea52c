"""The adapter interface for shovels and federation upstreams, which transfer messages between brokers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote

from brokers.domain.console_queues import TASK_STREAM_PREFIXES
from brokers.domain.content import Definitions
from brokers.domain.definition_items import Item, definitions_of, items_of
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.core.links import shovel_messages
from brokers.embedded.engine.core.links.definitions import KEEP_ROUTE
from brokers.embedded.engine.core.links.uri import AmqpUri, redact_uris
from brokers.embedded.engine.core.links.uri import list_uris as list_uris
from brokers.embedded.engine.core.queue.arguments import INCLUDE_SCHEDULED
from brokers.text.translatable import gettext as _

PREFETCH: Final = 500
"""The prefetch count of a shovel. Up to this many messages can be duplicated if it is interrupted."""
MOVE_PREFIX: Final = shovel_messages.MOVE_PREFIX
"""The name prefix of all objects that the console creates for a shovel. Only its exchange outlives it."""
URI_KEYS: Final = ("src-uri", "dest-uri", "uri")
"""The keys of a definition that can contain credentials."""
Component = Literal["shovel", "federation-upstream"]


class LinkKey(NamedTuple):
    """Identifies the runtime parameter that defines a shovel or a federation upstream."""

    component: Component
    vhost: str
    name: str

    @classmethod
    def of(cls, link: Item) -> LinkKey:
        """Return the key of a definition for which ``is_link`` is true."""
        return cls("shovel" if link.component == "shovel" else "federation-upstream", link.vhost, link.name)


@dataclass(frozen=True, slots=True)
class ShovelRoute:
    """A shovel from ``queue`` to ``exchange`` that preserves routing keys.

    ``source`` and ``target`` are AMQP URIs with credentials for a remote end, and are empty for this cluster.
    """

    queue: str
    exchange: str
    """Empty if ``target_queue`` is in this cluster."""
    source: Sequence[str] = field(default=(), repr=False)
    target: Sequence[str] = field(default=(), repr=False)
    reconnect_delay_s: int = 1
    max_messages: int | None = None
    """The shovel deletes itself after transferring this number of messages. A reconnect restarts the count."""
    is_local: bool = False
    """Use the ``local`` protocol, which does not convert messages. Both ends must be in this cluster."""
    target_queue: str = ""
    """The only queue that gets the messages, with their own exchange if possible. See ``Shovels.keeps_routes``."""
    is_stream: bool = False
    """Copy the stream ``queue`` from its first message, or from where an earlier copy to ``target_queue`` ended."""
    includes_scheduled: bool = False
    """Also move the messages that ``queue`` withholds until they are due."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A client or shovel, and the queue or exchange that it publishes to or consumes from.

    Both are None if unknown.
    """

    client: str
    queue: str | None = None
    exchange: str | None = None


def invalid_uri_reason(uri: str) -> str | None:
    """Return why ``uri`` is malformed, or None. A password cannot be reliably removed from a malformed URI."""
    try:
        AmqpUri.parse(uri)
    except ValueError as error:
        return _("Invalid definition: %s.") % error
    return None


def without_credentials(value: Mapping[str, Any]) -> dict[str, Any]:
    """Return a definition for display, with each URI or list of URIs as redacted text."""
    return {key: redact_uris(item) if key in URI_KEYS else item for key, item in value.items()}


def client_name(shovel: str) -> str:
    """Return the connection name that a shovel uses."""
    return f"Shovel {shovel}"


def without_console_objects(definitions: Definitions) -> Definitions:
    """Remove the task streams, and the temporary objects that move a queue, from a definitions export.

    If restored, the shovels among them would reconnect forever. The exchanges stay, because messages name them.
    """
    kept = (item for item in items_of(definitions) if item.section == "exchanges" or not _is_own(item))
    return definitions_of(kept, definitions)


def _is_own(item: Item) -> bool:
    prefixes = (MOVE_PREFIX, *TASK_STREAM_PREFIXES)
    return any(name.startswith(prefixes) for name in (item.name, item.user, item.destination))


class Shovels(ABC):
    """Manages shovels and federation upstreams. All methods raise ``ClusterError`` and its subclasses.

    A message leaves its queue once the destination has confirmed it. Messages in flight during a connection
    failure may be duplicated.
    """

    requeues_rejected = True
    """True if a message that the destination rejects returns to the source, where it counts as a delivery."""
    keeps_state = False
    """True if a stopped shovel keeps its queue for ``src-exchange`` and its count for ``src-delete-after``."""

    @property
    def keeps_routes(self) -> bool:
        """True if the shovels support ``ShovelRoute.target_queue`` and ``is_stream``."""
        return False

    @abstractmethod
    def check(self) -> None:
        """Raise ``RequestRejected``, with instructions, if shovels are unavailable."""

    @abstractmethod
    def find(self, key: LinkKey) -> Mapping[str, Any] | None:
        """Return a definition, or None. Its URIs can contain credentials, and must not be shown or stored."""

    @abstractmethod
    def put(self, key: LinkKey, value: Mapping[str, Any]) -> None:
        """Create or replace a definition."""

    @abstractmethod
    def delete(self, key: LinkKey) -> None:
        """Delete a definition, which stops its links. Raises ``NotFound``."""

    @abstractmethod
    def restart(self, key: LinkKey) -> None:
        """Reconnect the links of a definition."""

    def invalid_reason(self, key: LinkKey, value: Mapping[str, Any]) -> str | None:
        """Return why the broker would reject a definition, or None if no reason is known."""
        return None

    def test_connection(self, key: LinkKey, value: Mapping[str, Any]) -> None:
        """Raise ``RequestRejected`` unless the broker can log in with every URI in ``value``."""
        raise RequestRejected(_("this cluster type cannot test or pause links"))

    def set_paused(self, key: LinkKey, is_paused: bool) -> None:
        raise RequestRejected(_("this cluster type cannot test or pause links"))

    def is_paused(self, key: LinkKey) -> bool:
        return False

    def describe_invalid_pause(self, key: LinkKey) -> str:
        """Return instructions if a link looks paused but ``set_paused`` rejects it, or ""."""
        return ""

    def start(self, vhost: str, name: str, route: ShovelRoute) -> None:
        """Start a shovel that runs until it is stopped, even across restarts."""
        # A URI without a host refers to the local cluster and needs no password.
        local_uris = [f"amqp:///{quote(vhost, safe='')}"]
        protocol = "local" if route.is_local else "amqp091"
        value: dict[str, Any] = {
            "src-protocol": protocol,
            "src-uri": list(route.source) or local_uris,
            "src-queue": route.queue,
            "src-delete-after": route.max_messages or "never",
            "dest-protocol": protocol,
            "dest-uri": list(route.target) or local_uris,
            "dest-add-forward-headers": False,
            "ack-mode": "on-confirm",
            "reconnect-delay": route.reconnect_delay_s,
        }
        if route.exchange:
            value["dest-exchange"] = route.exchange
        if route.target_queue:
            # A queue that a user deletes during the move must not be declared again without its arguments.
            value |= {"src-predeclared": True, "dest-predeclared": True}
            value |= {"dest-queue": route.target_queue, KEEP_ROUTE: True}
        if route.is_stream:
            value["src-consumer-args"] = {"x-stream-offset": "first"}
        elif route.includes_scheduled:
            value["src-consumer-args"] = {INCLUDE_SCHEDULED: True}
        if route.is_local:
            value["src-predeclared"] = True
        else:
            value["src-prefetch-count"] = min(PREFETCH, route.max_messages or PREFETCH)
        self.put(LinkKey("shovel", vhost, name), value)

    @abstractmethod
    def started(self, vhost: str) -> frozenset[str]:
        """Return the names of the shovels that were started and not stopped."""

    @abstractmethod
    def connected(self, vhost: str) -> frozenset[str]:
        """Return the names of the shovels that are connected at both ends."""

    def caught_up(self, vhost: str) -> frozenset[str]:
        """Return the names of the shovels that have copied their whole stream, which is idle for some seconds."""
        return frozenset()

    def stop(self, vhost: str, name: str) -> None:
        """Stop and delete a shovel. Raises ``NotFound``."""
        self.delete(LinkKey("shovel", vhost, name))

    def supports_local(self) -> bool:
        """Return whether the broker supports ``local`` shovels, which do not convert messages."""
        return False

    def local_endpoints(self, vhost: str) -> Sequence[Endpoint]:
        """Return the sources and destinations in ``vhost`` of all shovels that use the ``local`` protocol.

        Such shovels have no connection, so they cannot be disconnected, and ``max-connections`` does not apply
        to them.
        """
        return ()

    def lossy_publishers(self, vhost: str) -> Sequence[Endpoint]:
        """Return the connected publishers whose protocol has message properties that AMQP 0-9-1 lacks."""
        return ()
