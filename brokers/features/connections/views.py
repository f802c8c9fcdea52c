"""Pages for client connections, channels and consumers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Any, ClassVar, Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.clients import Channel, Client, Connection, Consumer
from brokers.adapters.listing import Listing, Query
from brokers.domain.errors import ClusterError, NotFound
from brokers.features.connections.operations import CloseConnection
from brokers.framework.live.client_texts import describe_refusal, refusals_context
from brokers.framework.live.page import Context, Part, PollingPage, Rows
from brokers.framework.live.state import State
from brokers.framework.live.table import Column, Table
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.labels import CONSUMER_STATUSES
from brokers.framework.ui.listing import ListingPage, sortable_column
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    OperationForm,
    ParsedField,
)

_STATES: Final = {
    "running": gettext_lazy("running"),
    "blocked": gettext_lazy("blocked"),
    "flow": gettext_lazy("in flow control"),
    "closing": gettext_lazy("closing"),
}


class ClientsPage(ListingPage):
    """Base page for the connection, channel and consumer lists."""

    template = "connections/page.html"
    section = "connections"
    filters: ClassVar[tuple[str, ...]] = ("vhost", "user", "node", "state")
    kind: ClassVar[str]
    key_fields: ClassVar[Sequence[str]]
    """The fields that uniquely identify a row."""

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster(
            ("clients", self.kind, self.query), lambda: self.fetch_listing(self.query)
        )
        return {
            **result.as_context(),
            **self.listing_context(result.value),
            "kind": self.kind,
            "row_template": f"connections/_{self.kind}.html",
            "states": self.filter_choices.get("state"),
            "list_name": f"{self.kind}s",
            "shown": urlencode(self.view_params),
            "nodes": sorted(state.nodes),
            "vhosts": sorted(state.vhosts),
            "client_address": state.client_address,
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        if context["is_loaded"]:
            yield Part("connections/_notes.html")
            yield Part("components/_count.html")
            yield Rows(
                "connections/_rows.html",
                f"connections/_{self.kind}.html",
                "row",
                context["rows"],
                key=attrgetter(*self.key_fields),
            )


class ConnectionsPage(ClientsPage):
    kind = "connection"
    csv_columns = Connection
    key_fields = ("id",)
    filter_choices: ClassVar = {"state": _STATES}
    table = Table[Connection](
        (
            sortable_column("name", gettext_lazy("Connection")),
            sortable_column("peer", gettext_lazy("Peer address")),
            sortable_column("protocol", gettext_lazy("Protocol")),
            sortable_column("user", gettext_lazy("User")),
            sortable_column("vhost", gettext_lazy("Virtual host"), shown=False),
            sortable_column("product", gettext_lazy("Client"), shown=False),
            sortable_column("state", gettext_lazy("State")),
            sortable_column("publish_rate", gettext_lazy("Publish rate"), numeric=True),
            sortable_column("deliver_rate", gettext_lazy("Deliver rate"), numeric=True),
            sortable_column("receive_rate", gettext_lazy("From client"), numeric=True, shown=False),
            sortable_column("send_rate", gettext_lazy("To client"), numeric=True, shown=False),
            sortable_column("unacked", gettext_lazy("Unacked"), numeric=True),
            sortable_column("channels", gettext_lazy("Channels"), numeric=True, minor=True),
            sortable_column("consumers", gettext_lazy("Consumers"), numeric=True, minor=True),
            sortable_column("node", gettext_lazy("Node")),
            sortable_column("connected_at", gettext_lazy("Connected at"), numeric=True),
        ),
        sort="name",
    )

    def fetch_listing(self, query: Query) -> Listing[Connection]:
        return self.cluster.adapter().clients().connections(query)


class ChannelsPage(ClientsPage):
    kind = "channel"
    csv_columns = Channel
    key_fields = ("connection", "number")
    filters = ("vhost", "user", "node")
    table = Table[Channel](
        (
            sortable_column("peer", gettext_lazy("Channel")),
            sortable_column("user", gettext_lazy("User")),
            Column("mode", gettext_lazy("Mode")),
            sortable_column("prefetch", gettext_lazy("Prefetch"), numeric=True),
            sortable_column("unacked", gettext_lazy("Unacked"), numeric=True),
            sortable_column("unconfirmed", gettext_lazy("Unconfirmed"), numeric=True),
            sortable_column("publish_rate", gettext_lazy("Publish rate"), numeric=True),
            sortable_column("deliver_rate", gettext_lazy("Deliver rate"), numeric=True),
            sortable_column("ack_rate", gettext_lazy("Ack rate"), numeric=True),
            sortable_column("consumers", gettext_lazy("Consumers"), numeric=True),
            sortable_column("node", gettext_lazy("Node")),
        ),
        sort="peer",
    )

    def fetch_listing(self, query: Query) -> Listing[Channel]:
        return self.cluster.adapter().clients().channels(query)


class AllConsumersPage(ClientsPage):
    """All consumers, sorted by the age of their oldest unacknowledged message."""

    kind = "consumer"
    csv_columns = Consumer
    key_fields = ("connection", "channel", "tag")
    filters = ("vhost", "user", "node", "state", "queue")
    filter_choices: ClassVar = {
        "state": {name: label for name, (_tone, _symbol, label) in CONSUMER_STATUSES.items()}
    }
    table = Table[Consumer](
        (
            sortable_column("queue", gettext_lazy("Queue")),
            sortable_column("name", gettext_lazy("Consumer")),
            Column("state", gettext_lazy("State")),
            Column("processing_time", gettext_lazy("Processing time"), numeric=True),
            sortable_column("oldest_age", gettext_lazy("Waiting for ack"), numeric=True),
            sortable_column("outstanding", gettext_lazy("Unacked"), numeric=True),
            sortable_column("deliver_rate", gettext_lazy("Deliver rate"), numeric=True, shown=False),
            sortable_column("ack_rate", gettext_lazy("Ack rate"), numeric=True),
            sortable_column("last_ack_age", gettext_lazy("Last ack"), numeric=True, shown=False),
            sortable_column("node", gettext_lazy("Node")),
        ),
        sort="-oldest_age",
    )

    def fetch_listing(self, query: Query) -> Listing[Consumer]:
        return self.cluster.adapter().clients().consumers(query)


class RefusalsView(ClusterView):
    """The recent refusals. This is the only page that shows their client data, so it is audited and not live."""

    permission_required = VIEW
    reads_messages = True
    required_capability = "report_refusals"

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        context: dict[str, object] = {"cluster": self.cluster, "active_section": "connections"}
        try:
            listing = self.cluster.adapter().clients().refused_data()
        except ClusterError as error:
            context["error_message"] = str(error)
            return render(request, "connections/refusals.html", context, status=503)
        context["silent"] = listing.silent
        context["rows"] = [
            (row.refusal, describe_refusal(row.refusal), [item.value for item in row.data])
            for row in listing.rows
        ]
        return render(request, "connections/refusals.html", context)


class ConnectionPage(PollingPage):
    """One connection with its channels and consumers."""

    permission = VIEW
    template = "connections/connection.html"
    section = "connections"
    partials = (
        "connections/_connection_state.html",
        "connections/_refusals.html",
        "connections/_connection_metrics.html",
        "connections/_connection_details.html",
    )

    def context(self, state: State) -> dict[str, Any]:
        result = self.query_cluster(("client", self.names["connection"]), self._fetch_client)
        client = result.value
        return {
            **result.as_context(),
            **refusals_context(state.nodes.values(), lambda row: self.names["connection"] in row.connections),
            "missing": result.is_missing,
            "connection": client.connection if client else None,
            "channels": client.channels if client else (),
            "consumers": client.consumers if client else (),
            "slow_consumers": [row for row in client.consumers if row.state in ("slow", "stuck")]
            if client
            else [],
        }

    def _fetch_client(self) -> Client | None:
        try:
            return self.cluster.adapter().clients().client(self.names["connection"])
        except NotFound:
            return None


MAX_CLOSE_REASON_CHARS: Final = 200


class CloseReasonForm(OperationForm):
    """The client receives the start of the reason that is recorded with the operation."""

    reason = ParsedField(lambda text: text.strip()[:MAX_CLOSE_REASON_CHARS])


class CloseConnectionView(OperationView):
    """Close a connection and send the reason to its client."""

    kind = CloseConnection()
    title = gettext_lazy("Close connection")
    parent = ("connections",)
    form_class = CloseReasonForm

    def confirmation_text(self, form: QueryDict) -> str:
        return _("close")
