"""Pages for MQTT sessions and retained messages."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Any, ClassVar
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.control.mqtt import RETAINED_QUEUE, MqttSession, topic_of
from brokers.adapters.listing import Listing, Query
from brokers.domain.errors import ClusterError, NotFound, RequestRejected
from brokers.features.mqtt.operations import DeleteRetained, DeleteSession, session_queues
from brokers.framework.live.page import Context, Part, Rows
from brokers.framework.live.state import State
from brokers.framework.live.table import Column, Table
from brokers.framework.live.watcher import get_state
from brokers.framework.message_audit import record_message_access
from brokers.framework.permissions.authorization import OPERATE, READ, VIEW, Requirement, Resource
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.form_values import parse_filters, parse_position
from brokers.framework.ui.listing import ListingPage, sortable_column
from brokers.framework.ui.message_display import MAX_LISTED_BODY_BYTES, MESSAGES_PER_PAGE, with_previews
from brokers.framework.ui.operation_dialog import OperationView


def _session_requirements(permission: str, vhost: str) -> list[Requirement]:
    return [Requirement(permission, Resource(queue)) for queue in session_queues(vhost)]


class SessionsPage(ListingPage):
    """The sessions of one virtual host."""

    template = "mqtt/sessions.html"
    section = "mqtt"
    required_capability = "mqtt"
    supports_queue_scope = True
    csv_columns = MqttSession
    poll_interval_s = 5.0  # A node visits every session for each query.
    filters = ("vhost", "state")
    filter_choices: ClassVar = {
        "state": {"connected": gettext_lazy("connected"), "disconnected": gettext_lazy("disconnected")}
    }
    table = Table[MqttSession](
        (
            sortable_column("client_id", gettext_lazy("Client ID")),
            Column("state", gettext_lazy("State")),
            sortable_column("queued", gettext_lazy("Queued"), numeric=True),
            Column("unacked", gettext_lazy("Unacked"), numeric=True),
            Column("subscriptions", gettext_lazy("Subscriptions"), numeric=True),
            Column("user", gettext_lazy("User")),
            Column("node", gettext_lazy("Node")),
            Column("expiry", gettext_lazy("Expires")),
        ),
        sort="client_id",
    )

    @property
    def query(self) -> Query:
        return replace(
            super().query, vhost=self.params.get("vhost") or next(iter(self.state.mqtt_vhosts), "/")
        )

    def _is_in_scope(self, vhost: str) -> bool:
        return all(self.cluster.scope.includes(*queue) for queue in session_queues(vhost))

    def fetch_listing(self, query: Query) -> Listing[MqttSession]:
        return self.cluster.adapter().mqtt().sessions(query) if self._is_in_scope(query.vhost) else Listing()

    def context(self, state: State) -> dict[str, Any]:
        query = self.query
        # Users with different scopes share the query cache.
        is_in_scope = self._is_in_scope(query.vhost)
        result = self.query_cluster(("mqtt", query, is_in_scope), lambda: self.fetch_listing(query))
        return {
            **result.as_context(),
            **self.listing_context(result.value),
            "is_in_scope": is_in_scope,
            "vhost": query.vhost,
            "vhosts": sorted({*state.mqtt_vhosts, query.vhost}),
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        if context["is_loaded"]:
            yield from map(Part, ("connections/_notes.html", "components/_count.html"))
            yield Rows("mqtt/_rows.html", "mqtt/_row.html", "row", context["rows"], key=attrgetter("id"))


class MqttView(ClusterView):
    """Base class of the views that check the role's scope themselves, because their URL names no queue."""

    permission_required = VIEW
    supports_queue_scope = True
    required_capability = "mqtt"


class SessionView(MqttView):
    """One session, in a dialog or as a page."""

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        vhost = self.names["vhost"]
        client_id = self.names["client_id"]
        self.cluster.authorize(_session_requirements(VIEW, vhost))
        context: dict[str, Any] = {"title": client_id, "vhost": vhost, "active_section": "mqtt"}
        try:
            details = self.cluster.adapter().mqtt().session(vhost, client_id)
        except NotFound:
            context["error_message"] = _("This session has ended.")
            return self.dialog("mqtt/_session.html", context, 200 if self.in_dialog else 404)
        except ClusterError as error:
            return self.dialog("mqtt/_session.html", {**context, "error_message": str(error)}, 503)
        if details.will_topic and self.cluster.allows(_session_requirements(READ, vhost)):
            record_message_access(self.cluster, "viewed", (vhost, details.session.queue), will_of=client_id)
            context["will_topic"] = details.will_topic
        context |= {"row": details.session, "subscriptions": details.subscriptions}
        context["search"] = "x-mqtt-recipient=" + json.dumps(details.session.id, ensure_ascii=False)
        context["can_delete"] = self.cluster.allows(_session_requirements(OPERATE, vhost))
        return self.dialog("mqtt/_session.html", context)


class RetainedView(MqttView):
    """The retained messages of one virtual host. The page is not live, like that of a queue's messages."""

    reads_messages = True

    def audit_message_access(self) -> None:
        """Record nothing, because only ``get`` knows the queue."""

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        state = get_state(self.cluster)
        params = parse_filters(request.GET, "vhost", "q")
        vhosts = [
            name for name in state.mqtt_vhosts if self.cluster.read_scope.includes(name, RETAINED_QUEUE)
        ]
        vhost = params.get("vhost") or next(iter(vhosts), "/")
        topic_filter = params.get("q", "")
        status = 200
        queue = vhost, RETAINED_QUEUE
        context: dict[str, Any] = {"cluster": self.cluster, "active_section": "mqtt", "name": RETAINED_QUEUE}
        context |= {"vhost": vhost, "vhosts": sorted({*vhosts, vhost}), "topic_filter": topic_filter}
        if vhosts or "vhost" in params:
            self.cluster.authorize(Requirement(name, Resource(queue)) for name in (VIEW, READ))
            try:
                first = parse_position(request.GET.get("from", "")) or 0
                mqtt = self.cluster.adapter().mqtt()
                page = mqtt.retained_messages(
                    vhost, topic_filter, first, MESSAGES_PER_PAGE, MAX_LISTED_BODY_BYTES
                )
                record_message_access(self.cluster, "searched" if topic_filter else "viewed", queue)
                rows = [(topic_of(row), row) for row in with_previews(page.messages, RETAINED_QUEUE)]
                context |= {"rows": rows, "first": first, "next": page.next, "total": page.total}
            except NotFound:
                pass  # The first retained message creates the queue.
            except (ValueError, ClusterError) as error:
                context["error_message"] = str(error)
                status = 400 if isinstance(error, ValueError | RequestRejected) else 503
        return render(request, "mqtt/retained.html", context, status=status)


class DeleteView(OperationView):
    def heading(self, form: QueryDict) -> str:
        client_id = self.names.get("client_id")
        return f"{self.kind.title}: {client_id}" if client_id else str(self.kind.title)

    def confirmation_text(self, form: QueryDict) -> str:
        return _("delete")

    def back_url(self) -> str:
        return super().back_url() + "?" + urlencode({"vhost": self.names["vhost"]})


class DeleteSessionView(DeleteView):
    kind = DeleteSession()
    parent = ("mqtt",)


class DeleteRetainedView(DeleteView):
    kind = DeleteRetained()
    parent = ("mqtt-retained",)
