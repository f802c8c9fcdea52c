"""Global runtime parameters: named JSON values that belong to the cluster (https://www.rabbitmq.com/docs/parameters).

The broker interprets only ``cluster_name``. It stores the others for the tools that set them.
"""

from __future__ import annotations

from typing import Final

from brokers.embedded.engine.core.messages.table_values import to_compact_json

CLUSTER_NAME: Final = "cluster_name"
CLUSTER_ID: Final = "internal_cluster_id"
"""A read-only parameter whose value is the cluster's ID."""
MAX_NAME_BYTES: Final = 255
"""The limit for a parameter's name, and for the cluster name, which is sent in every connection.start frame."""
MAX_VALUE_BYTES: Final = 256 * 1024
MAX_VALUE_DEPTH: Final = 32
"""Maximum nesting of a value. Deeper values could exceed the recursion limit on a replica."""


def check_global_parameter(name: str, value: object) -> None:
    """Raise ``ValueError`` if the parameter cannot be set to the JSON value ``value``."""
    if not _is_name(name):
        raise ValueError(f"the name of a global parameter must have 1 to {MAX_NAME_BYTES} bytes")
    if name == CLUSTER_ID:
        raise ValueError(f"the global parameter {CLUSTER_ID!r} is read-only")
    if _depth(value) > MAX_VALUE_DEPTH or len(to_compact_json(value)) > MAX_VALUE_BYTES:
        raise ValueError(
            f"the value of global parameter {name!r} must have at most {MAX_VALUE_BYTES} bytes of JSON and "
            f"{MAX_VALUE_DEPTH} levels of nesting"
        )
    if name == CLUSTER_NAME and not _is_name(value):
        raise ValueError(
            f"the cluster name must be a string of 1 to {MAX_NAME_BYTES} bytes, not {value!r:.300}"
        )


def _is_name(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value.encode()) <= MAX_NAME_BYTES


def _depth(value: object) -> int:
    depth = 0
    level = [value]
    while containers := [item for item in level if isinstance(item, list | dict)]:
        depth += 1
        level = [
            child for item in containers for child in (item.values() if isinstance(item, dict) else item)
        ]
    return depth
