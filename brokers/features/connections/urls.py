"""URLs for client connections, channels and consumers, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.connections import views
from brokers.framework.ui.base import view_for_page

urlpatterns = [
    path("connections/", view_for_page(views.ConnectionsPage), name="connections"),
    path("connections/channels/", view_for_page(views.ChannelsPage), name="channels"),
    path("connections/consumers/", view_for_page(views.AllConsumersPage), name="consumers"),
    path("connections/refusals/", views.RefusalsView.as_view(), name="refusals"),
    path("connections/of/<name:connection>/", view_for_page(views.ConnectionPage), name="connection"),
    path(
        "connections/of/<name:connection>/close/",
        views.CloseConnectionView.as_view(),
        name="connection-close",
    ),
]
