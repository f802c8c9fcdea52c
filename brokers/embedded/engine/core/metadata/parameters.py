"""The runtime parameters of a virtual host, which define shovels and federation. ``core.links`` interprets them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from brokers.embedded.engine.core.metadata.topology import DEFAULT_VHOST

SHOVEL: Final = "shovel"
UPSTREAM: Final = "federation-upstream"
UPSTREAM_SET: Final = "federation-upstream-set"
COMPONENTS: Final = (SHOVEL, UPSTREAM, UPSTREAM_SET)
UPSTREAM_PATTERN: Final = "federation-upstream-pattern"
FEDERATION_POLICY_KEYS: Final = (UPSTREAM, UPSTREAM_SET, UPSTREAM_PATTERN)
NO_OWNER: Final = "amq.no-owner"
"""Stands for a deleted or external user. No user can have this name, so it has no permissions."""
INTERNAL_PURPOSE: Final = "x-internal-purpose"
"""The argument that marks the private queues and exchanges of a link."""


@dataclass(frozen=True, slots=True)
class Parameter:
    vhost: str
    component: str
    name: str
    value: Any = field(repr=False, hash=False)
    """The JSON value as it was given, with passwords."""
    owner: str | None = None
    """The internal user whose permissions apply to local endpoints. None stands for an operator."""
    is_paused: bool = False
    revision: int = 0
    """Changes with the value, the owner or a restart, but not with a pause. The cluster never reuses one."""
    is_sealed: bool = False
    """True if an operator has entered a URI. The owner may then not use its credentials for anything else."""


Parameters = Mapping[tuple[str, str], Parameter]
"""Parameters by component and name."""


def stream_copy_key(queue: str) -> str:
    """Return the key of the checkpoint whose list ``copies`` has the progress of each stream into ``queue``."""
    return f"stream-copy:{queue}"


def has_same_source(checkpoint: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Return whether two checkpoints of shovels have the same ``source``, and one of their ``uris`` in common."""
    has_common_uri = not set(checkpoint.get("uris", ())).isdisjoint(other.get("uris", ()))
    return has_common_uri and checkpoint.get("source") == other.get("source")


def default_vhost(component: str, vhost: str) -> str:
    """Return the virtual host of a URI that names none, in a parameter of ``vhost``. This is RabbitMQ's rule."""
    return DEFAULT_VHOST if component == SHOVEL else vhost
