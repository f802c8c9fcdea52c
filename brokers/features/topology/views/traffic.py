"""The message statistics and the publishers of an exchange."""

from __future__ import annotations

from typing import Any

from brokers.framework.live.client_texts import refusals_context
from brokers.framework.live.page import PollingPage
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import VIEW


def traffic_context(page: PollingPage, vhost: str, name: str) -> dict[str, Any]:
    """Return the context of ``topology/_traffic.html`` and ``topology/_publishers.html`` for an exchange."""
    adapter = page.cluster.adapter()
    result = page.query_cluster(
        ("exchange-traffic", vhost, name),
        lambda: (
            adapter.topology().exchange_with_statistics(vhost, name),
            adapter.clients().exchange_publishers(vhost, name),
        ),
    )
    traffic, publishers = result.value or (None, None)
    return {
        "is_loaded": result.is_loaded,
        "traffic": traffic,
        "publishers": publishers,
        "publishers_error": result.error_message,
    }


def exchange_refusals_context(state: State, vhost: str, name: str) -> dict[str, Any]:
    key = "exchange", vhost, name
    return refusals_context(state.nodes.values(), lambda row: (row.resource, row.vhost, row.target) == key)


class DefaultExchangePage(PollingPage):
    """The traffic of a virtual host's default exchange, which has no bindings or settings."""

    permission = VIEW
    section = "topology"
    template = "topology/default_exchange.html"
    partials = ("connections/_refusals.html", "topology/_traffic.html", "topology/_publishers.html")

    def context(self, state: State) -> dict[str, Any]:
        vhost = self.names["vhost"]
        return {
            "vhost": vhost,
            **traffic_context(self, vhost, ""),
            **exchange_refusals_context(state, vhost, "amq.default"),
        }
