"""The replicas and leaders of queues.

RabbitMQ offers these endpoints for quorum queues. Here they apply to every replicated queue, whatever its type.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final, Literal

from pydantic import BaseModel

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import CONFLICT, NOT_FOUND, ControlError, timed_out
from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.http_api.errors import bad_request
from brokers.embedded.http_api.listing import filter_by_pattern
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response
from brokers.embedded.http_api.queue_documents import fetch_queue, replicated_queues
from brokers.embedded.http_api.routing import Routes

routes = Routes()

REBALANCE_TIME_LIMIT_S: Final = 20.0
MAX_REPORTED_ERRORS: Final = 5


class _Member(BaseModel):
    node: str


class _Growth(BaseModel):
    vhost_pattern: str
    queue_pattern: str
    strategy: Literal["all", "even"]


@routes.add("POST", "queues/quorum/{vhost}/{name}/replicas/add", "administrator")
def add_replica(request: Request, vhost: str, name: str) -> Response:
    """Add a replica of a queue on `node`."""
    node = _require_node(request, request.parse(_Member).node)
    request.change(api.AddReplica(vhost=vhost, name=name, node=node, idempotent=True))
    return NO_CONTENT


@routes.add("DELETE", "queues/quorum/{vhost}/{name}/replicas/delete", "administrator", body="item")
def delete_replica(request: Request, vhost: str, name: str) -> Response:
    """Remove the replica of a queue on `node`."""
    node = _require_node(request, request.parse(_Member).node)
    request.change(api.RemoveReplica(vhost=vhost, name=name, node=node, idempotent=True))
    return NO_CONTENT


@routes.add("POST", "queues/quorum/replicas/on/{node}/grow", "administrator")
def grow_replicas(request: Request, node: str) -> Response:
    """Add a replica on ``node`` to all matching queues, or to those with an even number of replicas."""
    body = request.parse(_Growth)
    node = _require_node(request, node)
    queues = replicated_queues(request.cluster.snapshot())
    queues = filter_by_pattern(queues, body.vhost_pattern, lambda queue: queue.vhost)
    queues = filter_by_pattern(queues, body.queue_pattern, lambda queue: queue.name)

    def needs_replica(members: list[str]) -> bool:
        return node not in members and (body.strategy == "all" or len(members) % 2 == 0)

    return _change_replicas(request, api.AddReplica, node, queues, needs_replica)


@routes.add("DELETE", "queues/quorum/replicas/on/{node}/shrink", "administrator")
def shrink_replicas(request: Request, node: str) -> Response:
    """Remove all replicas on a node."""
    node = _require_node(request, node)
    queues = replicated_queues(request.cluster.snapshot())
    return _change_replicas(request, api.RemoveReplica, node, queues, lambda members: node in members)


@routes.add("POST", "rebalance/queues", "administrator", body="none")
def rebalance_leaders(request: Request) -> Response:
    """Spread the queue leaders evenly over the nodes."""
    deadline = time.monotonic() + REBALANCE_TIME_LIMIT_S
    while request.change(api.Rebalance()).moves:
        if time.monotonic() > deadline:
            raise timed_out(
                f"leaders are still unbalanced after {REBALANCE_TIME_LIMIT_S:g} s; repeat the request"
            )
    return NO_CONTENT


def _require_node(request: Request, name: str) -> str:
    name = request.cluster.names.internal(name)
    if name not in request.cluster.call(api.GetClusterInfo()).nodes:
        raise bad_request("Node is not a cluster member")
    return name


def _change_replicas(
    request: Request,
    command: type[api.AddReplica],
    node: str,
    queues: Iterable[Queue],
    is_needed: Callable[[list[str]], bool],
) -> Response:
    """Add or remove a replica on ``node`` for each queue for which ``is_needed(replica_nodes)`` is true.

    Raises ``ApiError`` 400 afterwards if it was rejected for any queue.
    """
    reasons = []
    for queue in queues:
        vhost, name = queue.key
        try:
            # The cache lists every queue, but its replicas can predate the previous request.
            if is_needed(fetch_queue(request.cluster, vhost, name).members):
                request.change(command(node, idempotent=True, vhost=vhost, name=name))
        except ControlError as error:
            if error.code not in (CONFLICT, NOT_FOUND):
                raise
            reasons.append(error.text)
    if reasons:
        raise bad_request(f"{len(reasons)} queue(s) unchanged: {'; '.join(reasons[:MAX_REPORTED_ERRORS])}")
    return NO_CONTENT
