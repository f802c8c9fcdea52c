"""Translates between the nodes' own names and the ``rabbit@host`` names that RabbitMQ's tools expect.

The names are derived and never stored, so the data does not depend on the host name or ``RABBITMQ_NODENAME``.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Self

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.hosts import LOOPBACK, is_ip_address

_NODE_FIELDS: Final = frozenset(
    {
        "node",
        "leader",
        "members",
        "online",
        "Node Name",
        "Node name",
        # Objects that contain such fields. Others are not searched, because they can hold an application's data.
        "items",
        "listeners",
        "contexts",
        "alarms",
        "expired",
        "consumer_details",
        "channel_details",
    }
)


@dataclass(frozen=True, slots=True)
class NodeNames:
    """The RabbitMQ-style name of each node, by its own name. Unknown names pass through unchanged."""

    by_node: Mapping[str, str]

    @classmethod
    def from_config(cls, config: ClusterConfig, environment: Mapping[str, str] = os.environ) -> Self:
        """Name this machine's first node as RabbitMQ would, and the other nodes after the same pattern."""
        prefix, _, own_host = (environment.get("RABBITMQ_NODENAME") or "rabbit").partition("@")
        is_long = environment.get("RABBITMQ_USE_LONGNAME", "").lower() in ("true", "yes", "1")
        label_count = own_host.count(".") + 1 if own_host else None if is_long else 1
        names: dict[str, str] = {}
        for node in sorted(config.nodes, key=lambda node: node.id):
            host = _host_name(is_long) if node.host == LOOPBACK else node.host
            if own_host and node.host == config.host:
                host = own_host
            elif not is_ip_address(host):
                host = ".".join(host.split(".")[:label_count])
            is_taken = f"{prefix}@{host}" in names.values()
            names[node.name] = f"{prefix}_{node.id}@{host}" if is_taken else f"{prefix}@{host}"
        return cls(names)

    def public(self, name: str) -> str:
        return self.by_node.get(name, name)

    def internal(self, name: str) -> str:
        return next((node for node, public in self.by_node.items() if public == name), name)

    def present(self, document: Any) -> Any:
        """Return a copy of a JSON document with public names in the fields that refer to nodes."""
        if isinstance(document, list):
            return [self.present(item) for item in document]
        if isinstance(document, dict):
            return document | {
                key: self._present_field(document[key]) for key in _NODE_FIELDS if key in document
            }
        return document

    def _present_field(self, value: object) -> object:
        if isinstance(value, list | tuple):
            return [self._present_field(item) for item in value]
        return self.public(value) if isinstance(value, str) else self.present(value)


@cache
def _host_name(is_long: bool) -> str:
    return socket.getfqdn() if is_long else socket.gethostname()
