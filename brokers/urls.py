"""The root URL configuration of the app. Each feature package defines its own URLs."""

from django.urls import include, path

from brokers.features.clusters.views.overview import HomeView

_cluster_pages = [
    path("", include("brokers.features.access.urls")),
    path("", include("brokers.features.backups.urls")),
    path("", include("brokers.features.celery_tasks.urls")),
    path("", include("brokers.features.clusters.urls")),
    path("", include("brokers.features.connections.urls")),
    path("", include("brokers.features.dead_letters.urls")),
    path("", include("brokers.features.demo.urls")),
    path("", include("brokers.features.drills.urls")),
    path("", include("brokers.features.messages.urls")),
    path("", include("brokers.features.migration.urls")),
    path("", include("brokers.features.moves.urls")),
    path("", include("brokers.features.mqtt.urls")),
    path("", include("brokers.features.nodes.urls")),
    path("", include("brokers.features.operation_log.urls")),
    path("", include("brokers.features.queues.urls")),
    path("", include("brokers.features.retention.urls")),
    path("", include("brokers.features.standby.urls")),
    path("", include("brokers.features.topology.urls")),
    path("", include("brokers.features.links.urls")),
    path("", include("brokers.features.traffic_control.urls")),
]

urlpatterns = [
    path("", HomeView.as_view(), name="home"),
    path("clusters/<slug:cluster>/", include(_cluster_pages)),
]
