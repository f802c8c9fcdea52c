"""Lay out the routing graph: exchanges and queues in columns, with messages flowing left to right.

This is the layered layout of Sugiyama, Tagawa and Toda (1981): back edges are ignored, each vertex is placed
one column right of its rightmost predecessor, and columns are ordered by the barycenter of their neighbors.
There is no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final, Literal

EdgeKind = Literal["binding", "dead-letter", "alternate", "default", "link"]
VertexKey = tuple[str, str]
"""A vertex's type (``exchange``, ``queue``, ``link``, or ``fold`` for a collapsed group of queues) and name."""

VERTEX_WIDTH: Final = 208
VERTEX_HEIGHT: Final = 42
COLUMN_GAP: Final = 168
ROW_GAP: Final = 14
MARGIN: Final = 12
LABELED_EDGE_HEIGHT: Final = 16
UNLABELED_EDGE_HEIGHT: Final = 4
ORDERING_SWEEPS: Final = 6
MAX_NAME_CHARS: Final = 27
MAX_LABEL_CHARS: Final = 21


@dataclass(slots=True)
class Vertex:
    """An exchange, a queue, a link, or a collapsed group of queues. (``x``, ``y``) is the top left corner."""

    key: VertexKey
    note: str = ""
    href: str = ""
    tone: str = ""
    title: str = ""
    """The display name, if it differs from the name in ``key``."""
    error: str = ""
    x: float = 0.0
    y: float = 0.0
    height: float = VERTEX_HEIGHT

    @property
    def kind(self) -> str:
        return self.key[0]

    @property
    def name(self) -> str:
        """The full display name."""
        return self.title or self.key[1]

    @property
    def short(self) -> str:
        """The display name, truncated to fit the box."""
        return truncate(self.name, MAX_NAME_CHARS)

    @property
    def center_y(self) -> float:
        return self.y + self.height / 2


@dataclass(slots=True)
class Edge:
    """A route between two vertices. ``labels`` are its routing keys or header matches."""

    source: VertexKey
    target: VertexKey
    kind: EdgeKind
    labels: tuple[str, ...] = ()
    is_traversed: bool = False
    path: str = ""
    label_x: float = 0.0
    label_y: float = 0.0

    @property
    def text(self) -> str:
        """All labels, comma-separated."""
        return ", ".join(self.labels)

    @property
    def short(self) -> str:
        """The first label, truncated, and the number of further labels."""
        first = truncate(self.labels[0], MAX_LABEL_CHARS - 4 if len(self.labels) > 1 else MAX_LABEL_CHARS)
        return f"{first} +{len(self.labels) - 1}" if len(self.labels) > 1 else first


@dataclass(slots=True)
class Graph:
    """The vertices and edges to draw, and the size of the drawing."""

    vertices: dict[VertexKey, Vertex] = field(default_factory=dict)
    edges: list[Edge] = field(default_factory=list)
    width: float = 0.0
    height: float = 0.0

    @property
    def has_trace(self) -> bool:
        """True if the route of a message is highlighted."""
        return any(edge.is_traversed for edge in self.edges)

    @property
    def traversed_keys(self) -> set[VertexKey]:
        """The vertices that the highlighted message passes through."""
        return {key for edge in self.edges if edge.is_traversed for key in (edge.source, edge.target)}


def truncate(text: str, length: int) -> str:
    """Shorten ``text`` to at most ``length`` characters, ending with an ellipsis if truncated."""
    return text if len(text) <= length else text[: length - 1] + "…"


def connected_to(edges: Sequence[Edge], center: VertexKey) -> set[VertexKey]:
    """Return ``center`` with all its ancestors and descendants."""
    forward: dict[VertexKey, list[VertexKey]] = defaultdict(list)
    backward: dict[VertexKey, list[VertexKey]] = defaultdict(list)
    for edge in edges:
        forward[edge.source].append(edge.target)
        backward[edge.target].append(edge.source)
    return _reachable(center, forward) | _reachable(center, backward)


def _reachable(start: VertexKey, successors: Mapping[VertexKey, Sequence[VertexKey]]) -> set[VertexKey]:
    seen = {start}
    stack = [start]
    while stack:
        for key in successors.get(stack.pop(), ()):
            if key not in seen:
                seen.add(key)
                stack.append(key)
    return seen


def lay_out(graph: Graph) -> Graph:
    """Compute the coordinates of all vertices and edges in place, and return the graph."""
    columns = _assign_columns(graph)
    incoming: dict[VertexKey, list[Edge]] = defaultdict(list)
    for edge in graph.edges:
        incoming[edge.target].append(edge)
    for key, edges in incoming.items():
        graph.vertices[key].height = max(VERTEX_HEIGHT, sum(map(_edge_height, edges)) + LABELED_EDGE_HEIGHT)
    _order_columns(columns, graph.edges)
    _assign_coordinates(columns, graph)
    _route_edges(graph, incoming)
    graph.width = 2 * MARGIN + len(columns) * VERTEX_WIDTH + max(0, len(columns) - 1) * COLUMN_GAP
    graph.height = max((vertex.y + vertex.height for vertex in graph.vertices.values()), default=0.0) + MARGIN
    return graph


def _edge_height(edge: Edge) -> int:
    return LABELED_EDGE_HEIGHT if edge.labels else UNLABELED_EDGE_HEIGHT


def _assign_columns(graph: Graph) -> list[list[VertexKey]]:
    """Assign each vertex to the column after its rightmost predecessor, ignoring back edges."""
    successors: dict[VertexKey, list[VertexKey]] = {key: [] for key in graph.vertices}
    in_degree: dict[VertexKey, int] = dict.fromkeys(graph.vertices, 0)
    for edge in graph.edges:
        successors[edge.source].append(edge.target)
        if edge.source != edge.target:
            in_degree[edge.target] += 1
    # Depth-first search from the sources; reverse postorder is a topological order.
    state: dict[VertexKey, int] = {}
    postorder: list[VertexKey] = []
    forward_edges: dict[VertexKey, list[VertexKey]] = defaultdict(list)
    for start in sorted(graph.vertices, key=lambda key: (in_degree[key] > 0, key)):
        if start in state:
            continue
        state[start] = 1
        stack = [(start, iter(successors[start]))]
        while stack:
            key, rest = stack[-1]
            for target in rest:
                if state.get(target) == 1:
                    continue  # back edge: it would close a cycle
                forward_edges[key].append(target)
                if target not in state:
                    state[target] = 1
                    stack.append((target, iter(successors[target])))
                    break
            else:
                state[key] = 2
                postorder.append(key)
                stack.pop()
    depth = dict.fromkeys(graph.vertices, 0)
    for key in reversed(postorder):
        for target in forward_edges[key]:
            depth[target] = max(depth[target], depth[key] + 1)
    columns: list[list[VertexKey]] = [[] for _ in range(max(depth.values(), default=-1) + 1)]
    for key in sorted(graph.vertices, key=lambda key: (key[0] == "fold", key)):
        columns[depth[key]].append(key)
    return columns


def _order_columns(columns: list[list[VertexKey]], edges: Sequence[Edge]) -> None:
    neighbors: dict[VertexKey, list[VertexKey]] = defaultdict(list)
    for edge in edges:
        neighbors[edge.source].append(edge.target)
        neighbors[edge.target].append(edge.source)
    for sweep in range(ORDERING_SWEEPS):
        position = {
            key: (number + 0.5) / len(column) for column in columns for number, key in enumerate(column)
        }
        for column in columns if sweep % 2 == 0 else reversed(columns):
            barycenter = {
                key: fmean(position[other] for other in neighbors[key]) if neighbors[key] else 1.0
                for key in column
            }
            column.sort(key=lambda key: barycenter[key])
            position.update({key: (number + 0.5) / len(column) for number, key in enumerate(column)})


def _assign_coordinates(columns: list[list[VertexKey]], graph: Graph) -> None:
    vertices = graph.vertices
    for number, column in enumerate(columns):
        y = float(MARGIN)
        for key in column:
            vertices[key].x, vertices[key].y = MARGIN + number * (VERTEX_WIDTH + COLUMN_GAP), y
            y += vertices[key].height + ROW_GAP
    tallest = max(columns, key=lambda column: _column_height(column, vertices), default=[])
    neighbors: dict[VertexKey, list[VertexKey]] = defaultdict(list)
    for edge in graph.edges:
        neighbors[edge.source].append(edge.target)
        neighbors[edge.target].append(edge.source)
    tallest_index = columns.index(tallest) if tallest else 0
    # Work outward from the tallest column, aligning each vertex with its neighbors as space permits.
    for number in sorted(range(len(columns)), key=lambda n: abs(n - tallest_index))[1:]:
        column = columns[number]
        y = float(MARGIN)
        slack = _column_height(tallest, vertices) - _column_height(column, vertices)
        for key in column:
            vertex = vertices[key]
            neighbor_centers = [
                vertices[other].center_y for other in neighbors[key] if vertices[other].x != vertex.x
            ]
            ideal_y = fmean(neighbor_centers) - vertex.height / 2 if neighbor_centers else y
            vertex.y = max(y, min(ideal_y, y + slack))
            slack -= vertex.y - y
            y = vertex.y + vertex.height + ROW_GAP


def _column_height(column: Iterable[VertexKey], vertices: Mapping[VertexKey, Vertex]) -> float:
    return sum(vertices[key].height + ROW_GAP for key in column)


def _route_edges(graph: Graph, incoming: Mapping[VertexKey, Sequence[Edge]]) -> None:
    vertices = graph.vertices
    outgoing: dict[VertexKey, list[Edge]] = defaultdict(list)
    for edge in graph.edges:
        outgoing[edge.source].append(edge)
    starts: dict[int, float] = {}
    for key, edges in outgoing.items():
        edges.sort(key=lambda edge: vertices[edge.target].center_y)
        for number, edge in enumerate(edges):
            fraction = (number + 1) / (len(edges) + 1)
            starts[id(edge)] = vertices[key].y + vertices[key].height * (0.2 + 0.6 * fraction)
    for key, incoming_edges in incoming.items():
        vertex = vertices[key]
        y = vertex.center_y - sum(map(_edge_height, incoming_edges)) / 2
        for edge in sorted(incoming_edges, key=lambda edge: starts[id(edge)]):
            row = _edge_height(edge)
            end = y + row / 2 + (3 if edge.labels else 0)
            y += row
            source = vertices[edge.source]
            x1 = source.x + VERTEX_WIDTH
            y1 = starts[id(edge)]
            x2 = vertex.x - 7
            # Backward and same-column edges need a wide curve to be visible.
            bend = max(abs(x2 - x1) / 2, 40) if x2 > x1 else 110
            edge.path = (
                f"M{x1:.0f} {y1:.1f}C{x1 + bend:.0f} {y1:.1f} {x2 - bend:.0f} {end:.1f} {x2:.0f} {end:.1f}"
            )
            edge.label_x = x2 - 8
            edge.label_y = end - 4
