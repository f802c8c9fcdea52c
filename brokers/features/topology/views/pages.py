"""Topology pages: the graph, exchanges, policies, and the routing key tester."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from django.http import QueryDict
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.messages import DelayedSummary
from brokers.adapters.interfaces.topology import (
    DELAYED_EXCHANGE_TYPE,
    Binding,
    ExchangeRow,
    PolicyRow,
    ResourceKind,
    RoutingResult,
)
from brokers.adapters.listing import Listing, Query
from brokers.domain.errors import NotFound
from brokers.features.links.graph import link_graph, links_with_statistics
from brokers.features.topology.views.traffic import exchange_refusals_context, traffic_context
from brokers.framework.live import topology_graph
from brokers.framework.live.graph import Graph, VertexKey
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import State
from brokers.framework.live.table import Column, Table
from brokers.framework.live.watcher import get_state
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.listing import ListingPage, sortable_column
from brokers.text.bodies.json_text import InexactNumber, exact_float
from brokers.text.json_input import load_json

REFRESH_INTERVAL_S = 4.0
"""Interval at which topology pages poll the cluster. It is long because the topology rarely changes."""
MAX_BINDINGS = 200


def default_vhost(vhosts: Mapping[str, int]) -> str:
    """Return the virtual host to show first: "/" if it has queues, or else the one with the most queues."""
    return "/" if "/" in vhosts or not vhosts else max(vhosts, key=vhosts.__getitem__)


class GraphPage(PollingPage):
    """Base page with the topology graph of one virtual host."""

    permission = VIEW
    section = "topology"
    poll_interval_s = REFRESH_INTERVAL_S

    def clean(self, query: QueryDict) -> dict[str, str]:
        vhost = query.get("vhost", "")[:255]
        return {"vhost": vhost} if vhost else {}

    @property
    def vhost(self) -> str:
        return self.params.get("vhost") or default_vhost(get_state(self.cluster).vhosts)

    def link(self, key: VertexKey) -> str:
        """Return the URL that an exchange or queue in the graph links to.

        The link centers the graph on it, or opens its detail page if it is already the center.
        """
        kind, name = key
        if self.params.get("around") == f"{kind}:{name}":
            return reverse(kind, args=(self.cluster.slug, self.vhost, name))
        query = {"around": f"{kind}:{name}", "vhost": self.vhost}
        return reverse("topology", args=(self.cluster.slug,)) + "?" + urlencode(query)

    def graph_context(
        self, state: State, center: VertexKey | None = None, routed: RoutingResult | None = None
    ) -> dict[str, Any]:
        """Return the template context for the topology graph, centered on ``center`` or highlighting ``routed``."""
        result = self.query_cluster(
            ("topology", self.vhost),
            lambda: topology_graph.fetch_topology(self.cluster.adapter().topology(), self.vhost),
        )
        queues = [queue for queue in tuple(state.queues.copy().values()) if queue.vhost == self.vhost]
        topology = result.value
        links_url = reverse("links", args=(self.cluster.slug,))
        links = link_graph(links_with_statistics(state), self.vhost, links_url)
        graph = (
            topology_graph.build_graph(topology, queues, self.link, center=center, routed=routed, links=links)
            if topology
            else Graph()
        )
        drawn_queue_count = sum(key[0] == "queue" for key in graph.vertices)
        return {
            **result.as_context(),
            "graph": graph,
            "is_truncated": topology is not None and topology.is_truncated,
            "exchanges": [e.name for e in topology.exchanges if e.name] if topology else [],
            "unbound_queue_count": 0 if center or routed else len(queues) - drawn_queue_count,
            "vhost": self.vhost,
            "vhosts": sorted({"/", *state.vhosts}),
        }


class TopologyPage(GraphPage):
    """The topology graph. ``around`` limits it to the neighborhood of one exchange or queue."""

    template = "topology/page.html"
    partials = ("topology/_graph.html",)

    def clean(self, query: QueryDict) -> dict[str, str]:
        params = super().clean(query)
        around = query.get("around", "")[:300]
        if around.partition(":")[0] in ("exchange", "queue") and around.partition(":")[2]:
            params["around"] = around
        return params

    def context(self, state: State) -> dict[str, Any]:
        kind, _colon, name = self.params.get("around", "").partition(":")
        center = (kind, name) if name else None
        return {**self.graph_context(state, center), "center_kind": kind, "center_name": name}


class RoutePage(GraphPage):
    """Show how a message would be routed, without publishing it."""

    template = "topology/route.html"
    partials = ("topology/_route_result.html", "topology/_graph.html")

    def clean(self, query: QueryDict) -> dict[str, str]:
        params = super().clean(query)
        for name, length in (("exchange", 255), ("key", 255), ("headers", 4000)):
            if value := query.get(name, "")[:length]:
                params[name] = value
        return params

    def context(self, state: State) -> dict[str, Any]:
        routed = None
        error_message = ""
        exchange = self.params.get("exchange", "")
        key = self.params.get("key", "")
        try:
            headers = parse_headers(self.params.get("headers", ""))
        except ValueError as error:
            error_message = str(error)
            headers = {}
        if not error_message and (exchange or key):
            result = self.query_cluster(
                ("route", self.vhost, exchange, key, self.params.get("headers", "")),
                lambda: self.cluster.adapter().topology().route(self.vhost, exchange, key, headers),
            )
            routed = result.value
            error_message = result.error_message
        return {
            **self.graph_context(state, routed=routed),
            "routed": routed,
            "form_error": error_message,
            "is_route_requested": bool(exchange or key),
            "form_values": self.params,
        }


def parse_headers(text: str, json_types: tuple[type, ...] = (str, int, float, bool)) -> Mapping[str, object]:
    """Parse ``name: value`` lines. A value is text unless it is JSON of ``json_types``. Raises ``ValueError``."""
    headers: dict[str, object] = {}
    for line in filter(None, map(str.strip, text.splitlines())):
        name, colon, value = line.partition(":")
        if not colon or not name.strip() or name.startswith("{"):
            raise ValueError(_("Write each line as name: value, not %.60s") % line)
        try:
            parsed = load_json(value, parse_float=exact_float)
        except InexactNumber:
            raise
        except ValueError, RecursionError:
            parsed = value.strip()
        headers[name.strip()] = parsed if isinstance(parsed, json_types) else value.strip()
    return headers


class ExchangesPage(ListingPage):
    template = "topology/exchanges.html"
    section = "topology"
    poll_interval_s = REFRESH_INTERVAL_S
    csv_columns = ExchangeRow
    partials = ("topology/_exchange_rows.html",)
    filters = ("vhost", "state")
    table = Table[ExchangeRow](
        (
            sortable_column("name", gettext_lazy("Exchange")),
            sortable_column("type", gettext_lazy("Type")),
            sortable_column("publish_rate", gettext_lazy("Rate in"), numeric=True),
            sortable_column("publish_out_rate", gettext_lazy("Rate out"), numeric=True),
            sortable_column("dropped", gettext_lazy("Dropped"), numeric=True),
            sortable_column("returned", gettext_lazy("Returned"), numeric=True),
            sortable_column("bindings_from", gettext_lazy("Bindings out"), numeric=True),
            sortable_column("bindings_to", gettext_lazy("Bindings in"), numeric=True, minor=True),
            sortable_column("policy", gettext_lazy("Policy")),
            Column("actions", gettext_lazy("Actions")),
        ),
        sort="name",
    )

    def fetch_listing(self, query: Query) -> Listing[ExchangeRow]:
        return self.cluster.adapter().topology().exchanges_with_statistics(query)

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster(("exchanges", self.query), lambda: self.fetch_listing(self.query))
        return {
            **result.as_context(),
            **self.listing_context(result.value),
            "can_publish": "publish" not in self.cluster.adapter().unsupported_capabilities,
            "vhosts": sorted({"/", *state.vhosts}),
        }


class ExchangePage(GraphPage):
    """One exchange with its incoming and outgoing bindings."""

    template = "topology/exchange.html"
    partials = (
        "connections/_refusals.html",
        "topology/_traffic.html",
        "topology/_publishers.html",
        "topology/_exchange.html",
        "topology/_graph.html",
    )

    @property
    def vhost(self) -> str:
        return self.names["vhost"]

    def context(self, state: State) -> dict[str, Any]:
        name = self.names["name"]
        result = self.query_cluster(("exchange", self.vhost, name), self._fetch_exchange)
        details = result.value
        graph = self.graph_context(state, ("exchange", name))
        traffic = traffic_context(self, self.vhost, name)
        return {
            **graph,
            **traffic,
            **exchange_refusals_context(state, self.vhost, name),
            # An update with a missing result would empty a section that the HTTP response has filled.
            "is_loaded": result.is_loaded and all(context["is_loaded"] for context in (graph, traffic)),
            "can_publish": "publish" not in self.cluster.adapter().unsupported_capabilities,
            "title": name,
            "exchange": details and details[0],
            "outgoing": details[1] if details else Listing(),
            "binding_rows": [(row, unbind_query(row)) for row in details[1].rows] if details else [],
            "incoming": details[2] if details else Listing(),
            "delayed_summary": details and details[3],
            "missing": result.is_missing,
            "error_message": result.error_message,
        }

    def _fetch_exchange(self) -> tuple[ExchangeRow, Listing[Any], Listing[Any], DelayedSummary | None] | None:
        topology = self.cluster.adapter().topology()
        name = self.names["name"]
        query = Query(count=MAX_BINDINGS)
        try:
            exchange = topology.exchange(self.vhost, name)
        except NotFound:
            return None
        outgoing = topology.bindings(self.vhost, source=name, query=query)
        incoming = topology.bindings(self.vhost, destination=(ResourceKind.EXCHANGE, name), query=query)
        is_delayed = exchange.type == DELAYED_EXCHANGE_TYPE
        delayed_summary = (
            self.cluster.adapter().messages().delayed_summary((self.vhost, name)) if is_delayed else None
        )
        return exchange, outgoing, incoming, delayed_summary


class PoliciesPage(PollingPage):
    """Policies and operator policies of all virtual hosts."""

    permission = VIEW
    template = "topology/policies.html"
    section = "topology"
    poll_interval_s = REFRESH_INTERVAL_S
    csv_columns = PolicyRow
    partials = ("topology/_policies.html",)

    def records(self, state: State) -> list[PolicyRow]:
        policies = self.cluster.adapter().topology().policies()
        return sorted(policies, key=lambda p: (p.operator, p.vhost, -p.priority, p.name))

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster("policies", lambda: self.records(state))
        return {**result.as_context(), "rows": result.value or ()}


def unbind_query(row: Binding) -> str:
    """Return the query string that identifies a binding in the unbind URL."""
    return "?" + urlencode(
        {
            "source": row.source,
            "destination_type": row.kind,
            "destination": row.destination,
            "routing_key": row.routing_key,
            "arguments": json.dumps(dict(row.arguments), default=str),
        },
        errors="surrogateescape",
    )
