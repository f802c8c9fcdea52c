"""URLs for browsing, tailing, publishing, exporting and replaying messages, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.messages.views.browse import GetAndRequeueView, MessagesView, QueueMessageView
from brokers.messages.views.history import (
    DisableHistoryView,
    EnableHistoryView,
    QueueHistoryView,
    ReplayView,
    RetainedMessageView,
)
from brokers.messages.views.imports import ImportMessagesView, UploadMessagesView
from brokers.messages.views.publish import ExchangePublishView, PublishView
from brokers.messages.views.tail import ExchangeTailPage, QueueTailPage
from brokers.ui.base import view_for_page

urlpatterns = [
    path("queues/<name:vhost>/<name:name>/messages/", MessagesView.as_view(), name="queue-messages"),
    path(
        "queues/<name:vhost>/<name:name>/messages/get/",
        GetAndRequeueView.as_view(),
        name="queue-fetch-messages",
    ),
    path(
        "queues/<name:vhost>/<name:name>/messages/<int:position>/",
        QueueMessageView.as_view(),
        name="queue-message",
    ),
    path("queues/<name:vhost>/<name:name>/tail/", view_for_page(QueueTailPage), name="queue-tail"),
    path(
        "topology/exchanges/of/<name:vhost>/<name:name>/tail/",
        view_for_page(ExchangeTailPage),
        name="exchange-tail",
    ),
    path("queues/<name:vhost>/<name:name>/publish/", PublishView.as_view(), name="queue-publish"),
    path(
        "topology/exchanges/of/<name:vhost>/<name:name>/publish/",
        ExchangePublishView.as_view(),
        name="exchange-publish",
    ),
    path("queues/<name:vhost>/<name:name>/upload/", UploadMessagesView.as_view(), name="queue-upload"),
    path("queues/<name:vhost>/<name:name>/import/", ImportMessagesView.as_view(), name="queue-import"),
    path("queues/<name:vhost>/<name:name>/history/", QueueHistoryView.as_view(), name="queue-history"),
    path(
        "queues/<name:vhost>/<name:name>/history/<int:position>/",
        RetainedMessageView.as_view(),
        name="retained-message",
    ),
    path(
        "queues/<name:vhost>/<name:name>/history/enable/", EnableHistoryView.as_view(), name="history-enable"
    ),
    path(
        "queues/<name:vhost>/<name:name>/history/disable/",
        DisableHistoryView.as_view(),
        name="history-disable",
    ),
    path("queues/<name:vhost>/<name:name>/replay/", ReplayView.as_view(), name="replay"),
]
