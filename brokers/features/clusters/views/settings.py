"""The settings index, and the pages that add, edit and test the console's clusters."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.contrib import messages
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import get_object_or_404, redirect, render
from django.utils.translation import gettext as _

from brokers.domain.errors import ClusterError
from brokers.features.clusters.forms import ClusterForm
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import MANAGE
from brokers.framework.ui.base import ClusterView, FormView
from brokers.framework.ui.settings_base import BaseSettingsPage
from brokers.models import Cluster
from brokers.text import plurals


class SettingsPage(BaseSettingsPage):
    """The index of the settings pages."""

    template = "clusters/settings/page.html"


class ClustersPage(BaseSettingsPage):
    template = "clusters/settings/clusters.html"
    permission = MANAGE
    partials = ("clusters/settings/_clusters.html",)

    def context(self, state: State) -> dict[str, Any]:
        return {"configured_clusters": list(Cluster.objects.all())}


class ClusterFormView(FormView):
    """Add a cluster, or edit the one that the URL parameter ``other`` names.

    POST with ``test`` checks the connection with the form's values and saves nothing. Re-authentication is
    required because the console sends its credentials to these URLs.
    """

    permission_required = MANAGE
    template = "clusters/settings/cluster.html"

    def form(self, data: QueryDict | None = None) -> ClusterForm:
        return ClusterForm(data, instance=self._edited_cluster())

    def context(self, form: ClusterForm) -> dict[str, Any]:
        return {"other": self._edited_cluster(), "is_rabbitmq": Cluster.Kind.RABBITMQ in form.kinds}

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        return self._test(self.form(request.POST)) if "test" in request.POST else super().post(request)

    def save(self, form: ClusterForm) -> HttpResponse:
        is_new = form.instance.pk is None
        saved = form.save()
        message = _("Saved cluster %s.") % saved
        if is_new:  # open the new cluster
            return self.redirect_with_message(message, "overview", saved.slug)
        return self.redirect_with_message(message, "settings-clusters", self.cluster.slug)

    def _test(self, form: ClusterForm) -> HttpResponse:
        """Test the connection. With htmx only the result is returned, because passwords are never sent back."""
        if form.is_valid():
            result = check_cluster_connection(form.save(commit=False))
        else:
            problems = [str(problem) for field_errors in form.errors.values() for problem in field_errors]
            result = ConnectionTestResult(False, problems[0], tuple(problems[1:]))
        if self.in_dialog:
            return render(self.request, "clusters/settings/_connection_test.html", {"test_result": result})
        return self.show(form, test_result=result)

    def _edited_cluster(self) -> Cluster | None:
        slug = self.names.get("other")
        return None if slug is None else get_object_or_404(Cluster, slug=slug)


class ClusterTestView(ClusterView):
    """POST tests the connection to the cluster ``other`` with its saved settings."""

    permission_required = MANAGE

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        result = check_cluster_connection(get_object_or_404(Cluster, slug=self.names["other"]))
        (messages.success if result.is_reachable else messages.error)(request, result.text)
        for warning in result.warnings:
            messages.warning(request, warning)
        return redirect("settings-clusters", self.cluster.slug)


@dataclass(frozen=True, slots=True)
class ConnectionTestResult:
    """The outcome of a connection test, with a summary and any warnings."""

    is_reachable: bool
    text: str
    warnings: tuple[str, ...] = ()


def check_cluster_connection(row: Cluster) -> ConnectionTestResult:
    """Test the connection with the settings in ``row``, which need not be saved."""
    try:
        report = row.adapter().test_connection()
    except (ClusterError, ValueError) as error:
        return ConnectionTestResult(
            False, _("Cannot connect to %(name)s: %(error)s") % {"name": row.name, "error": error}
        )
    text = _("Connected to %(name)s: %(version)s, %(running)d of %(nodes)s running, %(queues)s.") % {
        "name": row.name,
        "version": report.version or _("unknown version"),
        "running": report.running,
        "nodes": plurals.nodes(report.nodes),
        "queues": plurals.queues(report.queues),
    }
    return ConnectionTestResult(True, text, report.warnings)
