"""Re-exports the engine's model of definitions for the console, and describes items to users."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from brokers.domain.types import Queue
from brokers.embedded.engine import PRODUCT_NAME as PRODUCT_NAME
from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.embedded.engine.control.definitions import OPERATOR_POLICY as OPERATOR_POLICY
from brokers.embedded.engine.control.definitions import SECTIONS as SECTIONS
from brokers.embedded.engine.control.definitions import Definitions as Definitions
from brokers.embedded.engine.control.definitions import Item as Item
from brokers.embedded.engine.control.definitions import Row as Row
from brokers.embedded.engine.control.definitions import compare as compare
from brokers.embedded.engine.control.definitions import definitions_of as definitions_of
from brokers.embedded.engine.control.definitions import for_backup as for_backup
from brokers.embedded.engine.control.definitions import is_section as is_section
from brokers.embedded.engine.control.definitions import items_of as items_of
from brokers.embedded.engine.control.definitions import without_link_resources as without_link_resources
from brokers.embedded.engine.control.rabbitmq_sessions import SESSION_QUEUE as SESSION_QUEUE
from brokers.embedded.engine.control.rabbitmq_sessions import is_own_cluster_id as is_own_cluster_id
from brokers.embedded.engine.control.rabbitmq_sessions import is_own_export as is_own_export
from brokers.embedded.engine.control.rabbitmq_sessions import match_session as match_session
from brokers.embedded.engine.core.links.uri import PASSWORD_MASK
from brokers.embedded.engine.core.links.uri import mask_definitions as mask_definitions
from brokers.embedded.engine.core.links.uri import mask_passwords as mask_passwords
from brokers.embedded.engine.core.links.uri import mask_value as mask_value
from brokers.embedded.engine.core.metadata.parameters import UPSTREAM_SET as UPSTREAM_SET
from brokers.embedded.engine.core.mqtt.topics import is_session_queue as is_session_queue
from brokers.text.translatable import gettext as _

MAX_LISTED_NAMES: Final = 8
"""Names listed per section; the rest are only counted."""


@dataclass(frozen=True, slots=True)
class Omission:
    """An item that the target cluster cannot fully import.

    The import skips the item if ``is_whole`` is True, and otherwise creates it without an unsupported setting.
    """

    item: Item
    reason: str
    is_whole: bool = True

    def __str__(self) -> str:
        return f"{self.item.label}: {self.reason}"


def unsupported_setting(name: str) -> str:
    return _("this cluster does not support the setting %s") % name


def missing_password(item: Item) -> Iterator[Omission]:
    """Yield an omission if ``item`` is a link with a masked password, as in an unencrypted backup."""
    if item.is_link and PASSWORD_MASK in str(item.value):
        yield Omission(
            item, _("the backup does not contain its password, so enter that again"), is_whole=False
        )


def extract_policies(items: Iterable[Item]) -> list[PolicyRow]:
    return [policy for item in items if (policy := item.policy)]


def planned_queue(
    vhost: str, name: str, arguments: Mapping[str, object], *, is_durable: bool = True
) -> Queue:
    """Return the empty queue that a declaration with ``arguments`` creates."""
    queue_type = str(arguments.get("x-queue-type", "quorum" if is_durable else "classic"))
    return Queue(vhost, name, queue_type, is_durable, arguments=arguments)


def queue_from_definition(item: Item) -> Queue:
    """Return the empty queue that the import of a queue's definition creates."""
    return planned_queue(item.vhost, item.name, item.arguments, is_durable=item.is_durable)


def short_name(item: Item) -> str:
    return f"{item.source} → {item.destination}" if item.ends else item.name or item.user


def format_items(items: Iterable[Item]) -> str:
    """Format ``items`` as "queues: mail, orders; users: ann", or return "" if there are none.

    A name that several items have, such as one in several virtual hosts, is followed by their number.
    """
    parts = []
    for section, rows in sorted(definitions_of(items).items()):
        counts = Counter(short_name(Item(section, row)) for row in rows)
        names = [name if count == 1 else f"{name} ({count:,})" for name, count in sorted(counts.items())]
        if len(names) > MAX_LISTED_NAMES:
            names[MAX_LISTED_NAMES:] = [f"+{len(names) - MAX_LISTED_NAMES:,}"]
        parts.append(f"{section}: {', '.join(names)}")
    return "; ".join(parts)
