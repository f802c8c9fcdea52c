"""URLs for queues, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.queues.views.actions import (
    DeclareQueueView,
    DeleteQueueView,
    FailoverView,
    PurgeView,
    SalvageView,
    TransferLeadersView,
)
from brokers.queues.views.lag import LagPage
from brokers.queues.views.pages import ConsumersPage, PublishersPage, QueuePage, QueuesPage, SetupPage
from brokers.ui.base import view_for_page

urlpatterns = [
    path("queues/", view_for_page(QueuesPage), name="queues"),
    path("queues/declare/", DeclareQueueView.as_view(), name="queue-declare"),
    path("queues/purge/", PurgeView.as_view(), name="queues-purge"),
    path("queues/delete/", DeleteQueueView.as_view(), name="queues-delete"),
    path("queues/transfer/", TransferLeadersView.as_view(), name="queues-transfer"),
    path("queues/<name:vhost>/<name:name>/", view_for_page(QueuePage), name="queue"),
    path("lag/", view_for_page(LagPage), name="lag"),
    path("queues/<name:vhost>/<name:name>/consumers/", view_for_page(ConsumersPage), name="queue-consumers"),
    path(
        "queues/<name:vhost>/<name:name>/publishers/", view_for_page(PublishersPage), name="queue-publishers"
    ),
    path("queues/<name:vhost>/<name:name>/setup/", view_for_page(SetupPage), name="queue-setup"),
    path("queues/<name:vhost>/<name:name>/purge/", PurgeView.as_view(), name="queue-purge"),
    path("queues/<name:vhost>/<name:name>/delete/", DeleteQueueView.as_view(), name="queue-delete"),
    path("queues/<name:vhost>/<name:name>/failover/", FailoverView.as_view(), name="failover"),
    path("queues/<name:vhost>/<name:name>/salvage/", SalvageView.as_view(), name="queue-salvage"),
]
