"""The dialog that publishes a message."""

from __future__ import annotations

from typing import Any, ClassVar, Final

from django.http import QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.features.messages.operations.publish import PublishMessage
from brokers.features.messages.operations.replay import parse_headers
from brokers.framework.operations.base import WRITES_CLUSTER
from brokers.framework.ui.form_values import MAX_NAME_LENGTH, parse_whole_number
from brokers.framework.ui.queue_dialogs import QueueOperationView
from brokers.utils.authorization import Requirement
from brokers.utils.editable_body import normalize_newlines

MAX_PAYLOAD_CHARS: Final = 256 * 1024


class PublishView(QueueOperationView):
    """Publish one message, by default to the queue in the URL."""

    kind = PublishMessage()
    title = gettext_lazy("Publish a message")
    skips_plan_review = True
    fields_template = "messages/_publish_fields.html"
    has_live_preview = True
    inputs: ClassVar[tuple[str, ...]] = ("exchange", "routing_key")
    verbatim_inputs = ("exchange", "routing_key")
    submission_inputs = ("payload",)
    url_params: ClassVar = {"name": "name"}

    def get_initial(self) -> dict[str, Any]:
        return {"routing_key": self.names["name"]}

    def clean_payload(self, form: QueryDict) -> str:
        payload = normalize_newlines(form.get("payload", ""))
        if len(payload) > MAX_PAYLOAD_CHARS:
            raise ValueError(_("The payload must not exceed %s KiB.") % (MAX_PAYLOAD_CHARS // 1024))
        return payload

    def clean_properties(self, form: QueryDict) -> dict[str, Any]:
        return parse_message_properties(form)


class ExchangePublishView(PublishView):
    """Publish one message to the exchange in the URL."""

    title = gettext_lazy("Publish a message to %(name)s")
    parent = ("exchange", "vhost", "name")
    inputs = ("routing_key",)
    url_params: ClassVar = {"exchange": "name"}

    @classmethod
    def requirements(cls) -> list[Requirement]:
        # An exchange can route to any queue, and the name in the URL must not be taken for a queue's.
        return list(WRITES_CLUSTER)

    def get_initial(self) -> dict[str, Any]:
        return {"routing_key": ""}


def parse_message_properties(form: QueryDict) -> dict[str, Any]:
    """Return the message properties from the form's fields. Raises ``ValueError``."""
    properties: dict[str, Any] = {"delivery_mode": 1 if form.get("transient") else 2}
    for name in ("content_type", "correlation_id", "reply_to", "message_id", "type", "app_id", "expiration"):
        if text := form.get(name, "").strip()[:MAX_NAME_LENGTH]:
            properties[name] = text
    if (priority := parse_whole_number(form.get("priority", ""), _("the priority"), 255)) is not None:
        properties["priority"] = priority
    if headers := parse_headers(form.get("headers", "")[:4000]):
        properties["headers"] = headers
    return properties
