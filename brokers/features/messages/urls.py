"""URLs for browsing, tailing, publishing, exporting and replaying messages, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.messages.views import browse, history, imports, publish, scheduled, search, tail
from brokers.framework.ui.base import view_for_page

_QUEUE = "queues/<name:vhost>/<name:name>"
_EXCHANGE = "topology/exchanges/of/<name:vhost>/<name:name>"
_DELAYED = f"{_EXCHANGE}/delayed"

urlpatterns = [
    path("search/messages/", search.MessageSearchView.as_view(), name="message-search"),
    path(f"{_QUEUE}/messages/", browse.MessagesView.as_view(), name="queue-messages"),
    path(f"{_QUEUE}/messages/get/", browse.GetAndRequeueView.as_view(), name="queue-fetch-messages"),
    path(f"{_QUEUE}/messages/<int:position>/", browse.MessagesView.as_view(), name="queue-message"),
    path(f"{_QUEUE}/scheduled/", scheduled.QueueScheduleView.as_view(), name="queue-scheduled"),
    path(
        f"{_QUEUE}/scheduled/<int:position>/", scheduled.QueueScheduleView.as_view(), name="scheduled-message"
    ),
    path(f"{_QUEUE}/scheduled/run/", scheduled.RunScheduledView.as_view(), name="scheduled-run"),
    path(f"{_QUEUE}/scheduled/cancel/", scheduled.CancelScheduledView.as_view(), name="scheduled-cancel"),
    path(f"{_DELAYED}/", scheduled.ExchangeScheduleView.as_view(), name="delayed"),
    path(f"{_DELAYED}/<int:position>/", scheduled.ExchangeScheduleView.as_view(), name="delayed-message"),
    path(f"{_DELAYED}/release/", scheduled.ReleaseDelayedView.as_view(), name="delayed-release"),
    path(f"{_DELAYED}/discard/", scheduled.DiscardDelayedView.as_view(), name="delayed-discard"),
    path(f"{_QUEUE}/tail/", view_for_page(tail.QueueTailPage), name="queue-tail"),
    path(f"{_EXCHANGE}/tail/", view_for_page(tail.ExchangeTailPage), name="exchange-tail"),
    path(f"{_QUEUE}/publish/", publish.PublishView.as_view(), name="queue-publish"),
    path(f"{_EXCHANGE}/publish/", publish.ExchangePublishView.as_view(), name="exchange-publish"),
    path(f"{_QUEUE}/upload/", imports.UploadMessagesView.as_view(), name="queue-upload"),
    path(f"{_QUEUE}/import/", imports.ImportMessagesView.as_view(), name="queue-import"),
    path(f"{_QUEUE}/history/", history.QueueHistoryView.as_view(), name="queue-history"),
    path(f"{_QUEUE}/history/<int:position>/", history.QueueHistoryView.as_view(), name="retained-message"),
    path(f"{_QUEUE}/history/enable/", history.EnableHistoryView.as_view(), name="history-enable"),
    path(f"{_QUEUE}/history/disable/", history.DisableHistoryView.as_view(), name="history-disable"),
    path(f"{_QUEUE}/replay/", history.ReplayView.as_view(), name="replay"),
]
