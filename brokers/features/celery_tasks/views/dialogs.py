"""The dialogs of the operations on tasks."""

from __future__ import annotations

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from django.http import HttpRequest, HttpResponse, QueryDict
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.domain.console_queues import FAILED_TASK_QUEUE_PREFIX, find_failed_task_source
from brokers.domain.errors import ClusterError
from brokers.features.celery_tasks.operations.follow import FollowTasks
from brokers.features.celery_tasks.operations.retry import DismissTasks, RetryAllTasks, RetryTasks
from brokers.features.celery_tasks.operations.revoke import RevokeTasks
from brokers.features.celery_tasks.views.sections import build_list_url
from brokers.features.dead_letters.tasks import read_arguments, read_message
from brokers.features.messages.views.scheduled import RunScheduledView
from brokers.framework.message_audit import record_message_access
from brokers.framework.operations.base import PreconditionFailed
from brokers.framework.permissions.authorization import Access, Resource
from brokers.framework.ui.base import can_open
from brokers.framework.ui.form_values import parse_position
from brokers.framework.ui.message_dialogs import MessageOperationView
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import JsonObjectField, OperationForm, ParsedField
from brokers.framework.ui.selection_query import selection_from_query
from brokers.text.json_input import load_json
from brokers.text.naming import queue_name


class FollowTasksView(OperationView):
    kind = FollowTasks()
    title = gettext_lazy("Follow task events in %s")
    parent = ("tasks",)
    fixed_params = MappingProxyType({"follow": True})


class UnfollowTasksView(FollowTasksView):
    title = gettext_lazy("Stop following task events in %s")
    confirm_label = gettext_lazy("Stop following")
    fixed_params = MappingProxyType({"follow": False})


class TaskOperationView(MessageOperationView):
    """Base view for operations on the tasks of one queue. It returns to their list."""

    def back_url(self) -> str:
        if not can_open(self.cluster, reverse("tasks", args=(self.cluster.slug,))):
            return super().back_url()
        return build_list_url(self.cluster, self.names["vhost"], self.names["name"])


class RetryTasksView(TaskOperationView):
    kind = RetryTasks()
    title = gettext_lazy("Retry failed tasks of %s")
    # In a URL, ``group`` is a dead-letter cause.
    fixed_params = MappingProxyType({**MessageOperationView.fixed_params, "group": None})
    editable_criteria = ()
    has_live_preview = False


class RunTaskView(TaskOperationView, RunScheduledView):
    """Run a task that its queue holds, and return to the list of tasks."""


class RetryAllTasksView(OperationView):
    kind = RetryAllTasks()
    title = gettext_lazy("Retry all failed tasks in %s")
    parent = ("tasks",)

    def get_fixed_params(self) -> Mapping[str, Any]:
        """Limit a role to its own queues, unless it may operate the whole virtual host."""
        vhost = self.names["vhost"]
        if self.cluster.scope.includes_vhost(vhost):
            return {}
        names = (
            find_failed_task_source(queue.name) for queue in self.cluster.queues() if queue.vhost == vhost
        )
        return {"names": list(filter(None, names))}


def _parse_args(text: str) -> list[Any]:
    try:
        args = load_json(text.strip() or "[]")
    except (ValueError, RecursionError) as error:
        raise ValueError(
            _("%(field)s: invalid JSON (%(error)s)") % {"field": "args", "error": error}
        ) from None
    if not isinstance(args, list):
        raise ValueError(_("%s must be a JSON array") % "args")
    return args


class ArgumentsForm(OperationForm):
    args = ParsedField(_parse_args)
    kwargs = JsonObjectField("kwargs")


class EditTaskView(RetryTasksView):
    title = gettext_lazy("Edit and retry a task of %s")
    confirm_label = gettext_lazy("Retry task")
    fields_template = "celery_tasks/_edit_fields.html"
    form_class = ArgumentsForm
    fixed_params = MappingProxyType({"group": None})
    submission_inputs = ("args", "kwargs")

    def show(
        self, request: HttpRequest, form: QueryDict, error_message: str = "", status: int = 200
    ) -> HttpResponse:
        if not self.is_submitted(form):
            try:
                form = self._with_arguments(form)
            except (ValueError, ClusterError) as error:
                error_message = str(error)
        return super().show(request, form, error_message, status)

    def target(self, form: QueryDict) -> str:
        return queue_name(self.names["vhost"], self.names["name"])

    def _with_arguments(self, form: QueryDict) -> QueryDict:
        """Return ``form`` with the task's current arguments. Raises ``ValueError`` and ``ClusterError``."""
        source = self.names["vhost"], FAILED_TASK_QUEUE_PREFIX + self.names["name"]
        self.cluster.authorize(Access(reads=(Resource(source),)))
        positions = selection_from_query(form).positions
        if positions is None or len(positions) != 1:
            raise PreconditionFailed(_("Only a single message can be edited."))
        if (row := read_message(self.cluster.adapter().browser(), source, positions[0])) is None:
            raise PreconditionFailed(_("None of the selected messages are in the queue anymore."))
        form = form.copy()
        for name, value in zip(self.submission_inputs, read_arguments(row), strict=True):
            # As JSON escapes, lone surrogates survive the form.
            form[name] = (
                json.dumps(value, indent=2, ensure_ascii=False).encode(errors="backslashreplace").decode()
            )
        record_message_access(self.cluster, "viewed", source, position=positions[0], preview=self.kind.name)
        return form


class DismissTasksView(TaskOperationView):
    kind = DismissTasks()
    title = gettext_lazy("Dismiss failed tasks of %s")
    editable_criteria = ()
    has_live_preview = False


class RevokeTasksView(TaskOperationView):
    kind = RevokeTasks()
    title = gettext_lazy("Revoke tasks of %s")
    fields_template = "celery_tasks/_revoke_fields.html"
    inputs = ("terminate",)

    def back_url(self) -> str:
        """Return the page of a single task, which shows the revocation before the task's state changes."""
        texts = (self.request.POST or self.request.GET).getlist("position")
        position = parse_position(texts[0]) if len(texts) == 1 else None
        if position is None:
            return super().back_url()
        url = reverse("task", args=(self.cluster.slug, self.names["vhost"], self.names["name"], position))
        return url if can_open(self.cluster, url) else super().back_url()
