"""Browse the messages in a queue without consuming them.

If the broker can only get and requeue messages, browsing is an explicit action that needs operator
permission.
"""

from __future__ import annotations

from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.shortcuts import redirect

from brokers.adapters.interfaces.dead_letters import END_POSITION, MessagePage, MessageSelector
from brokers.adapters.interfaces.messages import BrowseRefused
from brokers.framework.live.watcher import get_state
from brokers.framework.operations.search_gaps import describe_search_gaps
from brokers.framework.permissions.authorization import OPERATE
from brokers.framework.ui.base import QueueView
from brokers.framework.ui.downloads import body_download
from brokers.framework.ui.form_values import definition_text, parse_position, parse_search
from brokers.framework.ui.message_display import (
    MAX_LISTED_BODY_BYTES,
    MAX_SHOWN_BODY_BYTES,
    MESSAGES_PER_PAGE,
    message_details,
    with_previews,
)

GET_MESSAGE_COUNT: Final = 20
"""The number of messages shown if browsing requeues them.

They are shown in full, because opening one would requeue it again. There is no pagination, because requeuing
can change the order.
"""
MAX_GET_MESSAGE_COUNT: Final = 100
"""The number of messages shown after the user asks for more, on a queue where browsing requeues them."""


class MessagesView(QueueView):
    """A page of messages. It is not live, so rows do not move while the user reads them."""

    template = "messages/list.html"

    @property
    def base_context(self) -> dict[str, Any]:
        state, ready_only = get_state(self.cluster), self.request.GET.get("ready") == "1"
        queue_context = {"state": state, "queue": state.queues.get(self.key), "tab": "queue-messages"}
        return {**super().base_context, **queue_context, "ready_only": ready_only}

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        if self.cluster.adapter().messages().peek_requeues:
            return self.show(peek_requeues=True)
        return self.browse(MESSAGES_PER_PAGE, MAX_LISTED_BODY_BYTES)

    def browse(self, count: int, max_bytes: int) -> HttpResponse:
        """Render up to ``count`` messages with at most ``max_bytes`` of each body."""
        query, adapter = self.request.GET, self.cluster.adapter()
        first, ready_only = parse_position(query.get("from", "")) or 0, query.get("ready") == "1"
        page: MessagePage
        if search := parse_search(query):
            page = adapter.dead_letters().page(
                self.key, MessageSelector(END_POSITION, search=search), first, count, max_bytes
            )
        else:
            page = adapter.messages().peek(
                self.key, first=first, count=count, max_bytes=max_bytes, ready_only=ready_only
            )
        messages = [row for row in page.messages if not ready_only or row["state"] == "ready"]
        rows = with_previews(messages, self.key[1])
        if adapter.messages().peek_requeues:
            details = message_details(messages, self.key[1])
            rows = [{**row, "message": message} for row, message in zip(rows, details, strict=True)]
        return self.show(
            rows=rows,
            next_position=page.next_position,
            end=page.end,
            first=first,
            search_gaps=describe_search_gaps(page.search_gaps),
        )


class GetAndRequeueView(MessagesView):
    """Browse messages by getting and requeuing them. This has side effects, so it requires a POST."""

    permission_required = OPERATE

    @property
    def base_context(self) -> dict[str, Any]:
        requeues = self.cluster.adapter().messages().peek_requeues
        return {
            **super().base_context,
            "peek_requeues": requeues,
            "larger_count": 0 if self.request.POST.get("more") else MAX_GET_MESSAGE_COUNT,
        }

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        if not self.cluster.adapter().messages().peek_requeues:
            return redirect("queue-messages", self.cluster.slug, *self.key)
        try:
            return self.browse(
                MAX_GET_MESSAGE_COUNT if request.POST.get("more") else GET_MESSAGE_COUNT, MAX_SHOWN_BODY_BYTES
            )
        except BrowseRefused as error:
            return self.show(409, refusal_reason=str(error), suggested_policy=definition_text(error.remedy))


class QueueMessageView(MessagesView):
    """Show one message in a dialog or as a page. With ``download``, return its body as a file."""

    def show(self, status: int = 200, /, **context: object) -> HttpResponse:
        return self.dialog(
            "messages/_queue_message.html", self.base_context | context, status, page="messages/message.html"
        )

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        position, messages = int(self.names["position"]), self.cluster.adapter().messages()
        if messages.peek_requeues:  # the list already shows full messages
            return redirect("queue-messages", self.cluster.slug, *self.key)
        page = messages.peek(self.key, first=position, count=1, max_bytes=MAX_SHOWN_BODY_BYTES)
        row = next((row for row in page.messages if row["position"] == position), None)
        if row is None:
            return self.show(200 if self.in_dialog else 404, is_removed=True)
        if "download" in request.GET:
            return body_download(request, self.cluster.adapter(), self.key, row)
        return self.show(message=message_details([row], self.key[1])[0])
