"""RabbitMQ's terms that the HTTP API and the CLI tools share. It imports little, so that the tools start fast."""

from __future__ import annotations

from typing import Final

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
