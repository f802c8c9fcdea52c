"""Views to browse, release and discard the messages that wait in a delayed exchange."""

from __future__ import annotations

from collections.abc import Collection

from django.utils.translation import gettext_lazy

from brokers.domain.content import DELAYED, SourceKey
from brokers.features.messages.views.browser import DISCARD, Action, MessageBrowserView
from brokers.features.topology.operations import DiscardDelayed, ReleaseDelayed
from brokers.features.topology.views.actions import ExchangeOperationView
from brokers.framework.ui.message_dialogs import MessageOperationView


class DelayedView(MessageBrowserView):
    supports_queue_scope = False
    template = "topology/delayed/messages.html"
    section = "topology"
    list_url_name = "delayed"
    message_url_name = "delayed-message"
    status_heading = gettext_lazy("Delivery due")
    actions = (
        Action(gettext_lazy("Release…"), "delayed-release"),
        DISCARD._replace(url_name="delayed-discard"),
    )

    @property
    def source(self) -> SourceKey:
        return (*self.key, DELAYED)

    @property
    def criteria(self) -> Collection[str]:
        return {*super().criteria} - {"outcomes", "consumer"}


class ReleaseDelayedView(MessageOperationView, ExchangeOperationView):
    """Release the selected delayed messages, or all of them, before they are due."""

    kind = ReleaseDelayed()
    confirm_label = gettext_lazy("Release")
    title = gettext_lazy("Release from %s")
    parent = "delayed", "vhost", "name"


class DiscardDelayedView(ReleaseDelayedView):
    kind = DiscardDelayed()
    confirm_label = gettext_lazy("Discard")
    title = gettext_lazy("Discard from %s")
