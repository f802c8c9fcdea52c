"""The root URL configuration of the app. Each feature package defines its own URLs."""

from django.urls import include, path

from brokers.clusters.views.overview import HomeView

_cluster_pages = [
    path("", include("brokers.access.urls")),
    path("", include("brokers.backups.urls")),
    path("", include("brokers.clusters.urls")),
    path("", include("brokers.connections.urls")),
    path("", include("brokers.dead_letters.urls")),
    path("", include("brokers.demo.urls")),
    path("", include("brokers.drills.urls")),
    path("", include("brokers.messages.urls")),
    path("", include("brokers.moves.urls")),
    path("", include("brokers.nodes.urls")),
    path("", include("brokers.operation_log.urls")),
    path("", include("brokers.queues.urls")),
    path("", include("brokers.retention.urls")),
    path("", include("brokers.topology.urls")),
    path("", include("brokers.traffic_control.urls")),
]

urlpatterns = [
    path("", HomeView.as_view(), name="home"),
    path("clusters/<slug:cluster>/", include(_cluster_pages)),
]
