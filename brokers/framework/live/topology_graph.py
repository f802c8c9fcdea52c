"""Build the topology graph of a virtual host, collapsing large groups of similar queues."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from brokers.adapters.interfaces.topology import Binding, ExchangeRow, RoutingResult, RoutingStep, Topology
from brokers.adapters.listing import Query
from brokers.domain.types import Queue
from brokers.framework.live.graph import Edge, EdgeKind, Graph, Vertex, VertexKey, connected_to, lay_out
from brokers.text.formatting import abbreviate

MIN_QUEUES_TO_COLLAPSE: Final = 10
"""A group of identically connected queues is collapsed from this size."""
UNCOLLAPSED_QUEUES: Final = 6
COLLAPSE_THRESHOLD: Final = 40
"""Queues are collapsed into groups only in graphs with more vertices than this.

A routing test has a lower limit.
"""
TRACE_COLLAPSE_THRESHOLD: Final = 12
MAX_FETCHED_ROWS: Final = 1000

UrlBuilder = Callable[[VertexKey], str]


@dataclass(frozen=True, slots=True)
class VHostTopology:
    """The exchanges and bindings of a virtual host. ``is_truncated`` means that there are more."""

    exchanges: Sequence[ExchangeRow]
    bindings: Sequence[Binding]
    is_truncated: bool = False


def fetch_topology(topology: Topology, vhost: str) -> VHostTopology:
    """Fetch the exchanges and bindings of ``vhost``. Raises ``ClusterError``."""
    exchanges = topology.exchanges(Query(vhost=vhost, count=MAX_FETCHED_ROWS))
    bindings = topology.bindings(vhost, query=Query(count=MAX_FETCHED_ROWS))
    is_truncated = exchanges.total > len(exchanges.rows) or bindings.total > len(bindings.rows)
    return VHostTopology(exchanges.rows, bindings.rows, is_truncated)


def build_graph(
    vhost_topology: VHostTopology,
    queues: Iterable[Queue],
    url_for: UrlBuilder,
    *,
    center: VertexKey | None = None,
    routed: RoutingResult | None = None,
    links: Graph | None = None,
) -> Graph:
    """Return the laid-out graph.

    ``center`` limits it to that vertex's ancestors and descendants. ``routed`` highlights the route of a
    message. ``links`` adds the vertices and edges of shovels and federation links.
    """
    by_name = {queue.name: queue for queue in queues}
    links = links or Graph()
    edges = [*_edges(vhost_topology, by_name), *links.edges]
    if routed is not None:
        _mark_route(edges, routed)
        # Keep the traversed edges and the alternatives at each exchange that the message passed.
        visited = {edge.source for edge in edges if edge.is_traversed}
        edges = [edge for edge in edges if edge.is_traversed or edge.source in visited]
    if center is not None:
        connected = connected_to(edges, center)
        edges = [edge for edge in edges if edge.source in connected and edge.target in connected]
    keys = {key for edge in edges for key in (edge.source, edge.target)} | ({center} if center else set())
    collapsed_titles: dict[VertexKey, str] = {}
    threshold = TRACE_COLLAPSE_THRESHOLD if routed is not None else COLLAPSE_THRESHOLD
    if len(keys) > threshold and center is None:
        edges, collapsed_titles = _collapse(edges)
        keys = {key for edge in edges for key in (edge.source, edge.target)}
    exchanges = {exchange.name: exchange for exchange in vhost_topology.exchanges}
    graph = Graph(edges=edges)
    for key in keys:
        if key in collapsed_titles:
            graph.vertices[key] = Vertex(
                key,
                _("show all"),
                url_for(("exchange", key[1].partition("\0")[0])),
                title=collapsed_titles[key],
            )
        else:
            graph.vertices[key] = links.vertices.get(key) or _vertex(key, exchanges, by_name, url_for)
    return lay_out(graph)


def _vertex(
    key: VertexKey, exchanges: dict[str, ExchangeRow], queues: dict[str, Queue], url_for: UrlBuilder
) -> Vertex:
    kind, name = key
    if kind == "exchange":
        if not name:
            return Vertex(key, _("routes to every queue by name"))
        exchange = exchanges.get(name)
        if exchange is None:
            return Vertex(key, _("exchange does not exist"), tone="bad")
        return Vertex(key, exchange.type + (" · " + _("internal") if exchange.internal else ""), url_for(key))
    queue = queues.get(name)
    if queue is None:
        return Vertex(key, _("queue does not exist"), tone="bad")
    note = _("%s ready") % abbreviate(queue.ready)
    return Vertex(key, note, url_for(key), "bad" if queue.state != "running" else "")


def _edges(vhost_topology: VHostTopology, queues: dict[str, Queue]) -> Iterator[Edge]:
    labels_by_route: dict[tuple[VertexKey, VertexKey], list[str]] = defaultdict(list)
    for binding in vhost_topology.bindings:
        label = binding.routing_key or ", ".join(f"{k}={v}" for k, v in binding.arguments.items())
        labels_by_route[("exchange", binding.source), (binding.kind, binding.destination)].append(label)
    types = {exchange.name: exchange.type for exchange in vhost_topology.exchanges}
    for (source, target), keys in sorted(labels_by_route.items()):
        is_unlabeled = types.get(source[1]) == "fanout" or not any(keys)
        yield Edge(source, target, "binding", () if is_unlabeled else tuple(sorted(filter(None, keys))))
    for exchange in vhost_topology.exchanges:
        if exchange.alternate:
            yield Edge(("exchange", exchange.name), ("exchange", exchange.alternate), "alternate")
    for queue in sorted(queues.values(), key=lambda queue: queue.name):
        dead_letter_exchange = queue.dead_letter_exchange
        key = queue.dead_letter_key
        if dead_letter_exchange:
            yield Edge(
                ("queue", queue.name),
                ("exchange", dead_letter_exchange),
                "dead-letter",
                (key,) if key else (),
            )
        elif dead_letter_exchange == "" and key and key != queue.name:
            yield Edge(("queue", queue.name), ("queue", key), "dead-letter")


def _mark_route(edges: list[Edge], routed: RoutingResult) -> None:
    edges_by_key = {(edge.source, edge.target, edge.kind): edge for edge in edges}
    for step in routed.steps:
        source = ("exchange", step.source)
        target = (step.kind, step.destination)
        kind = _kind(step)
        edge = edges_by_key.get((source, target, kind))
        if edge is None and step.via != "delay":
            edge = edges_by_key[source, target, kind] = Edge(source, target, kind)
            edges.append(edge)
        if edge is not None:
            edge.is_traversed = True


def _kind(step: RoutingStep) -> EdgeKind:
    if step.via == "name":
        return "default"
    return "alternate" if step.via == "alternate" else "binding"


def _collapse(edges: list[Edge]) -> tuple[list[Edge], dict[VertexKey, str]]:
    """Collapse similar queues of one exchange. Return the new edges and the group titles by key."""
    incoming: dict[VertexKey, set[VertexKey]] = defaultdict(set)
    outgoing: dict[VertexKey, set[tuple[VertexKey, str]]] = defaultdict(set)
    for edge in edges:
        incoming[edge.target].add(edge.source)
        outgoing[edge.source].add((edge.target, edge.kind))
    similar: dict[tuple[object, ...], list[VertexKey]] = defaultdict(list)
    traversed = {edge.target for edge in edges if edge.is_traversed}
    for key in sorted(incoming):
        if key[0] == "queue" and len(incoming[key]) == 1 and key not in traversed:
            similar[next(iter(incoming[key])), frozenset(outgoing.get(key, ()))].append(key)
    replacements: dict[VertexKey, VertexKey] = {}
    names: dict[VertexKey, str] = {}
    for number, ((source, _outgoing_edges), keys) in enumerate(similar.items()):
        rest = keys[UNCOLLAPSED_QUEUES:]
        if len(keys) < MIN_QUEUES_TO_COLLAPSE or not isinstance(source, tuple):
            continue
        fold = ("fold", f"{source[1]}\0{number}")
        names[fold] = ngettext("%s more queue", "%s more queues", len(rest)) % f"{len(rest):,}"
        replacements.update(dict.fromkeys(rest, fold))
    merged: dict[tuple[VertexKey, VertexKey, str], Edge] = {}
    for edge in edges:
        source = replacements.get(edge.source, edge.source)
        target = replacements.get(edge.target, edge.target)
        if source != edge.source or target != edge.target:
            merged.setdefault((source, target, edge.kind), Edge(source, target, edge.kind))
        else:
            merged[source, target, edge.kind] = edge
    return list(merged.values()), names
