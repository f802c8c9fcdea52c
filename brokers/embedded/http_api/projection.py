"""Projects queues and clients to RabbitMQ's fields, for both the management API and the command line tools.

The callers add what only their interface has, and format field tables, which are still in the control API's
encoding. This module imports little, so that the tools start fast.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError, validate
from brokers.embedded.engine.control.rows import (
    ChannelDetails,
    ClientDetails,
    ConnectionDetails,
    ConsumerDetails,
    Queue,
    Replica,
)
from brokers.embedded.engine.control.statistics import list_statistics

Document = dict[str, Any]
"""An object of RabbitMQ's JSON, or a row of a tool's table."""

QUEUE_STATISTICS: Final[Mapping[str, str]] = {
    name: field for field, statistic in list_statistics(Queue).items() for name in statistic.rabbitmq_names
}
"""The attribute of ``Queue`` that holds each of RabbitMQ's statistics."""
REPLICA_COLUMNS: Final = ("Node Name", "Raft State", "Membership", "Term")
_RAFT_STATES: Final = {"learner": "follower", "down": "noproc", "fenced": "noproc"}
_CLIENT_KINDS: Final[Mapping[type, api.ClientKind]] = {
    ConnectionDetails: "connections",
    ChannelDetails: "channels",
    ConsumerDetails: "consumers",
}

# -- queues -------------------------------------------------------------------------------------------


def queue_properties(queue: Queue) -> Document:
    """Return the fields of a queue that are not statistics."""
    online = [replica.node for replica in queue.replicas if replica.present]
    document: Document = {
        "name": queue.name,
        "vhost": queue.vhost,
        "type": queue.declared_type,
        "durable": queue.durable,
        "auto_delete": queue.auto_delete,
        "exclusive": queue.exclusive,
        "arguments": queue.arguments,
        "node": queue.leader or next(iter(online + queue.members), None),
        "state": queue_state(queue),
        "policy": queue.policy,
        "operator_policy": queue.operator_policy,
        "effective_policy_definition": {}
        if queue.declaration is None
        else queue.declaration.policy_definition,
    }
    if queue.declared_type != "classic":
        document |= {"leader": queue.leader, "members": queue.members, "online": online}
    return document


def queue_state(queue: Queue) -> str:
    """Convert a queue's state to RabbitMQ's name for it. A queue that is electing a leader counts as running."""
    if queue.state == "no-quorum":
        return "minority" if queue.online_replica_count else "down"
    return "crashed" if queue.state == "fenced" else "running"


def queue_statistics(queue: Queue) -> Document:
    """Return the statistics of a queue. As in RabbitMQ, one that is unknown is omitted, and is not 0."""
    if queue.messages is None:
        return {}
    document = {name: getattr(queue, field) for name, field in QUEUE_STATISTICS.items()}
    document |= _storage_fields(queue)
    document |= {"messages_ready": count_ready(queue)}
    if queue.leader is None:
        document |= {"consumers": None}
    elif queue.consumer_utilisation is None:  # RabbitMQ reports 0 for a queue without consumers.
        document |= {"consumer_utilisation": 0, "consumer_capacity": 0}
    return {name: value for name, value in document.items() if value is not None}


def count_ready(queue: Queue) -> int | None:
    """Return RabbitMQ's ``messages_ready``, which includes all messages of a stream."""
    return queue.depth if queue.ready is None else queue.ready


def _storage_fields(queue: Queue) -> Document:
    if (storage := queue.storage) is None:
        return {}
    is_on_disk = storage.is_on_disk
    return {
        "memory": storage.memory,
        "message_bytes_ready": storage.ready_bytes,
        "message_bytes_unacknowledged": storage.unacked_bytes,
        "message_bytes_persistent": queue.bytes if is_on_disk else 0,
        "message_bytes_ram": 0 if is_on_disk else queue.bytes,
        "messages_persistent": queue.depth if is_on_disk else 0,
        "messages_ram": 0 if is_on_disk else queue.depth,
        "messages_ready_ram": 0 if is_on_disk else queue.ready,
        "messages_unacknowledged_ram": 0 if is_on_disk else queue.unacked,
        "head_message_timestamp": storage.head_timestamp,
    }


def replica_status(queue: Queue) -> list[Document]:
    """Return the ``REPLICA_COLUMNS`` of each replica of a queue."""
    return [_replica_status(replica, queue.term) for replica in queue.replicas]


def _replica_status(replica: Replica, term: int) -> Document:
    if not term and replica.role == "follower":  # Until a leader has reported, only the nodes are known.
        return {**dict.fromkeys(REPLICA_COLUMNS, "unknown"), "Node Name": replica.node}
    return {
        "Node Name": replica.node,
        "Raft State": _RAFT_STATES.get(replica.role, replica.role),
        "Membership": "promotable" if replica.role == "learner" else "voter",
        "Term": term,
    }


# -- clients ------------------------------------------------------------------------------------------


def list_client_details[Details: ClientDetails](
    call: Callable[[api.ListClientDetails], api.ClientBatch],
    kind: type[Details],
    *,
    silence_error: Callable[[str], ControlError] | None,
    **filters: str,
) -> list[Details]:
    """Fetch all pages of the connections, channels or consumers that match the ``filters`` of the command.

    If a node does not respond, raise ``silence_error``, or omit its clients if that is None.
    """
    command = validate({"kind": _CLIENT_KINDS[kind], **filters}, api.ListClientDetails)
    clients: list[Details] = []
    while True:
        batch = call(command)
        if silence_error is not None and batch.silent:
            raise silence_error(f"{', '.join(batch.silent)} did not list its {command.kind}; try again")
        with api.as_malformed_result(command.method):
            clients += [validate(row, kind) for row in batch.rows]
        if not batch.next:
            return clients
        command.after = batch.next


def _parse_endpoints(address: str) -> list[tuple[str, int]]:
    """Return the host and port of the client, and those of the node."""
    if " -> " not in address:  # The local end of a shovel or federation link has no socket.
        return [("unknown", 0)] * 2
    parts = (endpoint.rpartition(":") for endpoint in address.split(" -> "))
    return [(host, int(port)) for host, _, port in parts]


def connection_name(client: ClientDetails) -> str:
    if " -> " not in client.address:
        return client.address
    return " -> ".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        for host, port in _parse_endpoints(client.address)
    )


def address_of(name: str) -> str:
    """Convert a RabbitMQ connection name to the control API's ``address`` by removing its IPv6 brackets."""
    return name.replace("[", "").replace("]", "")


def connection_details(client: ClientDetails) -> Document:
    """Return RabbitMQ's ``connection_details`` object: the connection name, peer host and peer port."""
    host, port = _parse_endpoints(client.address)[0]
    return {"name": connection_name(client), "peer_host": host, "peer_port": port}


def connection_fields(connection: ConnectionDetails) -> Document:
    host, port = _parse_endpoints(connection.address)[1]
    tls_version, cipher = connection.tls_session or (None, None)
    return {
        **connection_details(connection),
        **_owner(connection),
        "host": host,
        "port": port,
        "protocol": connection.protocol,
        "state": connection.state,
        "auth_mechanism": connection.mechanism,
        "ssl": connection.tls,
        "ssl_protocol": tls_version and tls_version.lower(),
        "ssl_cipher": cipher,
        # Nodes do not report these TLS details. RabbitMQ also uses null for a detail that it does not know.
        **dict.fromkeys(
            ("ssl_hash", "ssl_key_exchange", "peer_cert_subject", "peer_cert_issuer", "peer_cert_validity")
        ),
        "timeout": connection.heartbeat,
        "frame_max": connection.frame_max,
        "channel_max": connection.channel_max,
        "channels": connection.channels,
        "connected_at": None if connection.connected_at is None else round(connection.connected_at * 1000),
        "client_properties": connection.client_properties,
        "send_pend": connection.unsent_bytes,
        "recv_oct": connection.received_bytes,
        "send_oct": connection.sent_bytes,
    }


def channel_fields(channel: ChannelDetails) -> Document:
    return {
        **_owner(channel),
        "name": f"{connection_name(channel)} ({channel.number})",
        "number": channel.number,
        "state": "running",
        "confirm": channel.confirms,
        "transactional": channel.transactional,
        "prefetch_count": channel.prefetch,
        "global_prefetch_count": channel.shared_prefetch,
        "consumer_count": channel.consumers,
        "messages_unacknowledged": channel.unacked,
        "messages_unconfirmed": channel.unconfirmed,
        "messages_uncommitted": channel.uncommitted_messages,
        "acks_uncommitted": channel.uncommitted_acks,
    }


def consumer_fields(consumer: ConsumerDetails) -> Document:
    return {
        "consumer_tag": consumer.tag,
        "ack_required": not consumer.no_ack,
        "exclusive": consumer.exclusive,
        "active": consumer.activity != "waiting",
        "activity_status": consumer.activity,
        "prefetch_count": consumer.prefetch,
        "consumer_timeout": consumer.timeout_ms or 0,
        "arguments": consumer.arguments,
    }


def _owner(client: ClientDetails) -> dict[str, str]:
    return {
        "node": client.node,
        "vhost": client.vhost,
        "user": client.user,
        "user_who_performed_action": client.user,
    }
