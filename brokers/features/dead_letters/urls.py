"""URLs for dead letters, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.dead_letters import views
from brokers.framework.ui.base import view_for_page

_DEAD_LETTER_QUEUE_PATH = "dead-letters/<name:vhost>/<name:name>"

urlpatterns = [
    path(
        "queues/<name:vhost>/<name:name>/dead-letters/",
        views.DeadLetterLinkView.as_view(),
        name="dead-letter-link",
    ),
    path("dead-letters/", view_for_page(views.DeadLettersPage), name="dead-letters"),
    path(f"{_DEAD_LETTER_QUEUE_PATH}/", view_for_page(views.DeadLetterQueuePage), name="dead-letter-queue"),
    path(
        f"{_DEAD_LETTER_QUEUE_PATH}/messages/",
        views.DeadLetterMessagesView.as_view(),
        name="dead-letter-messages",
    ),
    path(
        f"{_DEAD_LETTER_QUEUE_PATH}/messages/<int:position>/",
        views.DeadLetterMessagesView.as_view(),
        name="dead-letter-message",
    ),
    path(f"{_DEAD_LETTER_QUEUE_PATH}/redrive/", views.RedriveView.as_view(), name="redrive"),
    path(f"{_DEAD_LETTER_QUEUE_PATH}/discard/", views.DiscardView.as_view(), name="discard"),
    path(f"{_DEAD_LETTER_QUEUE_PATH}/export/", views.ExportView.as_view(), name="export"),
]
