"""The inputs of a message selection, and the base view for operations on one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, ClassVar, Final

from django.http import HttpResponse, QueryDict

from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.base import Plan
from brokers.framework.ui.form_values import format_timestamp, parse_timestamp
from brokers.framework.ui.message_display import with_previews
from brokers.framework.ui.queue_dialogs import QueueOperationView
from brokers.framework.ui.selection_query import TIME_CRITERIA

PREVIEW_MESSAGE_COUNT: Final = 5
_CRITERIA_BY_PARAMETER: Final = {
    **{name: name for name in ("search", "consumer", *TIME_CRITERIA, "first", "end")},
    "outcome": "outcomes",
    "disposition": "dispositions",
    "group": "causes",
    "key": "routing_key",
    "id": "ids",
    **dict.fromkeys(
        ("position", "failure", "header", "id_field", "queue", "cursor", "snapshot", "history", "listed"), ""
    ),
}
"""The field of ``MessageSelection`` that a URL parameter sets, if there is an input for it."""


def selection_inputs(query: QueryDict, criteria: Collection[str]) -> dict[str, Any]:
    """Split the selection in ``query``, which may be invalid, so that a form submits all of it again.

    ``filters`` has the value of the input for each of ``criteria``. ``other_filters`` has the remaining pairs.
    """
    filters: dict[str, str] = {}
    other_filters: list[tuple[str, str]] = []
    for name, criterion in _CRITERIA_BY_PARAMETER.items():
        # An empty position selects nothing, whereas no position selects everything.
        values = [value for value in dict.fromkeys(query.getlist(name)) if value or name == "position"]
        if criterion in criteria and len(values) <= 1:
            filters[name] = "".join(values)
        else:
            other_filters += [(name, value) for value in values]
    for name in filters.keys() & TIME_CRITERIA:
        with suppress(ValueError):  # Parsing the selection reports the error.
            filters[name] = format_timestamp(parse_timestamp(filters[name]))
    return {"filters": filters, "other_filters": other_filters}


class MessageOperationView(QueueOperationView):
    """Base view for operations on a selection. A selection from the browser (``listed``) cannot be edited."""

    fields_template = "messages/browser/_selection.html"
    details_template = "messages/browser/_plan_preview.html"
    has_live_preview = True
    fixed_params: ClassVar[Mapping[str, Any]] = {"preview": PREVIEW_MESSAGE_COUNT}
    editable_criteria: ClassVar[Collection[str]] = ("search",)

    def dialog(
        self, template: str, context: Mapping[str, Any], status: int = 200, *, page: str = "dialog.html"
    ) -> HttpResponse:
        # Not in ``extra_context``, which can fail: a form without its selection would select all messages.
        form = context["form"]
        queue = (self.names["vhost"], self.names["name"])
        inputs = selection_inputs(
            form, () if "listed" in form or "position" in form else self.editable_criteria
        )
        plan: Plan | None = context.get("plan")
        if plan and plan.messages and "editable" not in context and self.cluster.read_scope.includes(*queue):
            if not plan.params.is_search:  # The plan has recorded a search.
                record_message_access(self.cluster, "viewed", queue, preview=self.kind.name)
            inputs["rows"] = with_previews(plan.messages, queue[1], form.get("search", ""))
        return super().dialog(template, {**context, **inputs}, status, page=page)
