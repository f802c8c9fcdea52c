"""URLs for notification channels, routes and deliveries, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.framework.ui.base import view_for_page
from monitoring.notifications.views import channels, deliveries, routes

urlpatterns = [
    path("settings/channels/", view_for_page(channels.NotificationChannelsPage), name="alert-channels"),
    path("settings/channels/add/<slug:kind>/", channels.ChannelFormView.as_view(), name="channel-add"),
    path("settings/channels/of/<int:pk>/", channels.ChannelFormView.as_view(), name="channel"),
    path("settings/channels/of/<int:pk>/test/", channels.ChannelTestView.as_view(), name="channel-test"),
    path(
        "settings/channels/of/<int:pk>/toggle/", channels.ToggleChannelView.as_view(), name="channel-toggle"
    ),
    path(
        "settings/channels/of/<int:pk>/delete/", channels.ChannelDeleteView.as_view(), name="channel-delete"
    ),
    path("settings/channels/routes/", view_for_page(routes.RoutesPage), name="alert-routes"),
    path("settings/channels/routes/add/", routes.RouteFormView.as_view(), name="alert-route-add"),
    path("settings/channels/routes/of/<int:pk>/", routes.RouteFormView.as_view(), name="alert-route"),
    path(
        "settings/channels/routes/of/<int:pk>/delete/",
        routes.RouteDeleteView.as_view(),
        name="alert-route-delete",
    ),
    path("settings/channels/log/", view_for_page(deliveries.DeliveriesPage), name="deliveries"),
    path(
        "settings/channels/log/of/<int:pk>/retry/", deliveries.RetryView.as_view(), name="notification-retry"
    ),
]
