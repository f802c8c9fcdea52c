"""Views to browse, release and discard the messages that wait in a delayed exchange."""

from __future__ import annotations

from typing import Any

from django.http import HttpRequest, QueryDict
from django.http.response import HttpResponseBase
from django.shortcuts import render
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.dead_letters import END_POSITION, MessageSelector
from brokers.domain.content import DELAYED
from brokers.features.topology.operations import DiscardDelayed, ReleaseDelayed
from brokers.features.topology.views.actions import ExchangeOperationView
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.ui.base import QueueView
from brokers.framework.ui.downloads import body_download
from brokers.framework.ui.form_values import parse_position, parse_search, parse_selection
from brokers.framework.ui.message_display import (
    MAX_LISTED_BODY_BYTES,
    MAX_SHOWN_BODY_BYTES,
    MESSAGES_PER_PAGE,
    message_details,
    with_previews,
)


class DelayedView(QueueView):
    """List delayed messages in arrival order, or show one. With ``download``, return its body as a file."""

    supports_queue_scope = False
    template = "topology/delayed/messages.html"
    section = "topology"

    def get(self, request: HttpRequest, **kwargs: Any) -> HttpResponseBase:
        name, position, adapter = self.key[1], kwargs.get("position"), self.cluster.adapter()
        first = parse_position(request.GET.get("from", "")) if position is None else position
        count, max_bytes = (
            (MESSAGES_PER_PAGE, MAX_LISTED_BODY_BYTES) if position is None else (1, MAX_SHOWN_BODY_BYTES)
        )
        selection = MessageSelector(END_POSITION, search=parse_search(request.GET))
        page = adapter.messages().peek_delayed(self.key, selection, first or 0, count, max_bytes)
        if position is None:
            return self.show(
                rows=with_previews(page.messages, name),
                next_position=page.next_position,
                first=first,
                search_gaps=describe_search_gaps(page.search_gaps),
            )
        row = next((row for row in page.messages if row["position"] == position), None)
        if row is None:
            return render(request, "topology/delayed/message.html", self.base_context, status=404)
        if "download" in request.GET:
            return body_download(request, adapter, (*self.key, DELAYED), row)
        return render(
            request,
            "topology/delayed/message.html",
            self.base_context | {"message": message_details([row], name)[0]},
        )


class ReleaseDelayedView(ExchangeOperationView):
    """Release the selected delayed messages, or all of them, before they are due."""

    kind = ReleaseDelayed()
    confirm_label = gettext_lazy("Release")
    title = gettext_lazy("Release from %s")
    parent = "delayed", "vhost", "name"
    fields_template = "topology/delayed/_selection.html"

    def clean_positions(self, form: QueryDict) -> list[int] | None:
        positions, _groups = parse_selection(form)
        if positions is None and "selected" in form:
            raise ValueError(_("Select at least one message."))
        return positions

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        return {"positions": parse_selection(form)[0]}


class DiscardDelayedView(ReleaseDelayedView):
    kind = DiscardDelayed()
    confirm_label = gettext_lazy("Discard")
    title = gettext_lazy("Discard from %s")
