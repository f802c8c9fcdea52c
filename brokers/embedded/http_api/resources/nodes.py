"""``/api/nodes``."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

from brokers.embedded.engine import RABBITMQ_VERSION
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.core.amqp.constants import ALL_MECHANISMS
from brokers.embedded.engine.plugins import BUILT_IN_PLUGINS, active_plugins
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import Request, Response
from brokers.embedded.http_api.node_documents import EXCHANGE_TYPES, VERSIONS, contexts, find_node
from brokers.embedded.http_api.rabbitmq_terms import MEMORY_CATEGORIES
from brokers.embedded.http_api.routing import Routes
from brokers.embedded.http_api.statistics import churn_rates

routes = Routes()

_PROPERTIES: Final = {
    **VERSIONS,
    "rates_mode": "basic",
    "mem_calculation_strategy": "rss",
    "exchange_types": EXCHANGE_TYPES,
    "applications": [{"name": "rabbit", "description": "mqconsole", "version": RABBITMQ_VERSION}],
    # The plugins whose features are built in. Deployment tools check this list before they use a feature.
    "enabled_plugins": BUILT_IN_PLUGINS,
    # A minority stops serving, so the cluster cannot split into partitions that diverge.
    "partitions": [],
    # Typed clients require these Erlang statistics, and monitoring checks divide by the total.
    "proc_used": 0,
    "proc_total": 1_048_576,
    "run_queue": 0,
    # Constant in RabbitMQ 4.2 as well.
    "sockets_used": 0,
    "sockets_total": 0,
}
_UNUSED_MEMORY_CATEGORIES: Final = (
    "allocated_unused",
    "atom",
    "binary",
    "code",
    "connection_channels",
    "connection_other",
    "metadata_store",
    "metadata_store_ets",
    "metrics",
    "mgmt_db",
    "mnesia",
    "msg_index",
    "other_ets",
    "other_proc",
    "plugins",
    "quorum_queue_dlx_procs",
    "reserved_unallocated",
    "stream_queue_coordinator_procs",
    "stream_queue_procs",
    "stream_queue_replica_reader_procs",
)
"""Parts of the Erlang runtime, to which no memory is attributed. Typed clients require them."""


@routes.add("GET", "nodes", "monitoring")
def list_nodes(request: Request) -> Response:
    """List the nodes."""
    return list_response(request, _documents(request, request.cluster.call(api.GetOverview()).nodes))


@routes.add("GET", "nodes/{name}", "monitoring")
def get_node(request: Request, name: str) -> Response:
    """Return a node."""
    name = request.cluster.names.internal(name)
    (document,) = _documents(request, [find_node(request.cluster.call(api.GetOverview()), name)])
    if request.flag("memory") and document["running"]:
        document["memory"] = _memory(request, name)
    return item_response(request, document)


@routes.add("GET", "nodes/{name}/memory", "monitoring")
def get_memory(request: Request, name: str) -> Response:
    """Return the memory use of a node by category, in bytes."""
    return item_response(
        request, {"memory": _memory(request, name) if _is_up(request, name) else "not_available"}
    )


@routes.add("GET", "nodes/{name}/memory/relative", "monitoring")
def get_relative_memory(request: Request, name: str) -> Response:
    """Return the memory use of a node by category, in percent."""
    if not _is_up(request, name):
        return Response({"memory": "not_available"})
    memory = _memory(request, name)
    percentages = {
        key: math.ceil(100 * memory[key] / memory["total"]["rss"])
        for key in (*MEMORY_CATEGORIES.values(), *_UNUSED_MEMORY_CATEGORIES)
    }
    return item_response(request, {"memory": {"total": 100, **percentages}})


def _is_up(request: Request, name: str) -> bool:
    name = request.cluster.names.internal(name)
    return find_node(request.cluster.call(api.GetOverview()), name).state != "down"


def _memory(request: Request, name: str) -> dict[str, Any]:
    usage = request.cluster.call(api.GetNodeUsage(node=request.cluster.names.internal(name)))
    parts = {category: usage.memory_parts[part] for part, category in MEMORY_CATEGORIES.items()}
    return {
        **dict.fromkeys(_UNUSED_MEMORY_CATEGORIES, 0),
        **parts,
        "strategy": "rss",
        "total": dict.fromkeys(("rss", "allocated", "erlang"), usage.memory),
    }


def _documents(request: Request, nodes: Sequence[Node]) -> list[dict[str, Any]]:
    cluster = request.cluster
    details = {row.node: row for row in cluster.call(api.ListNodeDetails())}
    traffic = {row.node: row for row in cluster.call(api.GetTraffic())}
    documents = []
    for node in nodes:
        document = {
            "name": cluster.names.public(node.name),
            "type": "disc",
            "running": node.running,
            "being_drained": node.state == "draining",
        }
        if node.running:
            document |= _PROPERTIES | _resource_usage(node)
            document["contexts"] = contexts(cluster) if node.name == cluster.node else []
        if node.name in details:
            document |= {
                "enabled_plugins": active_plugins(item.protocol for item in details[node.name].listeners),
                "processors": details[node.name].processors,
                "db_dir": details[node.name].data_dir,
                "auth_mechanisms": _auth_mechanisms(details[node.name].auth_mechanisms),
            }
        if node.name in traffic:
            document |= churn_rates([traffic[node.name]])
        documents.append(document)
    return documents


def _auth_mechanisms(enabled: Sequence[str]) -> list[dict[str, Any]]:
    return [
        {"name": name, "description": f"SASL {name} authentication mechanism", "enabled": name in enabled}
        for name in ALL_MECHANISMS
    ]


def _resource_usage(node: Node) -> dict[str, Any]:
    return {
        "os_pid": str(node.pid),
        "uptime": round((node.uptime or 0) * 1000),
        "mem_used": node.memory,
        "mem_limit": node.memory_limit,
        "mem_alarm": "memory" in node.alarms,
        "disk_free": node.disk_free,
        "disk_free_limit": node.disk_limit,
        "disk_free_alarm": "disk" in node.alarms,
        "fd_used": node.files,
        "fd_total": node.files_limit,
        "io_sync_count": node.totals.get("syncs"),
        "io_sync_avg_time": node.fsync_ms,
    }
