"""The properties of nodes that the overview, the node listing and the health checks share."""

from __future__ import annotations

import platform
import ssl
from typing import Any, Final

from brokers.embedded.engine import RABBITMQ_VERSION, __version__
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.overview_rows import Listener, NodeDetails
from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.core.routing.federation import FEDERATION_UPSTREAM
from brokers.embedded.engine.core.routing.tables import TABLES
from brokers.embedded.http_api.errors import not_found
from brokers.embedded.http_api.gateway import Gateway

VERSIONS: Final = {
    "rabbitmq_version": RABBITMQ_VERSION,
    # Typed clients require both fields, and some parse the first as a version number.
    "erlang_version": "0.0.0",
    "erlang_full_version": f"No Erlang: mqconsole {__version__} on Python {platform.python_version()}",
    "crypto_lib_version": ssl.OPENSSL_VERSION,
}
EXCHANGE_TYPES: Final = [
    {"name": name, "description": f"{name} exchange", "enabled": True}
    for name in sorted(TABLES.keys() - {FEDERATION_UPSTREAM})
]
_CONTEXT_DESCRIPTIONS: Final = {"http": "RabbitMQ Management", "http/prometheus": "RabbitMQ Prometheus"}


def find_node(overview: api.Overview, name: str) -> Node:
    """Return a node from the result of the ``overview`` call. Raises ``ApiError`` 404."""
    if (node := overview.find_node(name)) is None:
        raise not_found()
    return node


def listeners_of(cluster: Gateway, details: NodeDetails) -> list[Listener]:
    """Return a node's listeners, including this process's HTTP listeners if they serve that node."""
    own = cluster.listeners if details.node == cluster.node else ()
    return [*details.listeners, *own]


def contexts(cluster: Gateway) -> list[dict[str, Any]]:
    """Return RabbitMQ's ``contexts`` list, which has one entry for each HTTP listener of the node."""
    return [
        {
            "node": cluster.node,
            "description": _CONTEXT_DESCRIPTIONS[listener.protocol.replace("https", "http")],
            "path": "/",
            "ip": listener.ip_address,
            "port": str(listener.port),
            "ssl_opts": [],
        }
        for listener in cluster.listeners
    ]
