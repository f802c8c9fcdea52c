"""Dialogs for operations on one queue, on selected queues, or on all queues that match a filter."""

from __future__ import annotations

from typing import Any, ClassVar, Final

from django.http import QueryDict
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.features.nodes.operations.disk_damage import SalvageQueue
from brokers.features.nodes.operations.leadership import Failover
from brokers.features.queues.operations import DeclareQueue, DeleteQueue, Purge, TransferLeaders
from brokers.framework.operations.cluster_checks import eligible_leaders
from brokers.framework.ui.form_values import MAX_NAME_LENGTH, parse_whole_number
from brokers.framework.ui.queue_dialogs import (
    BulkQueueOperationView,
    FormOperationView,
    QueueOperationView,
    parse_json_object,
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


class DeclareQueueView(FormOperationView):
    kind = DeclareQueue()
    confirm_label = gettext_lazy("Declare")
    title = gettext_lazy("Declare a queue")
    parent = ("queues",)
    skips_plan_review = True
    fields_template = "queues/_declare_fields.html"
    inputs = ("name", "vhost", "auto_delete")
    verbatim_inputs = ("name", "vhost")
    submission_inputs = ("name",)
    blank_errors: ClassVar = {"name": gettext_lazy("Enter a queue name.")}
    initial: ClassVar = {"vhost": "/"}

    def clean_durable(self, form: QueryDict) -> bool:
        return form.get("kind") != "memory"

    def clean_arguments(self, form: QueryDict) -> dict[str, Any]:
        return parse_queue_arguments(form)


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
}


def parse_queue_arguments(form: QueryDict) -> dict[str, Any]:
    """Return the queue arguments from the form, including its JSON field ``more``. Raises ``ValueError``."""
    arguments: dict[str, Any] = {}
    for field, name in _NUMERIC_ARGUMENTS.items():
        if (number := parse_whole_number(form.get(field, ""), name)) is not None:
            arguments[name] = number
    for field, name in _TEXT_ARGUMENTS.items():
        if text := form.get(field, "").strip()[:MAX_NAME_LENGTH]:
            arguments[name] = text
    if rate := form.get("delivery_rate", "").strip()[:MAX_NAME_LENGTH]:
        # Clients must redeclare the same value, and several libraries can send a fraction only as a string.
        arguments["x-delivery-rate"] = int(rate) if rate.isascii() and rate.isdecimal() else rate
    if form.get("dead_letters_to_default"):
        arguments.setdefault("x-dead-letter-exchange", "")
    return arguments | parse_json_object(form.get("more", ""), _("Additional arguments"))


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
