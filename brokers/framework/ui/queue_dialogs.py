"""Base classes for the dialogs of operations on one or several queues."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from django import forms
from django.http import QueryDict
from django.urls import reverse
from django.utils.functional import cached_property

from brokers.domain.types import Queue, QueueKey
from brokers.framework.operations.base import Plan
from brokers.framework.operations.bulk import MAX_BULK_QUEUES, MAX_INLINE_QUEUES
from brokers.framework.operations.filters import Filter
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    ListField,
    OperationForm,
    ParsedField,
)
from brokers.framework.ui.queue_filters import parse_queue_filters, queue_predicates
from brokers.models import Cluster
from brokers.text.naming import NameConverter, queue_name
from brokers.text.translatable import gettext as _

MAX_FILTER_QUERY_CHARS: Final = 2000
MAX_NAMED_QUEUES: Final = 50
"""The number of matching queues that the dialog lists by name."""


class QueueOperationView(OperationView):
    """Base view for operations on the queue in the URL."""

    parent = "queue", "vhost", "name"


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


def _parse_list_filters(query: str) -> dict[str, str]:
    return parse_queue_filters(QueryDict(query[:MAX_FILTER_QUERY_CHARS]))


class QueueSelectionForm(OperationForm):
    """The queues in the ``queue`` inputs or, if ``all`` is set, those that match the queue list's ``filters``."""

    queue = ListField(parse_queue_key)
    all = forms.BooleanField(required=False)
    filters = ParsedField(_parse_list_filters)

    def __init__(self, data: QueryDict, cluster: Cluster) -> None:
        super().__init__(data)
        self._cluster = cluster

    def to_params(self) -> dict[str, Any]:
        return {"queues": self.selected_queues()}

    def list_filters(self) -> dict[str, str] | None:
        """Return the filters that select the queues, or None if they are selected individually."""
        self.require_valid()
        return self.cleaned_data["filters"] if self.cleaned_data["all"] else None

    def selected_queues(self) -> list[QueueKey]:
        """Return the selected queues. Raises ``ValueError`` if there are none or too many."""
        if self.list_filters() is None:
            keys = self.cleaned_data["queue"]
            maximum = MAX_INLINE_QUEUES
            empty_error = _("Select at least one queue with the checkboxes.")
        else:
            keys = self._matching_queues
            maximum = MAX_BULK_QUEUES
            empty_error = _("No queue matches the filters.")
        if not keys:
            raise ValueError(empty_error)
        if len(keys) > maximum:
            raise ValueError(_("Select at most %(maximum)s queues at a time.") % {"maximum": f"{maximum:,}"})
        return keys

    @cached_property
    def _matching_queues(self) -> list[QueueKey]:
        predicates = list(queue_predicates(self.cleaned_data["filters"]))
        queues = self._cluster.queues()
        return sorted(queue.key for queue in queues if all(predicate(queue) for predicate in predicates))


class BulkQueueOperationView(OperationView):
    """Base view for operations on the queue in the URL, or on the queues of a ``QueueSelectionForm``."""

    fields_template = "queues/_selection.html"
    _selection_form: QueueSelectionForm | None = None
    """Cached for the request, so that the queues are listed once."""

    def _selection(self, data: QueryDict) -> QueueSelectionForm:
        if self._selection_form is None:
            self._selection_form = QueueSelectionForm(data, self.cluster)
        return self._selection_form

    def get_form(self, data: QueryDict) -> OperationForm:
        return OperationForm(data) if "name" in self.names else self._selection(data)

    def get_fixed_params(self) -> Mapping[str, Any]:
        if "name" not in self.names:
            return self.fixed_params
        return {**self.fixed_params, "queues": [(self.names["vhost"], self.names["name"])]}

    def selected_queues(self, form: QueryDict) -> list[QueueKey]:
        """Return the selected queues. Raises ``ValueError`` if there are none or too many."""
        if "name" in self.names:
            return [(self.names["vhost"], self.names["name"])]
        return self._selection(form).selected_queues()

    def plan(self, form: QueryDict) -> Plan:
        plan = super().plan(form)
        if "name" in self.names or not (filters := self._selection(form).list_filters()):
            return plan
        criteria = ", ".join(value if name == "q" else f"{name}={value}" for name, value in filters.items())
        return replace(plan, filters=(*plan.filters, Filter(text=_("Only queues that match %s") % criteria)))

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        if "name" in self.names:
            return {}
        keys = self.selected_queues(form)
        if self._selection(form).list_filters() is not None:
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


class FormOperationView(OperationView):
    """Base view for operations with an input form, whose plan is previewed while the user types.

    Without JavaScript, the first submission shows the plan and the second one executes it.
    """

    has_live_preview = True

    def input_choices(self) -> Mapping[str, Collection[Any]]:
        if "vhost" not in self.inputs:
            return {}
        return {"vhost": [vhost.name for vhost in self.cluster.adapter().administration().vhosts()]}
