"""URLs for notification channels, routes and deliveries, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.ui.base import view_for_page
from monitoring.notifications.views.channels import (
    ChannelDeleteView,
    ChannelFormView,
    ChannelSwitchView,
    ChannelTestView,
    NotificationChannelsPage,
)
from monitoring.notifications.views.deliveries import DeliveriesPage, RetryView
from monitoring.notifications.views.routes import RouteDeleteView, RouteFormView, RoutesPage

urlpatterns = [
    path("settings/channels/", view_for_page(NotificationChannelsPage), name="alert-channels"),
    path("settings/channels/add/<slug:kind>/", ChannelFormView.as_view(), name="channel-add"),
    path("settings/channels/of/<int:pk>/", ChannelFormView.as_view(), name="channel"),
    path("settings/channels/of/<int:pk>/test/", ChannelTestView.as_view(), name="channel-test"),
    path("settings/channels/of/<int:pk>/toggle/", ChannelSwitchView.as_view(), name="channel-toggle"),
    path("settings/channels/of/<int:pk>/delete/", ChannelDeleteView.as_view(), name="channel-delete"),
    path("settings/channels/routes/", view_for_page(RoutesPage), name="alert-routes"),
    path("settings/channels/routes/add/", RouteFormView.as_view(), name="alert-route-add"),
    path("settings/channels/routes/of/<int:pk>/", RouteFormView.as_view(), name="alert-route"),
    path(
        "settings/channels/routes/of/<int:pk>/delete/", RouteDeleteView.as_view(), name="alert-route-delete"
    ),
    path("settings/channels/log/", view_for_page(DeliveriesPage), name="deliveries"),
    path("settings/channels/log/of/<int:pk>/retry/", RetryView.as_view(), name="notification-retry"),
]
