"""The dialog that publishes a message."""

from __future__ import annotations

import json
from typing import Any, ClassVar, Final

from django import forms
from django.http import HttpRequest, HttpResponse, QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.messages import body_of
from brokers.domain.errors import ClusterError
from brokers.features.messages.operations.publish import PublishMessage
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.base import WRITES_CLUSTER
from brokers.framework.operations.selection import parse_headers
from brokers.framework.permissions.authorization import Access, Requirement, Resource
from brokers.framework.ui.form_values import parse_position
from brokers.framework.ui.operation_forms import (
    OperationForm,
    ParsedField,
    TextField,
    WholeNumberField,
    parse_json_object,
)
from brokers.framework.ui.queue_dialogs import QueueOperationView
from brokers.text.bodies.editable_body import MAX_TEXT_BYTES, EditableBody, encoding_of, normalize_newlines

MAX_PAYLOAD_CHARS: Final = 256 * 1024
TEXT_PROPERTIES: Final = (
    "content_type",
    "content_encoding",
    "correlation_id",
    "reply_to",
    "message_id",
    "type",
    "app_id",
    "expiration",
)
UNCOPIED_HEADER_PREFIXES: Final = (
    "x-death",
    "x-first-death-",
    "x-last-death-",
    "x-delivery-count",
    "x-acquired-count",
    "x-redrive",
    "x-replayed-",
    "x-restored-",
    "x-stream-offset",
    "x-deduplication-header",
)
"""Headers that identify a message or record its past, and therefore do not apply to a new one."""


def _parse_payload(text: str) -> str:
    payload = normalize_newlines(text)
    if len(payload) > MAX_PAYLOAD_CHARS:
        raise ValueError(_("The payload must not exceed %s KiB.") % (MAX_PAYLOAD_CHARS // 1024))
    return payload


def _parse_message_headers(text: str) -> dict[str, Any]:
    """Parse a JSON object, or lines of ``name=value``. Raises ``ValueError``."""
    text = text.strip()
    if len(text) > MAX_PAYLOAD_CHARS:
        raise ValueError(_("The headers must not exceed %s KiB.") % (MAX_PAYLOAD_CHARS // 1024))
    return parse_json_object(text, _("Headers")) if text.startswith("{") else parse_headers(text)


class PublishForm(OperationForm):
    """A message's payload and properties. Empty properties are omitted."""

    payload = ParsedField(_parse_payload)
    transient = forms.BooleanField(required=False)
    priority = WholeNumberField(gettext_lazy("the priority"), 255)
    headers = ParsedField(_parse_message_headers)

    def __init__(self, data: QueryDict) -> None:
        super().__init__(data)
        self.fields |= {name: TextField(name) for name in TEXT_PROPERTIES}

    def to_params(self) -> dict[str, Any]:
        properties = {"delivery_mode": 1 if self.cleaned_data["transient"] else 2}
        for name in (*TEXT_PROPERTIES, "priority", "headers"):
            if self.cleaned_data[name] not in (None, "", {}):
                properties[name] = self.cleaned_data[name]
        return {"payload": self.cleaned_data["payload"], "properties": properties}


class PublishView(QueueOperationView):
    """Publish one message, by default to the queue in the URL. ``?template=POSITION`` copies a past one."""

    kind = PublishMessage()
    title = gettext_lazy("Publish a message")
    skips_plan_review = True
    fields_template = "messages/_publish_fields.html"
    has_live_preview = True
    inputs: ClassVar[tuple[str, ...]] = ("exchange", "routing_key")
    verbatim_inputs = ("exchange", "routing_key")
    submission_inputs = ("payload",)
    form_class = PublishForm
    url_params: ClassVar = {"name": "name"}

    def get_initial(self) -> dict[str, Any]:
        return {"routing_key": self.names["name"]}

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        form = request.GET.copy()
        try:
            if (position := parse_position(form.get("template", ""))) is not None:
                form.update(self._template_values(position))
        except (ValueError, ClusterError) as error:
            return self.show(request, form, str(error), 409)
        return self.show(request, form)

    def _template_values(self, position: int) -> dict[str, str]:
        queue = self.names["vhost"], self.names["name"]
        self.cluster.authorize(list(Access(reads=(Resource(queue),))))
        row = self.cluster.adapter().retained().message(queue, position, MAX_TEXT_BYTES)
        if row.get("masked"):
            raise ValueError(_("This message is masked, so it cannot be a template. Replay it instead."))
        properties = row["properties"]
        body = None if row["truncated"] else EditableBody.decode(body_of(row), encoding_of(properties))
        if body is None or not body.is_declared:
            raise ValueError(_("This message is binary or too large for the form. Replay it instead."))
        record_message_access(self.cluster, "viewed", queue, position=position, preview=self.kind.name)
        headers = {
            name: value
            for name, value in row["headers"].items()
            if not name.startswith(UNCOPIED_HEADER_PREFIXES)
        }
        route = {"exchange": row["exchange"], "routing_key": row["routing_key"]}
        return {
            # A user with a queue scope may publish only directly to the queue, which is the form's default.
            **(route if self.cluster.allows(WRITES_CLUSTER) else {}),
            **{name: str(properties.get(name, "")) for name in (*TEXT_PROPERTIES, "priority")},
            "message_id": "",  # With the same ID, the new message could be dropped as a duplicate.
            "transient": "1" if properties.get("delivery_mode") == 1 else "",
            "headers": json.dumps(headers) if headers else "",
            "payload": body.form_text,
        }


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
