"""Predicts which properties a message loses when the console republishes it over AMQP 0-9-1 (its "alterations")."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from brokers.adapters.amqp.amqp10 import is_converted
from brokers.adapters.amqp.client import SENDER_ROUTING_HEADERS, strip_foreign_user_id
from brokers.embedded.engine.control.republishing import ROUTING_HEADERS as ROUTING_HEADERS
from brokers.embedded.engine.core.amqp.properties import decode_properties
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from brokers.embedded.engine.core.queue.deduplication import DEDUPLICATION_HEADER as DEDUPLICATION_HEADER
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop, join_texts

Alteration = Literal["amqp10", "user_id", "routing_headers"]

PERSISTENT: Final = 2
"""The ``delivery_mode`` of a message that a durable classic queue writes to disk."""
INSPECTION_TIMEOUT_S: Final = 4.0
"""The time limit for reading the selected messages to preview an operation.

Dialogs repeat this after each input.
"""
MIN_INSPECTED_MESSAGES: Final = 10_000
"""Messages that a redrive preview inspects even after its timeout, so that warnings do not vary with load."""
CONVERSION_NOTICE: Final = gettext_noop(
    "Messages are read from RabbitMQ over AMQP 0-9-1. Any that were published with AMQP 1.0 or MQTT 5 lose "
    "properties such as subject, and not all such messages can be recognized."
)
_DESCRIPTIONS: Final[Mapping[Alteration, str]] = {
    "amqp10": gettext_noop(
        "Messages that were published with AMQP 1.0: at least %s. The console reads and republishes them with AMQP "
        "0-9-1, which drops or changes fields such as subject, group-sequence and typed IDs. Use an AMQP 1.0 "
        "client or shovel to preserve them."
    ),
    "user_id": gettext_noop(
        "Messages with the user_id of another user: at least %s. The property is removed, because RabbitMQ would "
        "reject them. Give the console's RabbitMQ user the impersonator tag to preserve it."
    ),
    "routing_headers": gettext_noop(
        "Messages with a CC or BCC header: at least %s. These headers are removed, because RabbitMQ would route "
        "copies to the queues that they name. Accept this risk if consumers do not read them."
    ),
}


def describe_alteration(alteration: Alteration, messages: int) -> str:
    """Return a warning about one change that republishing makes, with its cause and how to avoid it.

    ``messages`` is the number of affected messages.
    """
    return _(_DESCRIPTIONS[alteration]) % f"{messages:,}"


def describe_stop(alterations: Iterable[Alteration]) -> str:
    """Return the error text for a redrive or replay that stopped because the next message would lose properties."""
    return join_texts(
        " ",
        (
            _(
                "Stopped before a message that would be altered: republishing it would drop or change "
                "some of its properties. It and the later messages were not sent."
            ),
            *(describe_alteration(alteration, 1) for alteration in alterations),
            _("To proceed anyway, accept the risk (accept_risks: %s).") % "alteration",
        ),
    )


@dataclass(frozen=True, slots=True)
class ClientPublisher:
    """Predicts and applies the changes that messages need to be republished to RabbitMQ as ``user``.

    An operation's preview and its execution share this class, so they cannot differ. ``is_impersonator`` is
    called only for a message with the ``user_id`` of another user.
    """

    user: str
    is_impersonator: Callable[[], bool] = lambda: False

    def alterations(self, properties: Mapping[str, Any]) -> list[Alteration]:
        """Return the ways in which republishing would change a message with these AMQP ``properties``."""
        headers = properties.get("headers") or {}
        applies: dict[Alteration, bool] = {
            "amqp10": is_converted(properties.get("type"), headers),
            "user_id": not self._can_keep(properties.get("user_id")),
            "routing_headers": not SENDER_ROUTING_HEADERS.isdisjoint(headers),
        }
        return [alteration for alteration, is_altered in applies.items() if is_altered]

    def prepare(self, header: bytes, body_bytes: int) -> bytes:
        """Return a content header without CC and BCC, and without a ``user_id`` that RabbitMQ would reject."""
        stripped = strip_foreign_user_id(header, body_bytes, self.user)
        return rewrite_header(
            header if stripped == header or self.is_impersonator() else stripped, {}, SENDER_ROUTING_HEADERS
        )

    def _can_keep(self, user_id: object) -> bool:
        return user_id is None or user_id == self.user or self.is_impersonator()


def properties_of(header: bytes) -> dict[str, Any]:
    """Decode the properties that determine whether a message can be republished without loss or reordering."""
    properties = decode_properties(header)
    return {
        name: getattr(properties, name) for name in ("priority", "expiration", "user_id", "type", "headers")
    }


@dataclass(slots=True)
class MessageSummary:
    """Statistics of the messages selected for a redrive or replay, from which the preview derives its warnings."""

    inspected: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    """Message counts by routing key or by destination queue. May omit some messages if there are very many keys."""
    sizes: Counter[str] = field(default_factory=Counter)
    """Total body sizes in bytes, by routing key or by destination queue."""
    priorities: set[int] = field(default_factory=set)
    alterations: Counter[Alteration] = field(default_factory=Counter)
    has_deduplication_header: bool = False
    persistent: int = 0
    without_expiration: int = 0
    """The numbers of messages that are known to have ``delivery_mode`` 2, and to have no ``expiration``."""

    def add(
        self, key: str, size: int, properties: Mapping[str, Any], publisher: ClientPublisher | None
    ) -> None:
        """Add a message to the statistics. With a ``publisher``, also count how republishing would change it."""
        self.inspected += 1
        self.counts[key] += 1
        self.sizes[key] += size
        priority = properties.get("priority")
        self.priorities.add(priority if isinstance(priority, int) else 0)
        self.has_deduplication_header |= DEDUPLICATION_HEADER in (properties.get("headers") or ())
        if properties.get("delivery_mode") == PERSISTENT:
            self.persistent += 1
        if properties.get("expiration") is None:
            self.without_expiration += 1
        if publisher is not None:
            self.alterations.update(publisher.alterations(properties))
