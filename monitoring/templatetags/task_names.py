"""The table of task names for the page of a queue, which cannot import the monitoring app."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from django import template
from django.http import QueryDict
from django.urls import reverse

from brokers.framework.live.state import State
from brokers.models import Cluster
from monitoring.timeseries.views.task_names import TaskNamesPage

register = template.Library()


@register.inclusion_tag("celery_tasks/_queue_names.html")
def task_names_of_queue(cluster: Cluster, state: State, vhost: str, queue: str) -> dict[str, Any]:
    """Render the last hour's table of a queue. Its headings and pages link to the Task names tab."""
    if vhost not in state.celery_vhosts:
        return {}
    path = reverse("task-names", args=(cluster.slug,))
    page = TaskNamesPage(cluster, path, {}, QueryDict(urlencode({"vhost": vhost, "queue": queue})))
    context = page.table_context()
    context["headings"] = [heading for heading in context["headings"] if heading["name"] != "queue"]
    return context | {"cluster": cluster, "page": page, "is_one_queue": True}
