"""The dialogs of the operations on tasks."""

from __future__ import annotations

from types import MappingProxyType

from django.utils.translation import gettext_lazy

from brokers.features.celery_tasks.operations import FollowTasks, RetryTasks
from brokers.framework.ui.message_dialogs import MessageOperationView
from brokers.framework.ui.operation_dialog import OperationView


class FollowTasksView(OperationView):
    kind = FollowTasks()
    title = gettext_lazy("Follow task events in %s")
    parent = ("dead-letters",)
    fixed_params = MappingProxyType({"follow": True})


class UnfollowTasksView(FollowTasksView):
    title = gettext_lazy("Stop following task events in %s")
    confirm_label = gettext_lazy("Stop following")
    fixed_params = MappingProxyType({"follow": False})


class RetryTasksView(MessageOperationView):
    kind = RetryTasks()
    title = gettext_lazy("Retry failed tasks of %s")
    parent = "failed-tasks", "vhost", "name"
    hidden_inputs = ("failure", "group")
    editable_criteria = ()
    has_live_preview = False
