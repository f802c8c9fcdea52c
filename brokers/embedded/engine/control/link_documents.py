"""The status of shovels and federation links in RabbitMQ's terms, for the HTTP API, the CLI, events and metrics."""

from __future__ import annotations

import time
from typing import Any

from brokers.embedded.engine.control.link_rows import LinkRow


def rabbitmq_state(link: LinkRow) -> str:
    """Return the closest of RabbitMQ's states. A blocked link is not ``running``, so that monitors notice it."""
    if link.state in ("starting", "running"):
        return link.state
    if link.kind == "shovel":
        return "flow" if link.state == "blocked" else "terminated"
    return "error" if link.state in ("blocked", "error") else "shutdown"


def link_document(link: LinkRow) -> dict[str, Any]:
    """Return an item of ``/api/shovels`` or ``/api/federation-links``."""
    document = {
        "node": link.node,
        "vhost": link.vhost,
        "timestamp": time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(link.since)),
        **(_shovel_fields(link) if link.kind == "shovel" else _federation_fields(link)),
    }
    return {key: value for key, value in document.items() if value is not None}


def _reason_not_running(link: LinkRow) -> str | None:
    if link.state in ("starting", "running"):
        return None
    return link.error if link.error and link.state != "paused" else link.state


def _shovel_fields(link: LinkRow) -> dict[str, Any]:
    fields = {
        "name": link.name,
        "type": "dynamic",
        "state": rabbitmq_state(link),
        "reason": _reason_not_running(link),
        "blocked_status": link.state if link.state in ("running", "blocked") else None,
        "forwarded": link.forwarded,
        "pending": link.unacked,
        **dict.fromkeys(
            ("remaining", "remaining_unacked"), "unlimited" if link.remaining is None else link.remaining
        ),
    }
    for prefix, end in (("src", link.source), ("dest", link.destination)):
        fields |= {
            f"{prefix}_uri": end.uri,
            f"{prefix}_protocol": "amqp091",
            f"{prefix}_queue": end.queue,
            f"{prefix}_exchange": end.exchange,
            f"{prefix}_exchange_key": end.routing_key,
        }
    return fields


def _federation_fields(link: LinkRow) -> dict[str, Any]:
    return {
        "id": link.id,
        "type": link.kind,
        link.kind: getattr(link.destination, link.kind),
        f"upstream_{link.kind}": getattr(link.source, link.kind),
        "upstream": link.name,
        "uri": link.source.uri,
        "status": rabbitmq_state(link),
        "error": _reason_not_running(link),
    }
