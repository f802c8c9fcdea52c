"""``/api/health/checks`` and ``/api/healthchecks/node``. A check that fails responds with status 503."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.overview_rows import Listener
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.quorum import PlannedStop
from brokers.embedded.engine.control.rows import Node, Queue
from brokers.embedded.engine.control.waits import SITE_HELD
from brokers.embedded.http_api.errors import bad_request
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.listing import filter_by_pattern
from brokers.embedded.http_api.messages import Request, Response
from brokers.embedded.http_api.node_documents import find_node, listeners_of
from brokers.embedded.http_api.queue_documents import replicated_queues
from brokers.embedded.http_api.rabbitmq_terms import DAYS_PER_UNIT, PROTOCOL_ALIASES
from brokers.embedded.http_api.routing import Routes

routes = Routes()

_INTEGER: Final = re.compile("-?[0-9]{1,9}")
_LEADERLESS: Final = "health/checks/quorum-queues-without-elected-leaders"


def _passed(**fields: object) -> Response:
    return Response({"status": "ok", **fields})


def _failed(reason: str, **fields: object) -> Response:
    return Response({"status": "failed", "reason": reason, **fields}, HTTPStatus.SERVICE_UNAVAILABLE)


# -- alarms -------------------------------------------------------------------------------------------


@routes.add("GET", "health/checks/alarms")
def check_alarms(request: Request) -> Response:
    """Check that no node has a resource alarm or waits for the standby. Probes use the checks of a single node."""
    nodes = request.cluster.call(api.GetOverview()).nodes
    if any(node.awaits_standby for node in nodes) and not any(node.alarms for node in nodes):
        return _failed(SITE_HELD, alarms=[])
    if not any(node.alarms for node in nodes):
        request.cluster.require_majority()
    return _check_alarms(nodes, "in the cluster")


@routes.add("GET", "health/checks/local-alarms")
def check_local_alarms(request: Request) -> Response:
    """Check that this node has no resource alarm."""
    return _check_alarms(
        [find_node(request.cluster.call(api.GetOverview()), request.cluster.node)], "on the node"
    )


def _check_alarms(nodes: Sequence[Node], scope: str) -> Response:
    alarms = [{"node": node.name, "resource": resource} for node in nodes for resource in node.alarms]
    return _failed(f"There are alarms in effect {scope}", alarms=alarms) if alarms else _passed()


# -- listeners ----------------------------------------------------------------------------------------


def _listeners(request: Request) -> list[Listener]:
    return listeners_of(request.cluster, request.cluster.call(api.GetOverview()).local)


@routes.add("GET", "health/checks/port-listener/{port}")
def check_port(request: Request, port: str) -> Response:
    """Check that the node listens on a port."""
    if not _INTEGER.fullmatch(port):
        raise bad_request("Invalid port")
    ports = sorted({listener.port for listener in _listeners(request)})
    if int(port) in ports:
        return _passed(port=int(port))
    return _failed("No active listener", missing=int(port), ports=ports)


@routes.add("GET", "health/checks/protocol-listener/{protocols}")
def check_protocols(request: Request, protocols: str) -> Response:
    """Check that the node has a listener for each of the comma-separated protocols."""
    active = sorted({listener.protocol for listener in _listeners(request)})
    requested = {PROTOCOL_ALIASES.get(name, name) for name in protocols.lower().split(",")}
    if missing := sorted(requested.difference(active)):
        return _failed("No active listener", missing=missing, protocols=active)
    return _passed(protocols=active)


@routes.add("GET", "health/checks/certificate-expiration/{within}/{unit}")
def check_certificates(request: Request, within: str, unit: str) -> Response:
    """Check that no listener's certificate expires within the given time."""
    if not _INTEGER.fullmatch(within):
        raise bad_request("Invalid expiration value.")
    if unit.lower() not in DAYS_PER_UNIT:
        raise bad_request(f"Time unit not recognised. Supported units: {', '.join(DAYS_PER_UNIT)}.")
    deadline = time.time() + int(within) * DAYS_PER_UNIT[unit.lower()] * 86_400
    expiring = [
        {
            "node": request.cluster.node,
            "protocol": listener.protocol,
            "interface": listener.ip_address,
            "port": listener.port,
            "certfile": listener.certificate_file,
            "certfile_expires_on": [f"{datetime.fromtimestamp(expires_at, UTC):%Y-%m-%d %H:%M:%S}"],
        }
        for listener in _listeners(request)
        if (expires_at := listener.certificate_expires_at) is not None and expires_at <= deadline
    ]
    return _failed("Certificates expiring", expired=expiring) if expiring else _passed()


# -- the node -----------------------------------------------------------------------------------------


def _unavailable_reason(overview: api.Overview, name: str) -> str | None:
    """Return the reason why a node cannot serve clients, or None if it can."""
    node = find_node(overview, name)
    if not node.running:
        return f"{name} is {node.state}"
    if node.isolated or overview.metadata.state == "no-quorum":
        return f"{name} cannot reach a majority of the cluster's nodes"
    return None


def _service_problem(overview: api.Overview, name: str) -> str | None:
    is_draining = find_node(overview, name).state == "draining"
    return _unavailable_reason(overview, name) or (
        f"{name} is in maintenance mode or shutting down" if is_draining else None
    )


@routes.add("GET", "health/checks/is-in-service")
def check_in_service(request: Request) -> Response:
    """Check that the node is in service."""
    problem = _service_problem(request.cluster.call(api.GetOverview()), request.cluster.node)
    return _passed() if problem is None else _failed(problem)


@routes.add("GET", "health/checks/below-node-connection-limit")
def check_connection_limit(request: Request) -> Response:
    """Check that the node is below its connection limit."""
    return _check_connection_limit(request.cluster.call(api.GetOverview()), request.cluster.node)


def _check_connection_limit(overview: api.Overview, name: str) -> Response:
    connections = find_node(overview, name).connections or 0
    limit = overview.local.connections_limit
    if connections >= limit:
        return _failed("node connection limit is reached", connections=connections, limit=limit)
    return _passed()


@routes.add("GET", "health/checks/ready-to-serve-clients")
def check_ready(request: Request) -> Response:
    """Check that the node can accept clients."""
    overview = request.cluster.call(api.GetOverview())
    name = request.cluster.node
    if (problem := _service_problem(overview, name)) is not None:
        return _failed(problem)
    if not any(listener.protocol.startswith("amqp") for listener in overview.local.listeners):
        return _failed(f"{name} has no active AMQP listener")
    return _check_connection_limit(overview, name)


@routes.add("GET", "health/checks/active-site", "anonymous")
def check_active_site(cluster: Gateway) -> Response:
    """Check that this site serves clients: it is the primary, and its lag limit does not block it."""
    try:
        status = cluster.call(api.StandbyStatus())
    except ControlError:  # The error can name nodes and hosts, which anonymous clients must not learn.
        return _failed("the role of this site is unknown, because the node does not respond")
    return _passed() if status.is_active else _failed("this site is not active", role=status.role)


@routes.add("GET", "health/checks/virtual-hosts")
def check_vhosts(request: Request) -> Response:
    """Check the virtual hosts, which have no processes of their own and are down together with their node."""
    overview = request.cluster.call(api.GetOverview())
    if _unavailable_reason(overview, request.cluster.node) is None:
        return _passed()
    down = sorted(filter(request.user.can_monitor, overview.exchanges))
    return _failed("Some virtual hosts are down", **{"virtual-hosts": down})


@routes.add("GET", "health/checks/metadata-store/initialized")
def check_metadata_store(request: Request) -> Response:
    """Check that the metadata store is available."""
    overview = request.cluster.call(api.GetOverview())
    if find_node(overview, request.cluster.node).state == "starting":
        return _failed("Metadata store has not yet been initialized: the node is starting")
    if overview.metadata.state == "no-quorum":
        return _failed("Metadata store is unavailable: a majority of its replicas is unreachable")
    return _passed()


@routes.add("GET", "health/checks/metadata-store/initialized/with-data")
def check_metadata(request: Request) -> Response:
    """Check that the metadata store is available and holds data."""
    if not request.cluster.call(api.GetOverview()).exchanges:
        return _failed("Metadata store has not yet been initialized: it contains no virtual host")
    return check_metadata_store(request)


@routes.add("GET", "healthchecks/node")
@routes.add("GET", "healthchecks/node/{name}")
def check_node(request: Request, name: str | None = None) -> Response:
    """Check that a node is running and has no resource alarm and no data loss."""
    overview = request.cluster.call(api.GetOverview())
    name = request.cluster.names.internal(name or request.cluster.node)
    if (problem := _unavailable_reason(overview, name)) is not None:
        return _failed(problem)
    if groups := find_node(overview, name).data_loss:
        damaged = [row for row in request.cluster.snapshot().queues if str(row.group) in groups]
        return _failed(f"{name} has lost data on a damaged disk", queues=_queue_references(request, damaged))
    return _check_alarms([find_node(overview, name)], "on the node")


# -- replicated queues --------------------------------------------------------------------------------


def _queue_references(request: Request, rows: list[Queue]) -> list[dict[str, Any]]:
    return [
        {
            "name": row.name,
            "readable_name": f"queue '{row.name}' in vhost '{row.vhost}'",
            "virtual_host": row.vhost,
            "type": row.declared_type,
        }
        for row in rows
        if request.user.can_monitor(row.vhost)
    ]


@routes.add("GET", "health/checks/node-is-quorum-critical")
def check_quorum_critical(request: Request) -> Response:
    """Check that no queue would lose its quorum if this node stopped."""
    snapshot = request.cluster.snapshot()
    if len(snapshot.nodes) == 1:
        return _passed(reason="single node cluster")
    stop = PlannedStop(snapshot.nodes, [request.cluster.node])
    if critical := list(filter(stop.is_critical_for_queue, snapshot.application_queues)):
        return _failed(
            "There are quorum queues that would lose their quorum if the target node is shut down",
            queues=_queue_references(request, critical),
        )
    if snapshot.metadata.needs(stop):
        return _failed("The metadata store would lose its quorum if the target node is shut down", queues=[])
    request.cluster.require_majority()
    return _passed()


@routes.add("GET", f"{_LEADERLESS}/all-vhosts")
@routes.add("GET", f"{_LEADERLESS}/all-vhosts/pattern/{{pattern}}")
@routes.add("GET", f"{_LEADERLESS}/vhost/{{vhost}}", vhost_access="monitored")
@routes.add("GET", f"{_LEADERLESS}/vhost/{{vhost}}/pattern/{{pattern}}", vhost_access="monitored")
def check_leaders(request: Request, vhost: str | None = None, pattern: str = "") -> Response:
    """Check that the replicated queues have leaders."""
    leaderless = [
        row
        for row in replicated_queues(request.cluster.snapshot())
        if row.leader is None and vhost in (None, row.vhost)
    ]
    if pattern:
        leaderless = filter_by_pattern(leaderless, pattern, lambda queue: queue.name)
    if leaderless:
        return _failed(
            "Detected quorum queues without an elected leader", queues=_queue_references(request, leaderless)
        )
    request.cluster.require_majority()
    return _passed()
