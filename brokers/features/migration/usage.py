"""Reports the clients and messages that remain on RabbitMQ."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from brokers.adapters.interfaces.clients import Connection
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, LinkKey
from brokers.adapters.interfaces.topology import RESERVED_PREFIX
from brokers.adapters.listing import all_rows
from brokers.adapters.statistics import total
from brokers.domain.definition_items import SESSION_QUEUE
from brokers.domain.types import INTERNAL_PURPOSE, Queue

STAND_IN_ARGUMENT: Final = "x-mqconsole-stand-in"
"""Marks a stand-in (see ``mirror``). Brokers ignore an unknown argument when a client declares the queue again."""
_LINK_CONNECTION: Final = re.compile(
    r"Shovel (?P<shovel>.+)|Federation link (\(upstream: (?P<upstream>.+?),)?"
)


@dataclass(slots=True)
class Usage:
    """The use of one virtual host on RabbitMQ, according to its statistics."""

    messages: int | None = 0
    clients: list[str] = field(default_factory=list)


def list_clients(cluster: Cluster, vhosts: Sequence[str] | None = None) -> list[Connection]:
    """Return the connections of applications and partners to ``vhosts`` (default: all)."""

    def is_own(client: Connection) -> bool:
        if client.protocol.startswith("Direct") or client.peer.startswith("<link."):
            return True
        if (match := _LINK_CONNECTION.match(client.name)) is None:
            return client.product == "mqconsole"
        name = match["shovel"] or match["upstream"]
        shovels = cluster.shovels()
        keys = [
            LinkKey("shovel" if match["shovel"] else "federation-upstream", vhost, name)
            for vhost in vhosts or [client.vhost]
            if name
        ]
        # A partner's link can have the same name, which shows once the cluster's own link is paused.
        return any(shovels.find(key) and not shovels.is_paused(key) for key in keys)

    return [
        client
        for client in all_rows(cluster.clients().connections)
        if (vhosts is None or client.vhost in vhosts)
        and not (client.user.startswith(MOVE_PREFIX) or is_own(client))
    ]


def describe_client(client: Connection) -> str:
    return f"{client.name or client.user} ({client.peer}, {client.protocol})"


def is_private(queue: Queue) -> bool:
    """Return whether ``queue`` belongs to one connection, MQTT session or link."""
    has_reserved_name = queue.name.startswith(RESERVED_PREFIX) or bool(SESSION_QUEUE.fullmatch(queue.name))
    return queue.exclusive or has_reserved_name or INTERNAL_PURPOSE in queue.arguments


def is_stand_in(queue: Queue) -> bool:
    return STAND_IN_ARGUMENT in queue.arguments


def is_temporary(queue: Queue) -> bool:
    """Return whether ``queue`` lasts only as long as its clients, or stands in for such a queue."""
    return is_private(queue) or queue.auto_delete or is_stand_in(queue)


def is_drained_by_migration(queue: Queue) -> bool:
    """Return whether a migration empties ``queue``. Streams are copied, and the other exceptions stay behind."""
    return not (is_temporary(queue) or queue.mqtt_role or queue.type == "stream")


def count_drained_queues(cluster: Cluster, vhosts: Sequence[str]) -> list[Queue]:
    """Return the queues of ``vhosts`` that a migration empties, with confirmed totals."""
    queues = filter(is_drained_by_migration, cluster.snapshot().queues)
    counted = cluster.confirm_totals([queue for queue in queues if queue.vhost in vhosts])
    # An emptied delay queue can expire between the listing and the count.
    return [queue for queue in counted if queue.messages is not None or cluster.has_queue(queue.key)]


def read_usage(rabbitmq: Cluster) -> dict[str, Usage]:
    """Return the usage of each virtual host. Raises ``ClusterError``."""
    usage = {vhost.name: Usage() for vhost in rabbitmq.administration().vhosts()}
    for queue in filter(is_drained_by_migration, rabbitmq.snapshot().queues):
        entry = usage.setdefault(queue.vhost, Usage())
        entry.messages = total((entry.messages, queue.message_count.value))
    for client in list_clients(rabbitmq):
        if client.vhost in usage:  # A connection has no virtual host during its handshake.
            usage[client.vhost].clients.append(describe_client(client))
    return dict(sorted(usage.items()))
