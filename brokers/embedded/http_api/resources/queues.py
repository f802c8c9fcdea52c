"""The GET endpoints of ``/api/queues``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.mqtt_rows import MqttSession
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.control.rabbitmq_sessions import SESSION_QUEUE
from brokers.embedded.engine.control.rows import ConnectionDetails, ConsumerDetails, Queue
from brokers.embedded.http_api.client_documents import consumer_document, fetch_clients
from brokers.embedded.http_api.errors import bad_request
from brokers.embedded.http_api.listing import item_response, list_response
from brokers.embedded.http_api.messages import Request, Response
from brokers.embedded.http_api.projection import connection_details, replica_status
from brokers.embedded.http_api.queue_documents import fetch_queue, queue_document, queue_totals
from brokers.embedded.http_api.routing import Routes
from brokers.embedded.http_api.statistics import QueueStatistics

routes = Routes()

_NO_POLICIES: Final[dict[str, Any]] = {"policy": None, "operator_policy": None}


@routes.add("GET", "queues")
@routes.add("GET", "queues/{vhost}")
def list_queues(request: Request, vhost: str | None = None) -> Response:
    """List queues. As in RabbitMQ, only administrators see virtual hosts in which they have no permissions."""
    documents = _documents(request, vhost)
    return list_response(request, documents, is_paginated=True)


@routes.add("GET", "queues/detailed")
def list_detailed_queues(request: Request) -> Response:
    """List queues, with `policy` and `operator_policy` even if they are null."""
    documents = (_NO_POLICIES | document for document in _documents(request))
    return list_response(request, documents, is_paginated=True)


@routes.add("GET", "queues/{vhost}/{name}")
def get_queue(request: Request, vhost: str, name: str) -> Response:
    """Return a queue with its consumers, or the backlog of the MQTT session that has this queue on RabbitMQ."""
    try:
        row = fetch_queue(request.cluster, vhost, name)
        statistics = _statistics(request)
    except ControlError as error:
        if error.code != NOT_FOUND or (match := SESSION_QUEUE.fullmatch(name)) is None:
            raise
        session = request.cluster.call(api.GetMqttSession(match["client_id"], vhost=vhost)).session
        return item_response(request, _session_document(session, name, has_backlog=match["qos"] == "1"))
    document = _NO_POLICIES | _document(request, row, statistics)
    if statistics is not None:
        document |= _client_details(request, row)
    return item_response(request, document)


@routes.add("GET", "queues/quorum/{vhost}/{name}/status", vhost_access="monitored")
def get_replica_status(request: Request, vhost: str, name: str) -> Response:
    """Return the Raft state of each replica of a queue."""
    row = fetch_queue(request.cluster, vhost, name)
    if not row.replicated:
        raise bad_request("classic_queue_not_supported")
    return Response(replica_status(row))


def _session_document(session: MqttSession, name: str, *, has_backlog: bool) -> dict[str, Any]:
    """Describe a session as a queue. It has one backlog, which only its queue for QoS 1 reports."""
    ready, unacked = (session.queued, session.unacked) if has_backlog else (0, 0)
    document = {"vhost": session.vhost, "name": name, "consumers": int(session.state == "connected")}
    if ready is None or unacked is None:
        return document
    return document | {
        "messages": ready + unacked,
        "messages_ready": ready,
        "messages_unacknowledged": unacked,
    }


def _statistics(request: Request) -> QueueStatistics | None:
    return None if request.flag("disable_stats") else QueueStatistics.for_request(request)


def _documents(request: Request, vhost: str | None = None) -> Iterator[dict[str, Any]]:
    rows = request.cluster.snapshot().application_queues
    statistics = _statistics(request)
    return (
        _document(request, row, statistics)
        for row in rows
        if vhost in (None, row.vhost) and request.user.can_access(row.vhost)
    )


def _document(request: Request, row: Queue, statistics: QueueStatistics | None) -> dict[str, Any]:
    document = queue_document(row, statistics)
    if statistics is None and request.flag("enable_queue_totals"):
        document |= queue_totals(row)
    return document


def _client_details(request: Request, row: Queue) -> dict[str, Any]:
    cluster = request.cluster
    consumers = (
        fetch_clients(
            cluster,
            ConsumerDetails,
            vhost=row.vhost,
            queue=row.name,
            needs_all_nodes=False,
        )
        if row.consumers
        else []
    )
    document: dict[str, Any] = {
        "consumer_details": [consumer_document(consumer) for consumer in consumers],
        "exclusive_consumer_tag": next((consumer.tag for consumer in consumers if consumer.exclusive), None),
        "single_active_consumer_tag": next(
            (consumer.tag for consumer in consumers if consumer.activity == "single_active"), None
        ),
        # RabbitMQ fills these lists only in the rates mode "detailed".
        "incoming": [],
        "deliveries": [],
    }
    if row.declaration is not None and (owner := row.declaration.owner):
        for connection in fetch_clients(cluster, ConnectionDetails, id=owner, needs_all_nodes=False):
            document["owner_pid_details"] = connection_details(connection)
    return document
