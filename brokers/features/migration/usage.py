"""Reports the clients and messages that remain on RabbitMQ."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from brokers.adapters.interfaces.clients import Connection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX
from brokers.adapters.listing import all_rows
from brokers.adapters.types import Queue

MQTT_SESSION_PREFIX: Final = "mqtt-subscription-"


@dataclass(slots=True)
class Usage:
    """The use of one virtual host on RabbitMQ, according to its statistics."""

    messages: int = 0
    clients: list[str] = field(default_factory=list)


def list_clients(rabbitmq: Cluster) -> list[Connection]:
    """Return the connections of applications and partners."""
    return [client for client in all_rows(rabbitmq.clients().connections) if not _is_internal(client)]


def _is_internal(client: Connection) -> bool:
    # RabbitMQ's own links use direct connections. A partner's link can have the console's product name.
    is_console = client.product == "mqconsole" and not client.name.startswith(("Shovel ", "Federation link"))
    return is_console or client.protocol.startswith("Direct") or client.user.startswith(MOVE_PREFIX)


def is_drained_by_migration(queue: Queue) -> bool:
    """Return whether a migration empties ``queue``. Streams are copied, and the other exceptions stay behind."""
    is_temporary = queue.exclusive or queue.auto_delete or "x-internal-purpose" in queue.arguments
    return not (
        is_temporary or queue.type == "stream" or queue.name.startswith(("amq.", MQTT_SESSION_PREFIX))
    )


def read_usage(rabbitmq: Cluster) -> dict[str, Usage]:
    """Return the usage of each virtual host. Raises ``ClusterError``."""
    usage = {vhost.name: Usage() for vhost in rabbitmq.administration().vhosts()}
    for queue in filter(is_drained_by_migration, rabbitmq.snapshot().queues):
        usage.setdefault(queue.vhost, Usage()).messages += queue.messages or 0
    for client in list_clients(rabbitmq):
        if client.vhost in usage:  # A connection has no virtual host during its handshake.
            usage[client.vhost].clients.append(f"{client.name or client.user} ({client.peer})")
    return dict(sorted(usage.items()))
