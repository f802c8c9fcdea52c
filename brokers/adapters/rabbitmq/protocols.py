"""The protocols of RabbitMQ's clients, and their effect on statistics.

RabbitMQ counts publishes and deliveries on AMQP 0-9-1 channels. Clients without such a channel (AMQP 1.0, MQTT and
the stream protocol) do not appear in any ``message_stats``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from brokers.adapters.compat.releases import NATIVE_AMQP_1_0, NATIVE_MQTT_SINCE, parse_release
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import Management
from brokers.system import clock

AMQP_1_0: Final = "AMQP 1.0"
STREAM: Final = "Stream"
MAX_AGE_S: Final = 5.0
"""Cache lifetime of the connections' protocols: RabbitMQ's default statistics interval."""


def protocol_of(connection: responses.Connection | responses.ConnectionProtocol) -> str:
    """Return the usual name of a connection's protocol: RabbitMQ writes "AMQP 1-0" and "MQTT 3-1-1"."""
    name = connection.protocol or ""
    if name.endswith("0-9-1"):
        return name
    return STREAM if name == "stream" else name.replace("-", ".")


def is_channelless(protocol: str) -> bool:
    """Return True if current releases serve the protocol without AMQP 0-9-1 channels."""
    return protocol == STREAM or AMQP_1_0 in protocol or "MQTT" in protocol


@dataclass(frozen=True, slots=True)
class UncountedClients:
    """The virtual hosts that have clients whose messages RabbitMQ does not count."""

    any_queue: frozenset[str] = frozenset()
    streams_only: frozenset[str] = frozenset()

    def can_use(self, vhost: str, queue_type: str) -> bool:
        return vhost in self.any_queue or (queue_type == "stream" and vhost in self.streams_only)

    def __bool__(self) -> bool:
        return bool(self.any_queue or self.streams_only)


NO_UNCOUNTED_CLIENTS: Final = UncountedClients()


class ProtocolCache:
    """Remembers the protocol of each connection, because only the expensive list with statistics contains it."""

    def __init__(self, management: Management) -> None:
        self._api = management
        self._protocols: dict[str, str] = {}
        self._latest = NO_UNCOUNTED_CLIENTS
        self._latest_at = -math.inf

    def recent(
        self, list_connections: Callable[[], Sequence[responses.ListedConnection]], release: str
    ) -> UncountedClients:
        """Return the virtual hosts with clients that RabbitMQ's message rates omit, cached for ``MAX_AGE_S``."""
        if clock.monotonic() - self._latest_at < MAX_AGE_S:
            return self._latest
        return self.uncounted_clients(list_connections(), release)

    def uncounted_clients(
        self, connections: Sequence[responses.ListedConnection], release: str
    ) -> UncountedClients:
        """Return the virtual hosts in which ``connections`` use a protocol that RabbitMQ's message rates omit."""
        protocols = self._protocols
        if any(row.name not in protocols for row in connections):
            rows = self._api.get(list[responses.ConnectionProtocol], "connections")
            protocols = self._protocols = {
                row.name: protocol_of(row) for row in rows if row.protocol is not None
            }
        version = parse_release(release)
        any_queue = set()
        streams_only = set()
        for row in connections:
            protocol = protocols.get(row.name, "")
            if protocol == STREAM:
                streams_only.add(row.vhost)
            elif is_channelless(protocol) and version >= (
                NATIVE_MQTT_SINCE if "MQTT" in protocol else NATIVE_AMQP_1_0
            ):
                any_queue.add(row.vhost)
        self._latest = UncountedClients(frozenset(any_queue), frozenset(streams_only))
        self._latest_at = clock.monotonic()
        return self._latest
