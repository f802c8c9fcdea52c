"""Base classes for the dialogs of operations on one or several queues."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from django.http import QueryDict
from django.urls import reverse

from brokers.domain.types import Queue, QueueKey
from brokers.framework.operations.base import Plan
from brokers.framework.operations.bulk import MAX_BULK_QUEUES, MAX_INLINE_QUEUES
from brokers.framework.operations.filters import Filter
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.queue_filters import parse_queue_filters, queue_predicates
from brokers.text.naming import NameConverter, queue_name
from brokers.text.translatable import gettext as _

MAX_FILTER_QUERY_CHARS: Final = 2000
MAX_NAMED_QUEUES: Final = 50
"""The number of matching queues that the dialog lists by name."""


class QueueOperationView(OperationView):
    """Base view for operations on the queue in the URL."""

    parent = "queue", "vhost", "name"


class BulkQueueOperationView(OperationView):
    """Base view for operations on the queue in the URL, or on the queues in the form's ``queue`` fields.

    If the ``all`` field is set, the operation applies to all queues that match the queue list query in the
    ``filters`` field.
    """

    fields_template = "queues/_selection.html"
    _matching_keys: list[QueueKey] | None = None
    """The queues that match the filters, cached for the request."""

    def selected_queues(self, form: QueryDict) -> list[QueueKey]:
        """Return the selected queues. Raises ``ValueError`` if there are none or too many."""
        if "name" in self.names:
            return [(self.names["vhost"], self.names["name"])]
        if form.get("all"):
            return self._matching_queues(form)
        keys = [parse_queue_key(text) for text in dict.fromkeys(form.getlist("queue"))]
        if not keys:
            raise ValueError(_("Select at least one queue with the checkboxes."))
        if len(keys) > MAX_INLINE_QUEUES:
            raise ValueError(
                _("Select at most %(maximum)s queues at a time.") % {"maximum": MAX_INLINE_QUEUES}
            )
        return keys

    def _matching_queues(self, form: QueryDict) -> list[QueueKey]:
        if self._matching_keys is None:
            predicates = list(queue_predicates(_list_filters(form)))
            self._matching_keys = sorted(
                queue.key
                for queue in self.cluster.queues()
                if all(predicate(queue) for predicate in predicates)
            )
        if not self._matching_keys:
            raise ValueError(_("No queue matches the filters."))
        if len(self._matching_keys) > MAX_BULK_QUEUES:
            raise ValueError(
                _("Select at most %(maximum)s queues at a time.") % {"maximum": f"{MAX_BULK_QUEUES:,}"}
            )
        return self._matching_keys

    def plan(self, form: QueryDict) -> Plan:
        plan = super().plan(form)
        if self._matching_keys is None or not (filters := _list_filters(form)):
            return plan
        criteria = ", ".join(value if name == "q" else f"{name}={value}" for name, value in filters.items())
        return replace(plan, filters=(*plan.filters, Filter(text=_("Only queues that match %s") % criteria)))

    def clean_queues(self, form: QueryDict) -> list[QueueKey]:
        return self.selected_queues(form)

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        if "name" in self.names:
            return {}
        keys = self.selected_queues(form)
        if form.get("all"):
            names = [queue_name(*key) for key in keys[:MAX_NAMED_QUEUES]]
            return {
                "matching_names": names,
                "matching_count": len(keys),
                "matching_more": len(keys) - len(names),
            }
        return {"selected_queues": [(queue_form_value(Queue(*key)), queue_name(*key)) for key in keys]}

    def back_url(self) -> str:
        if "name" in self.names:
            return reverse("queue", args=(self.cluster.slug, self.names["vhost"], self.names["name"]))
        return reverse("queues", args=(self.cluster.slug,))


def _list_filters(form: QueryDict) -> dict[str, str]:
    return parse_queue_filters(QueryDict(form.get("filters", "")[:MAX_FILTER_QUERY_CHARS]))


class FormOperationView(OperationView):
    """Base view for operations with an input form, whose plan is previewed while the user types.

    Without JavaScript, the first submission shows the plan and the second one executes it.
    """

    has_live_preview = True

    def input_choices(self) -> Mapping[str, Collection[Any]]:
        if "vhost" not in self.inputs:
            return {}
        return {"vhost": [vhost.name for vhost in self.cluster.adapter().administration().vhosts()]}


def parse_json_object(text: str, label: str) -> dict[str, Any]:
    """Parse a JSON object. Return {} for empty text. Raises ``ValueError`` naming ``label``."""
    try:
        parsed = json.loads(text.strip() or "{}")
    except (ValueError, RecursionError) as error:
        raise ValueError(
            _("%(field)s: invalid JSON (%(error)s)") % {"field": label, "error": error}
        ) from None
    if not isinstance(parsed, dict):
        raise ValueError(_("%s must be a JSON object") % label)
    return parsed


def parse_queue_key(text: str) -> QueueKey:
    """Parse a form value of the form "vhost/name", both URL-encoded. Raises ``ValueError``."""
    vhost, slash, name = text.partition("/")
    if not slash or not vhost or not name:
        raise ValueError(_("invalid queue identifier: %.80s") % text)
    converter = NameConverter()
    return converter.to_python(vhost), converter.to_python(name)


def queue_form_value(queue: Queue) -> str:
    """Return the value that identifies ``queue`` in a form."""
    converter = NameConverter()
    return f"{converter.to_url(queue.vhost)}/{converter.to_url(queue.name)}"
