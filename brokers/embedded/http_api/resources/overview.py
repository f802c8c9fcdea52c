"""``/api/overview``."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from brokers.embedded.engine import PRODUCT_FIELDS, RABBITMQ_VERSION
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.overview_rows import Traffic
from brokers.embedded.engine.control.rows import ConnectionDetails
from brokers.embedded.http_api.client_documents import fetch_clients
from brokers.embedded.http_api.cluster_cache import MAX_SAMPLES, SAMPLE_INTERVAL_S
from brokers.embedded.http_api.listing import item_response
from brokers.embedded.http_api.messages import Request, Response
from brokers.embedded.http_api.node_documents import EXCHANGE_TYPES, VERSIONS, contexts, listeners_of
from brokers.embedded.http_api.routing import Routes
from brokers.embedded.http_api.statistics import QueueStatistics, churn_rates, message_stats

routes = Routes()

_SAMPLE_RETENTION_S: Final = (MAX_SAMPLES - 1) * SAMPLE_INTERVAL_S
_PROPERTIES: Final = {
    **VERSIONS,
    "management_version": RABBITMQ_VERSION,
    **PRODUCT_FIELDS,
    "rates_mode": "basic",
    "sample_retention_policies": {name: [_SAMPLE_RETENTION_S] for name in ("global", "basic", "detailed")},
    "exchange_types": EXCHANGE_TYPES,
    "cluster_tags": {},
    "node_tags": {},
    "is_op_policy_updating_enabled": True,
    "statistics_db_event_queue": 0,
}


@routes.add("GET", "overview")
def get_overview(request: Request) -> Response:
    """Return the versions, totals, message rates and listeners of the cluster."""
    cluster = request.cluster
    overview = cluster.call(api.GetOverview())
    vhosts = set(filter(request.user.can_monitor, overview.exchanges))
    queues = [row for row in cluster.snapshot().queues if row.vhost in vhosts]
    traffic = cluster.call(api.GetTraffic())
    document: dict[str, Any] = {
        **_PROPERTIES,
        "cluster_name": overview.cluster.name,
        "default_queue_type": overview.default_queue_type,
        "disable_stats": request.flag("disable_stats"),
        "enable_queue_totals": request.flag("enable_queue_totals"),
        "object_totals": {
            **_client_totals(request, traffic, vhosts),
            "exchanges": sum(overview.exchanges[name] for name in vhosts),
            "queues": len(queues),
        },
    }
    if request.flag("disable_stats"):
        document["node"] = cluster.node  # As in RabbitMQ, every user gets it then.
    else:
        document["queue_totals"] = QueueStatistics.for_request(request).lengths(queues)
        document["message_stats"] = message_stats(traffic, vhosts, queues)
        document["churn_rates"] = churn_rates(traffic)
    if request.user.has_tag("monitoring"):
        document |= {"node": cluster.node, "listeners": _listeners(request), "contexts": contexts(cluster)}
    return item_response(request, document)


def _client_totals(request: Request, traffic: list[Traffic], vhosts: Collection[str]) -> dict[str, int]:
    counts = [clients for node in traffic for name, clients in node.clients.items() if name in vhosts]
    totals = {
        kind: sum(clients[kind] for clients in counts) for kind in ("connections", "channels", "consumers")
    }
    if not request.user.has_tag("monitoring"):
        own = fetch_clients(
            request.cluster,
            ConnectionDetails,
            user=request.user.name,
            needs_all_nodes=False,
        )
        totals |= {"connections": len(own), "channels": sum(row.channels or 0 for row in own)}
    return totals


def _listeners(request: Request) -> list[dict[str, Any]]:
    return [
        {
            "node": details.node,
            "protocol": listener.protocol,
            "ip_address": listener.ip_address,
            "port": listener.port,
            "tls": listener.tls,
            "socket_opts": [],
        }
        for details in request.cluster.call(api.ListNodeDetails())
        for listener in listeners_of(request.cluster, details)
    ]
