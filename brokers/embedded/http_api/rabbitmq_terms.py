"""RabbitMQ's terms that the HTTP API and the CLI tools share. It imports little, so that the tools start fast."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

DAYS_PER_UNIT: Final = {"days": 1, "weeks": 7, "months": 30, "years": 365}
PROTOCOL_ALIASES: Final = {
    **dict.fromkeys(("amqp091", "amqp0.9.1", "amqp0-9-1", "amqp0_9_1"), "amqp"),
    **dict.fromkeys(("amqps", "amqp+tls", "amqp/tls", "amqp+ssl"), "amqp/ssl"),
    **dict.fromkeys(("http_api", "management", "management_ui", "ui"), "http"),
    **dict.fromkeys(("cli", "distribution"), "clustering"),
    **{f"{name}{tls}": f"{name}/ssl" for name in ("mqtt", "stomp") for tls in ("s", "+tls", "/tls", "+ssl")},
    **{f"web{dash}{name}": f"http/web-{name}" for name in ("mqtt", "stomp") for dash in "-_"},
    **{f"web-{name}{tls}": f"https/web-{name}" for name in ("mqtt", "stomp") for tls in ("/tls", "/ssl")},
    "prometheus": "http/prometheus",
}
"""The other names that the health checks accept for the protocol of a listener."""
MEMORY_CATEGORIES: Final = {
    "unfinished": "connection_readers",
    "outgoing": "connection_writers",
    "publishes": "quorum_queue_procs",
    "log": "quorum_ets",
    "transient": "queue_procs",
    "other": "other_system",
}
"""RabbitMQ's category for each part of ``NodeUsage.memory_parts``."""
REPLICA_COLUMNS: Final = ("Node Name", "Raft State", "Membership", "Term")
_RAFT_STATES: Final = {"learner": "follower", "down": "noproc", "fenced": "noproc"}


def replica_status(queue: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the ``REPLICA_COLUMNS`` of each replica in a queue's row."""
    return [
        {
            "Node Name": replica["node"],
            "Raft State": _RAFT_STATES.get(replica["role"], replica["role"]),
            "Membership": "promotable" if replica["role"] == "learner" else "voter",
            "Term": queue["term"],
        }
        # Until a leader has reported, only the nodes are known.
        if queue["term"] or replica["role"] != "follower"
        else {**dict.fromkeys(REPLICA_COLUMNS, "unknown"), "Node Name": replica["node"]}
        for replica in queue["replicas"]
    ]


def storage_fields(queue: Mapping[str, Any]) -> dict[str, int | None]:
    """Return RabbitMQ's fields for the ``storage`` in a queue's row. Unknown values are omitted."""
    if not (storage := queue.get("storage")):
        return {}
    is_on_disk = storage["is_on_disk"]
    fields = {
        "memory": storage["memory"],
        "message_bytes_ready": storage["ready_bytes"],
        "message_bytes_unacknowledged": storage["unacked_bytes"],
        "message_bytes_persistent": queue["bytes"] if is_on_disk else 0,
        "message_bytes_ram": 0 if is_on_disk else queue["bytes"],
        "messages_persistent": queue["messages"] if is_on_disk else 0,
        "messages_ram": 0 if is_on_disk else queue["messages"],
        "messages_ready_ram": 0 if is_on_disk else queue["ready"],
        "messages_unacknowledged_ram": 0 if is_on_disk else queue["unacked"],
        "head_message_timestamp": storage["head_timestamp"],
    }
    return {name: value for name, value in fields.items() if value is not None}
