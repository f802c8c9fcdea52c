"""Dialogs for operations on exchanges, bindings and policies."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, ClassVar, Final

from django import forms
from django.http import QueryDict
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.listing import ALL
from brokers.adapters.policy_matching import build_overriding_policy
from brokers.domain.types import QueueKey
from brokers.features.topology.operations import (
    Bind,
    DeclareExchange,
    DeleteExchange,
    DeletePolicy,
    SetPolicy,
    Unbind,
)
from brokers.features.topology.views.pages import parse_headers
from brokers.framework.ui.form_values import MAX_NAME_LENGTH, definition_text
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    JsonObjectField,
    NameField,
    OperationForm,
    ParsedField,
    TextField,
)
from brokers.framework.ui.queue_dialogs import FormOperationView

EXCHANGE_TYPES: Final = (
    "direct",
    "fanout",
    "topic",
    "headers",
    "x-consistent-hash",
    "x-delayed-message",
    "x-local-random",
    "x-message-deduplication",
    "x-modulus-hash",
)
APPLY_TO: Final = {
    "all": gettext_lazy("queues and exchanges"),
    "queues": gettext_lazy("queues"),
    "quorum_queues": gettext_lazy("replicated queues"),
    "classic_queues": gettext_lazy("queues in memory"),
    "streams": gettext_lazy("streams"),
    "exchanges": gettext_lazy("exchanges"),
}
MAX_HEADERS_CHARS: Final = 8000
"""The text area allows 4,000 characters, and browsers send each line break as two."""


def _parse_exchange_type(text: str) -> str:
    if text not in EXCHANGE_TYPES:
        raise ValueError(_("Unknown exchange type: %.60s.") % text)
    return text


class ExchangeForm(OperationForm):
    name = NameField(gettext_lazy("Enter an exchange name."))
    type = ParsedField(_parse_exchange_type, default="direct")
    transient = forms.BooleanField(required=False)
    alternate = TextField(gettext_lazy("Alternate exchange"))
    more = JsonObjectField(gettext_lazy("Arguments"))

    def to_params(self) -> dict[str, Any]:
        arguments = self.cleaned_data["more"]
        if alternate := self.cleaned_data["alternate"]:
            arguments["alternate-exchange"] = alternate
        return {
            "name": self.cleaned_data["name"],
            "type": self.cleaned_data["type"],
            "durable": not self.cleaned_data["transient"],
            "arguments": arguments,
        }


class DeclareExchangeView(FormOperationView):
    kind = DeclareExchange()
    confirm_label = gettext_lazy("Declare")
    title = gettext_lazy("Declare an exchange")
    parent = ("exchanges",)
    fields_template = "topology/_exchange_fields.html"
    inputs = ("name", "vhost", "type", "auto_delete", "internal")
    verbatim_inputs = ("vhost",)
    submission_inputs = ("name",)
    form_class = ExchangeForm
    initial: ClassVar = {"vhost": "/"}

    def input_choices(self) -> Mapping[str, Collection[Any]]:
        return {**super().input_choices(), "type": EXCHANGE_TYPES}


class ExchangeOperationView(OperationView):
    """Base view for operations on the exchange in the URL."""

    parent: ClassVar[tuple[str, ...]] = ("exchange", "vhost", "name")

    def target(self, form: QueryDict) -> str:
        return self.names["name"]


class DeleteExchangeView(ExchangeOperationView):
    kind = DeleteExchange()
    title = gettext_lazy("Delete exchange %s")
    parent = ("exchanges",)


def _parse_binding_arguments(text: str) -> dict[str, object]:
    if len(text) > MAX_HEADERS_CHARS:
        message = _("%(field)s: the maximum length is %(maximum)s.")
        raise ValueError(message % {"field": _("Headers"), "maximum": MAX_HEADERS_CHARS})
    return dict(parse_headers(text))


class BindingForm(OperationForm):
    """Base form for a new binding. A subclass adds the end of the binding that the URL does not name."""

    headers = ParsedField(_parse_binding_arguments)

    def to_params(self) -> dict[str, Any]:
        params = dict(self.cleaned_data)
        params["arguments"] = params.pop("headers")
        return params


class ExchangeBindingForm(BindingForm):
    destination = NameField(gettext_lazy("Enter the destination queue or exchange."), strip=False)


class QueueBindingForm(BindingForm):
    source = NameField(gettext_lazy("Enter an exchange name."), strip=False)


class BindView(FormOperationView, ExchangeOperationView):
    """Bind a queue or an exchange to the exchange in the URL."""

    kind = Bind()
    title = gettext_lazy("Bind to %s")
    fields_template = "topology/_binding_fields.html"
    inputs = ("destination", "routing_key")
    verbatim_inputs = ("routing_key",)
    submission_inputs = ("destination",)
    form_class = ExchangeBindingForm
    initial: ClassVar = {"destination_type": "queue", "routing_key": ""}
    url_params: ClassVar = {"source": "name"}


class UnbindView(ExchangeOperationView):
    """Remove one binding from the exchange in the URL."""

    kind = Unbind()
    hidden_inputs = ("destination_type", "destination", "routing_key", "arguments")
    verbatim_inputs = ("destination", "routing_key")
    initial: ClassVar = {"destination_type": "queue", "destination": "", "routing_key": ""}
    url_params: ClassVar = {"source": "name"}

    def confirmation_text(self, form: QueryDict) -> str:
        return form.get("destination", "")[:MAX_NAME_LENGTH]

    def heading(self, form: QueryDict) -> str:
        return _("Unbind %(to)s from %(source)s") % {
            "to": form.get("destination", "")[:MAX_NAME_LENGTH],
            "source": self.names["name"],
        }


class BindQueueView(FormOperationView):
    """Bind the queue in the URL to an exchange."""

    kind = Bind()
    title = gettext_lazy("Bind %(name)s to an exchange")
    parent = ("queue-setup", "vhost", "name")
    fields_template = "topology/_queue_binding_fields.html"
    inputs = ("routing_key",)
    verbatim_inputs = ("routing_key",)
    submission_inputs = ("source",)
    form_class = QueueBindingForm
    initial: ClassVar = {"routing_key": ""}
    fixed_params: ClassVar = {"destination_type": "queue"}
    url_params: ClassVar = {"destination": "name"}

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        query = replace(ALL, vhost=self.names["vhost"], sort="name")
        return {"exchanges": [row.name for row in self.cluster.adapter().topology().exchanges(query).rows]}


class UnbindQueueView(OperationView):
    """Remove one binding of the queue in the URL."""

    kind = Unbind()
    parent = ("queue-setup", "vhost", "name")
    hidden_inputs = ("source", "routing_key", "arguments")
    verbatim_inputs = ("source", "routing_key")
    initial: ClassVar = {"source": "", "routing_key": ""}
    fixed_params: ClassVar = {"destination_type": "queue"}
    url_params: ClassVar = {"destination": "name"}

    def heading(self, form: QueryDict) -> str:
        return _("Unbind %(to)s from %(source)s") % {
            "to": self.names["name"],
            "source": form.get("source", "")[:MAX_NAME_LENGTH],
        }


def _parse_definition(text: str) -> dict[str, object]:
    return dict(parse_headers(text, json_types=(str, int, float, bool, list, dict)))


class PolicyForm(OperationForm):
    name = TextField(gettext_lazy("Name"), strip=False)
    definition = ParsedField(_parse_definition)
    apply_to = ParsedField(lambda text: text if text in APPLY_TO else "queues")

    def __init__(self, data: QueryDict) -> None:
        super().__init__(data)
        self.fields["initial-definition"] = ParsedField(_parse_definition)

    def to_params(self) -> dict[str, Any]:
        name = self.cleaned_data["name"]
        definition = self.cleaned_data["definition"]
        if not name.strip() or not definition:
            raise ValueError(_("Enter a policy name and at least one definition key."))
        # Only a key that the dialog showed can have been removed by the user.
        removed = dict.fromkeys(self.cleaned_data["initial-definition"])
        return {"name": name, "definition": removed | definition, "apply_to": self.cleaned_data["apply_to"]}


class SetPolicyView(FormOperationView):
    """Create or update a policy. ``name`` and ``vhost`` in the query prefill an existing policy.

    ``queue`` and ``definition`` prefill a new policy for that queue only, which adds ``definition`` to its
    current effective policy.
    """

    kind = SetPolicy()
    title = gettext_lazy("Set a policy")
    parent = ("policies",)
    fields_template = "topology/_policy_fields.html"
    inputs = ("vhost", "operator")
    verbatim_inputs = ("vhost", "pattern")
    submission_inputs = ("pattern",)
    initial: ClassVar = {"vhost": "/", "priority": 0}
    form_class = PolicyForm

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        values: dict[str, Any] = form.dict()
        if "pattern" not in form and (name := form.get("name")):
            values |= self._existing_policy_values(form.get("vhost", "/"), name, bool(form.get("operator")))
        elif "pattern" not in form and (queue := form.get("queue")):
            values |= self._overriding_policy_values(
                (form.get("vhost", "/"), queue), parse_headers(form.get("definition", ""))
            )
        return {**super().extra_context(form), "apply_to_choices": APPLY_TO, "values": values}

    def back_url(self) -> str:
        """Return the URL of the queue's page if the dialog was opened there, or else of the policy list."""
        form = self.request.POST or self.request.GET
        if (queue := form.get("queue")) and (vhost := form.get("vhost")):
            page = "queue-messages" if form.get("of_queue") else "dead-letter-queue"
            if form.get("of_history"):
                page = "queue-history"
            return reverse(page, args=(self.cluster.slug, vhost, queue))
        return super().back_url()

    def _existing_policy_values(self, vhost: str, name: str, operator: bool) -> dict[str, Any]:
        for policy in self.cluster.adapter().topology().policies(vhost):
            if (policy.name, policy.operator) == (name, operator):
                return {
                    "pattern": policy.pattern,
                    "apply_to": policy.apply_to,
                    "priority": policy.priority,
                    "definition": definition_text(policy.definition),
                    "initial-definition": definition_text(policy.definition),
                }
        return {}

    def _overriding_policy_values(self, queue: QueueKey, additions: Mapping[str, object]) -> dict[str, Any]:
        current = self.cluster.adapter().topology().effective_settings(queue).policy
        policy = build_overriding_policy(queue, current, additions)
        return {
            "name": policy.name,
            "pattern": policy.pattern,
            "apply_to": policy.apply_to,
            "priority": policy.priority,
            "definition": definition_text(policy.definition),
        }


class DeletePolicyView(OperationView):
    """Delete the policy in the URL, or the operator policy if the query has ``operator``."""

    kind = DeletePolicy()
    title = gettext_lazy("Delete policy %s")
    parent = ("policies",)
    hidden_inputs = ("operator",)
