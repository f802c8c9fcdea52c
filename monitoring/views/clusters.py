"""The overview of all clusters, with their health and message rates."""

from __future__ import annotations

from django.contrib.auth.mixins import PermissionRequiredMixin
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.views import View

from brokers.framework.live.watcher import get_state
from brokers.framework.permissions.authorization import VIEW
from brokers.models import Cluster


class AllClustersView(PermissionRequiredMixin, View):
    """Lists the clusters that the user may see. The page polls this view every few seconds."""

    permission_required = VIEW

    def get(self, request: HttpRequest) -> HttpResponse:
        clusters = Cluster.objects.order_by("name").accessible_to(request.user, self.permission_required)
        states = [(cluster, get_state(cluster)) for cluster in clusters]
        rows = [
            {
                "cluster": cluster,
                "state": state,
                "depths": state.totals_history.depths(state.sampled),
            }
            for cluster, state in states
        ]
        return render(request, "clusters/list.html", {"rows": rows})
