"""The policy keys that each of RabbitMQ's queue types supports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from brokers.adapters.compat.definitions import MIRRORING_KEYS

_CLASSIC_KEYS: Final = MIRRORING_KEYS | {
    "max-priority",
    "queue-master-locator",
    "queue-mode",
    "single-active-consumer",
}
IN_MEMORY_KEYS: Final = frozenset({"max-in-memory-bytes", "max-in-memory-length"})
_QUORUM_KEYS: Final = IN_MEMORY_KEYS | {"dead-letter-strategy", "delivery-limit", "target-group-size"}
_STREAM_KEYS: Final = frozenset({"initial-cluster-size", "max-age", "stream-max-segment-size-bytes"})
_NON_STREAM_KEYS: Final = frozenset(
    {"dead-letter-exchange", "dead-letter-routing-key", "expires", "max-length", "message-ttl", "overflow"}
)
UNSUPPORTED_KEYS: Final[Mapping[str, frozenset[str]]] = {
    "classic": _QUORUM_KEYS | _STREAM_KEYS,
    "quorum": _CLASSIC_KEYS | _STREAM_KEYS,
    "stream": _CLASSIC_KEYS | _QUORUM_KEYS | _NON_STREAM_KEYS,
}
"""For each queue type, the policy keys that make RabbitMQ 4.2 ignore the whole policy for such a queue."""
