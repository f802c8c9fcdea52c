"""Dialogs for operations on one queue, on selected queues, or on all queues that match a filter."""

from __future__ import annotations

from typing import Any, ClassVar, Final

from django import forms
from django.http import QueryDict
from django.urls import reverse
from django.utils.translation import gettext_lazy

from brokers.features.nodes.operations.disk_damage import SalvageQueue
from brokers.features.nodes.operations.leadership import Failover
from brokers.features.queues.operations import DeclareQueue, DeleteQueue, Purge, TransferLeaders
from brokers.framework.operations.cluster_checks import eligible_leaders
from brokers.framework.ui.operation_forms import (
    JsonObjectField,
    NameField,
    OperationForm,
    ParsedField,
    TextField,
    WholeNumberField,
)
from brokers.framework.ui.queue_dialogs import (
    BulkQueueOperationView,
    FormOperationView,
    QueueOperationView,
)


class PurgeView(BulkQueueOperationView):
    kind = Purge()
    title = gettext_lazy("Purge %s")


class DeleteQueueView(BulkQueueOperationView):
    kind = DeleteQueue()
    confirm_label = gettext_lazy("Delete")
    title = gettext_lazy("Delete %s")
    fields_template = "queues/_delete_fields.html"
    inputs = ("if_unused", "if_empty", "force")
    has_live_preview = True

    def back_url(self) -> str:
        """Return to the queue list after a deletion, because the queue's page no longer exists."""
        if self.request.method == "POST":
            return reverse("queues", args=(self.cluster.slug,))
        return super().back_url()


class TransferLeadersView(BulkQueueOperationView):
    kind = TransferLeaders()
    title = gettext_lazy("Transfer the leadership of %s")
    fields_template = "queues/_transfer_fields.html"
    has_live_preview = True

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        nodes = self.cluster.adapter().status().nodes
        running = sorted(node.name for node in nodes if node.state == "running")
        return {**super().extra_context(form), "nodes": running}


_NUMERIC_ARGUMENTS: Final = {
    "replicas": "x-quorum-initial-group-size",
    "ttl": "x-message-ttl",
    "max_length": "x-max-length",
    "delivery_limit": "x-delivery-limit",
    "breaker_threshold": "x-breaker-threshold",
}
_TEXT_ARGUMENTS: Final = {
    "overflow": "x-overflow",
    "dead_letter_exchange": "x-dead-letter-exchange",
    "dead_letter_key": "x-dead-letter-routing-key",
    "group_header": "x-group-header",
    "due_header": "x-due-header",
}


class QueueForm(OperationForm):
    """A new queue. The JSON in ``more`` overrides the arguments that have their own input."""

    name = NameField(gettext_lazy("Enter a queue name."), strip=False)
    kind = ParsedField(str)
    delivery_rate = TextField("x-delivery-rate")
    dead_letters_to_default = forms.BooleanField(required=False)
    more = JsonObjectField(gettext_lazy("Additional arguments"))

    def __init__(self, data: QueryDict) -> None:
        super().__init__(data)
        self.fields |= {field: WholeNumberField(argument) for field, argument in _NUMERIC_ARGUMENTS.items()}
        self.fields |= {field: TextField(argument) for field, argument in _TEXT_ARGUMENTS.items()}

    def to_params(self) -> dict[str, Any]:
        return {
            "name": self.cleaned_data["name"],
            "durable": self.cleaned_data["kind"] != "memory",
            "arguments": self._arguments(),
        }

    def _arguments(self) -> dict[str, Any]:
        arguments = {
            argument: self.cleaned_data[field]
            for field, argument in (_NUMERIC_ARGUMENTS | _TEXT_ARGUMENTS).items()
            if self.cleaned_data[field] not in (None, "")
        }
        if rate := self.cleaned_data["delivery_rate"]:
            # Clients must redeclare the same value, and several libraries can send a fraction only as a string.
            arguments["x-delivery-rate"] = int(rate) if rate.isascii() and rate.isdecimal() else rate
        if self.cleaned_data["dead_letters_to_default"]:
            arguments.setdefault("x-dead-letter-exchange", "")
        return arguments | self.cleaned_data["more"]


class DeclareQueueView(FormOperationView):
    kind = DeclareQueue()
    confirm_label = gettext_lazy("Declare")
    title = gettext_lazy("Declare a queue")
    parent = ("queues",)
    skips_plan_review = True
    fields_template = "queues/_declare_fields.html"
    inputs = ("name", "vhost", "auto_delete")
    verbatim_inputs = ("vhost",)
    submission_inputs = ("name",)
    form_class = QueueForm
    initial: ClassVar = {"vhost": "/"}


class SalvageView(QueueOperationView):
    """Rebuild a queue that is fenced for data loss from its intact messages."""

    kind = SalvageQueue()
    title = gettext_lazy("Salvage %s")
    inputs = ("force",)
    has_live_preview = True


class FailoverView(QueueOperationView):
    """Fail over a queue. The most up-to-date replica is preselected as the new leader."""

    kind = Failover()
    confirm_label = gettext_lazy("Fail over")
    title = gettext_lazy("Fail over %s")
    fields_template = "queues/detail/_failover_fields.html"
    has_live_preview = True

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        adapter = self.cluster.adapter()
        queue = adapter.queue_status(self.names["vhost"], self.names["name"])
        can_choose = "transfer_leadership" not in adapter.unsupported_capabilities_for(queue)
        return {"candidates": eligible_leaders(adapter.status().nodes, queue) if can_choose else ()}
