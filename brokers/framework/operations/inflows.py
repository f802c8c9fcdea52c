"""Stored messages that are on their way to another queue. A change of that queue or route puts them at risk."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE
from brokers.adapters.listing import ALL, all_rows
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.effects import Effect, side_effect
from brokers.domain.health import LINK_CHECKS, find_local_vhost
from brokers.domain.types import Queue, QueueKey
from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.base import BackgroundOperation
from brokers.framework.operations.destinations import DestinationParameters
from brokers.framework.operations.routing import ExchangeGraph, reachable_queues
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

_ACTIVE_STATES: Final = (models.Operation.State.CONFIRMED, models.Operation.State.RUNNING)


@dataclass(frozen=True, slots=True)
class Inflow:
    """Messages that will arrive in one virtual host's queues without a further decision."""

    messages: Count
    queues: frozenset[str]
    """The queues that may receive them."""
    exchanges: frozenset[str] = frozenset()
    """The exchanges at which a new binding or alternate exchange can send them elsewhere instead."""


def find_inflows(row: models.Cluster, cluster: Cluster, vhost: str) -> list[Inflow]:
    """Return the messages of running operations and links, of expiring backlogs, and delayed messages."""
    queues = {queue.name: queue for queue in cluster.snapshot().queues if queue.vhost == vhost}
    inflows = [
        *running_transfers(row, cluster, vhost),
        *_operation_shovels(row, vhost, queues),
        *_link_backlogs(cluster, vhost, queues),
        *_expiring_backlogs(cluster, queues.values()),
        *_delayed_messages(cluster, vhost),
    ]
    # The messages pass through each queue in which they expire.
    onward = {
        name: _route_dead_letters(cluster, queue)
        for name, queue in queues.items()
        if inflows and _forwards_on_expiry(queue)
    }
    return [_follow(inflow, onward) for inflow in inflows]


def running_transfers(row: models.Cluster, cluster: Cluster, vhost: str) -> Iterator[Inflow]:
    """Yield the operations that move messages now. A paused one checks its destinations when it resumes."""
    if not row.pk:  # A cluster that is not registered has no operations.
        return
    for operation in row.operations.filter(state__in=_ACTIVE_STATES):
        kind = OPERATION_TYPES.get(operation.kind)
        if kind is None or not issubclass(kind.parameter_model, DestinationParameters):
            continue
        params = kind.parameter_model.load(operation.params)
        relocation = params.relocation
        if relocation is None or params.vhost != vhost:
            continue
        exchanges = frozenset[str]()
        if relocation.routing_digest:
            exchanges = ExchangeGraph.read(cluster.topology(), vhost, relocation.exchange).exchanges
        yield Inflow(Count.exact(params.count), frozenset(params.destinations), exchanges)


def _operation_shovels(row: models.Cluster, vhost: str, queues: Collection[str]) -> Iterator[Inflow]:
    """Yield the operations of any cluster that can start a shovel into ``queues`` at any time."""
    for operation in models.Operation.objects.filter(state__in=_ACTIVE_STATES).select_related("cluster"):
        kind = OPERATION_TYPES.get(operation.kind)
        if not (isinstance(kind, BackgroundOperation) and kind.runs_on_cluster):
            continue
        for target in kind.shovel_targets(operation.cluster, kind.load(operation.params)):
            if (target.cluster_slug, target.vhost) == (row.slug, vhost):
                yield Inflow(UNKNOWN, frozenset(queues if target.names is None else target.names))


def _link_backlogs(cluster: Cluster, vhost: str, queues: Collection[str]) -> Iterator[Inflow]:
    """Yield the messages that wait for the cluster's shovels and federation links, including paused ones."""
    if (health := cluster.health()) is None:
        return
    if any(check in health.unreadable for check in LINK_CHECKS):
        yield Inflow(UNKNOWN, frozenset(queues))
    for link in health.links:
        end = link.destination
        # A URI with a host can refer to this cluster too.
        if link.backlog == 0 or find_local_vhost(end.uri, link.component, link.vhost) not in (vhost, None):
            continue
        messages = Count.estimated(link.backlog)
        if end.kind == "queue":
            yield Inflow(messages, frozenset([end.resource]))
        elif end.kind == "exchange":
            yield _route(cluster, vhost, end.resource, None, messages)
        elif link.component == "shovel":  # Each message can have its own destination.
            yield Inflow(messages, frozenset(queues))


def _forwards_on_expiry(queue: Queue) -> bool:
    can_expire = queue.message_ttl is not None or queue.evidence.expired_s is not None
    return can_expire and queue.dead_letter_exchange is not None


def _expiring_backlogs(cluster: Cluster, queues: Iterable[Queue]) -> Iterator[Inflow]:
    for queue in cluster.recount_all([queue for queue in queues if _forwards_on_expiry(queue)]):
        if queue.message_count.may_be_positive:
            yield _route_dead_letters(cluster, queue)


def _route_dead_letters(cluster: Cluster, queue: Queue) -> Inflow:
    exchange = queue.dead_letter_exchange or ""
    return _route(cluster, queue.vhost, exchange, queue.dead_letter_key, queue.message_count)


def _delayed_messages(cluster: Cluster, vhost: str) -> Iterator[Inflow]:
    for exchange in all_rows(cluster.topology().exchanges, replace(ALL, vhost=vhost)):
        if exchange.type == DELAYED_EXCHANGE_TYPE:
            waiting = Count.estimated(cluster.messages().delayed_summary((vhost, exchange.name)).messages)
            if waiting.may_be_positive:
                yield _route(cluster, vhost, exchange.name, None, waiting)


def _route(cluster: Cluster, vhost: str, exchange: str, key: str | None, messages: Count) -> Inflow:
    queues = frozenset(reachable_queues(cluster, vhost, exchange, key))
    if exchange and (graph := ExchangeGraph.read(cluster.topology(), vhost, exchange)).can_divert:
        return Inflow(messages, queues, graph.exchanges)
    return Inflow(messages, queues)


def _follow(inflow: Inflow, onward: dict[str, Inflow]) -> Inflow:
    followed = set[str]()
    while pending := (inflow.queues & onward.keys()) - followed:
        followed |= pending
        inflow = Inflow(
            inflow.messages,
            inflow.queues.union(*(onward[name].queues for name in pending)),
            inflow.exchanges.union(*(onward[name].exchanges for name in pending)),
        )
    return inflow


def with_inflows(queue: Queue, inflows: Iterable[Inflow]) -> Queue:
    """Return ``queue`` as if the messages on their way had arrived. Its size and its age are then unknown."""
    counts = [inflow.messages for inflow in inflows if queue.name in inflow.queues]
    if not counts:
        return queue
    total = Count.total([queue.message_count, *counts])
    if not total.is_known:
        return replace(queue.without_counts(), oldest_age=None, exact_counts="none")
    return replace(
        queue,
        messages=total.known_part,
        ready=total.known_part,
        unacked=0,
        bytes=None,
        oldest_age=None,
        exact_counts="ready" if queue.exact_counts == "probably-empty" else queue.exact_counts,
    )


def diversion_risks(inflows: Iterable[Inflow], vhost: str, exchanges: Collection[str]) -> Iterator[Effect]:
    """Yield the risk that a change of the routing at ``exchanges`` sends stored messages to an unchecked queue."""
    text = _(
        "Stored messages are on their way through %s, and this change can send them to another queue. Wait until "
        "they have arrived."
    )
    for name in sorted({name for inflow in inflows for name in inflow.exchanges if name in exchanges}):
        yield side_effect("drop", "diversion", text % name, (vhost, None))


def arrival_risks(inflows: Iterable[Inflow], queue: QueueKey) -> Iterator[Effect]:
    """Yield the risk that the new ``queue`` receives stored messages before it has been checked."""
    if any(queue[1] in inflow.queues for inflow in inflows):
        text = _("A running operation sends messages to %s, and has not checked that queue. Pause it first.")
        yield side_effect("drop", "diversion", text % queue_name(*queue), queue)
