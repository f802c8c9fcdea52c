"""Shovels and federation links in relation to the local queues and exchanges."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from django.utils.translation import gettext as _

from brokers.domain.health import Link, find_local_vhost
from brokers.framework.live.graph import Edge, Graph, Vertex
from brokers.framework.live.state import State
from brokers.framework.ui.labels import STATUS_STYLES
from brokers.text.formatting import abbreviate, rate


def links_with_statistics(state: State) -> Iterator[Link]:
    """Yield all links. RabbitMQ reports no backlog or rate, so those of a local source queue are used."""
    for link in state.health.links if state.health else ():
        vhost = find_local_vhost(link.source.uri, link.component, link.vhost)
        queue = state.queues.get((vhost or "", link.source.resource))
        if queue is None or queue.type == "stream" or link.source.kind != "queue" or link.backlog is not None:
            yield link
        elif link.rate is None and link.state == "running" and queue.consumers == 1:
            yield replace(link, backlog=queue.depth, rate=queue.deliver_rate)
        else:
            yield replace(link, backlog=queue.depth)


def link_graph(links: Iterable[Link], vhost: str, url: str) -> Graph:
    """Return a vertex for each shovel and federation link, with edges to its ends in ``vhost``."""
    graph = Graph()
    for link in links:
        key = ("link", f"{link.type} {link.label} {link.destination.resource}")
        note = [str(STATUS_STYLES.get(link.state, STATUS_STYLES["unknown"]).label)]
        if link.rate is not None and link.state == "running":
            note = [_("%s/s") % rate(link.rate)]
        if link.backlog is not None:
            note.append(_("backlog %s") % abbreviate(link.backlog))
        tone = "bad" if link.is_down else ""
        graph.vertices[key] = Vertex(key, " · ".join(note), url, tone, link.name, link.error)
        for end, is_source in ((link.source, True), (link.destination, False)):
            end_vhost = find_local_vhost(end.uri, link.component, link.vhost)
            if end.kind in ("queue", "exchange") and end_vhost == vhost:
                other = (end.kind, end.resource)
                graph.edges.append(Edge(other, key, "link") if is_source else Edge(key, other, "link"))
    return graph
