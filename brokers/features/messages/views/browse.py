"""Browse the messages in a queue without consuming them.

If the broker can only get and requeue messages, browsing is an explicit action that needs operator
permission.
"""

from __future__ import annotations

from typing import Any, Final

from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.shortcuts import redirect
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.messages import BrowseRefused
from brokers.domain.types import QueueKey
from brokers.features.messages.views.browser import (
    CANCEL,
    DISCARD,
    EXPORT,
    RUN_NOW,
    Action,
    MessageBrowserView,
)
from brokers.framework.live.watcher import get_state
from brokers.framework.permissions.authorization import OPERATE
from brokers.framework.ui.form_values import definition_text
from brokers.framework.ui.message_display import (
    MAX_SHOWN_BODY_BYTES,
    message_details,
)

GET_MESSAGE_COUNT: Final = 20
"""The number of messages shown if browsing requeues them.

They are shown in full, because opening one would requeue it again. There is no pagination, because requeuing
can change the order.
"""
MAX_GET_MESSAGE_COUNT: Final = 100
"""The number of messages shown after the user asks for more, on a queue where browsing requeues them."""


class QueueTabView(MessageBrowserView):
    """A message browser below the header and the tabs of its queue."""

    @property
    def base_context(self) -> dict[str, Any]:
        state = get_state(self.cluster)
        return super().base_context | {
            "state": state,
            "queue": state.queues.get(self.key),
            "tab": self.list_url_name,
        }


class MessagesView(QueueTabView):
    template = "messages/list.html"
    list_url_name = "queue-messages"
    message_url_name = "queue-message"
    actions = (Action(gettext_lazy("Move or republish…"), "redrive"), EXPORT, DISCARD)
    action_params = (("of_queue", "1"),)

    def list_actions(self) -> list[tuple[Action, QueueKey]]:
        if self.query.getlist("outcome") != ["scheduled"]:
            return super().list_actions()
        return [(RUN_NOW, self.key), *super().list_actions(), (CANCEL, self.key)]

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        if not self.requeues:
            return super().get(request, **kwargs)
        return (
            redirect("queue-messages", self.cluster.slug, *self.key) if "position" in kwargs else self.show()
        )


class GetAndRequeueView(MessagesView):
    """Browse messages by getting and requeuing them. This has side effects, so it requires a POST."""

    permission_required = OPERATE

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponseBase:
        if not self.requeues:
            return redirect("queue-messages", self.cluster.slug, *self.key)
        count = MAX_GET_MESSAGE_COUNT if request.POST.get("more") else GET_MESSAGE_COUNT
        try:
            page = (
                self.cluster.adapter().messages().peek(self.key, count=count, max_bytes=MAX_SHOWN_BODY_BYTES)
            )
        except BrowseRefused as error:
            return self.show(409, refusal_reason=str(error), suggested_policy=definition_text(error.remedy))
        rows = self.build_rows(self.key, page.messages, MessageSelection())
        for row, message in zip(rows, message_details(page.messages, self.key[1]), strict=True):
            row |= {"message": message, "detail_template": "messages/_message.html"}
        has_more = page.next_position is not None and count < MAX_GET_MESSAGE_COUNT
        return self.show(rows=rows, larger_count=MAX_GET_MESSAGE_COUNT if has_more else 0)
