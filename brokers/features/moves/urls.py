"""URLs for queue moves and conversions to quorum queues, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.moves.views import MoveQueueView, MoveVHostView, ToQuorumView

urlpatterns = [
    path("queues/quorum/", ToQuorumView.as_view(), name="queues-quorum"),
    path("queues/<name:vhost>/<name:name>/quorum/", ToQuorumView.as_view(), name="queue-quorum"),
    path("queues/<name:vhost>/<name:name>/move/", MoveQueueView.as_view(), name="queue-move"),
    path("settings/vhosts/of/<name:vhost>/move/", MoveVHostView.as_view(), name="vhost-move"),
]
