"""The meanings of "empty" in a conditional queue deletion."""

from __future__ import annotations

from enum import IntEnum


class EmptyCheck(IntEnum):
    """Which messages prevent the deletion of a queue. The values are sent between nodes."""

    NONE = 0
    """The queue is deleted with its messages."""
    ALL = 1
    """Every message, including unacknowledged ones. The control API uses this check."""
    EXCEPT_UNACKED = 2
    """Every message that no consumer holds. This is AMQP's ``if-empty``, as RabbitMQ implements it."""
