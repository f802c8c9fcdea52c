"""The format tag of stored messages (docs/design/storage.md#formats).

A stored message is a route, a header and a body. The first two bytes of the header are the tag, which says how
the rest of the header is encoded. The tag therefore stays with the message in logs, deliveries and backups.
"""

from __future__ import annotations

from enum import IntEnum

from brokers.embedded.engine.core.amqp.constants import CLASS_BASIC


class MessageFormat(IntEnum):
    """The encodings of a stored message's header."""

    AMQP_0_9_1 = CLASS_BASIC
    """A content header as the client sent it. It starts with this class ID, so a publish need not add a tag."""


def message_format(header: bytes) -> MessageFormat:
    """Return the format of a stored message. Raise ``ValueError`` if this release does not know it."""
    tag = int.from_bytes(header[:2])
    try:
        return MessageFormat(tag)
    except ValueError:
        raise ValueError(
            f"message format {tag} is unknown; use the release that stored the message"
        ) from None
