"""The topology graph: columns, cycles, positions and collapsed nodes."""

from __future__ import annotations

from brokers.adapters.interfaces.topology import Binding, ExchangeRow, ResourceKind
from brokers.domain.types import Queue
from brokers.framework.live import topology_graph
from brokers.framework.live.graph import Edge, Graph, Vertex, VertexKey, connected_to, lay_out


def _graph(*links: tuple[str, str]) -> Graph:
    edges = [Edge(("queue", a), ("queue", b), "binding") for a, b in links]
    keys = {key for edge in edges for key in (edge.source, edge.target)}
    return lay_out(Graph({key: Vertex(key) for key in keys}, edges))


def _x(graph: Graph, name: str) -> float:
    return graph.vertices["queue", name].x


def test_messages_travel_from_left_to_right() -> None:
    graph = _graph(("a", "b"), ("b", "c"), ("a", "c"))
    assert _x(graph, "a") < _x(graph, "b") < _x(graph, "c") < graph.width


def test_cycle_is_laid_out() -> None:
    graph = _graph(("a", "b"), ("b", "c"), ("c", "b"), ("c", "c"))
    assert _x(graph, "a") < _x(graph, "b") < _x(graph, "c")
    assert all(edge.path for edge in graph.edges)


def test_nodes_do_not_overlap() -> None:
    graph = _graph(*((f"e{n % 5}", f"q{n % 17}") for n in range(60)))
    nodes = list(graph.vertices.values())
    for first in nodes:
        for second in nodes:
            is_disjoint = first.y + first.height <= second.y or second.y + second.height <= first.y
            assert first is second or first.x != second.x or is_disjoint


def test_neighborhood_includes_upstream_and_downstream_nodes() -> None:
    edges = _graph(("a", "b"), ("b", "c"), ("a", "d")).edges
    assert connected_to(edges, ("queue", "b")) == {("queue", name) for name in "abc"}


def _link(key: VertexKey) -> str:
    return "/" + key[1]


def test_similar_queues_are_collapsed_unless_focused() -> None:
    names = [f"q{n:03}" for n in range(200)]
    bindings = [Binding("/", "all", ResourceKind.QUEUE, name, name) for name in names]
    parts = topology_graph.VHostTopology([ExchangeRow("/", "all", "direct")], bindings)
    queues = [Queue("/", name) for name in names]
    folded = topology_graph.build_graph(parts, queues, _link)
    assert len(folded.vertices) == 1 + topology_graph.UNCOLLAPSED_QUEUES + 1
    fold = next(node for node in folded.vertices.values() if node.kind == "fold")
    assert fold.name == "194 more queues"
    expanded = topology_graph.build_graph(parts, queues, _link, center=("exchange", "all"))
    assert len(expanded.vertices) == 201


def test_dead_letter_edges_and_missing_exchanges_are_drawn() -> None:
    parts = topology_graph.VHostTopology(
        [ExchangeRow("/", "in")], [Binding("/", "in", ResourceKind.QUEUE, "work", "a")]
    )
    graph = topology_graph.build_graph(parts, [Queue("/", "work", dead_letter_exchange="gone")], _link)
    assert graph.vertices["exchange", "gone"].tone == "bad"
    assert {edge.kind for edge in graph.edges} == {"binding", "dead-letter"}
