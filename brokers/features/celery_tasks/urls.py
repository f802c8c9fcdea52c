"""URLs for Celery tasks, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.celery_tasks.views import dialogs, sections

urlpatterns = [
    path("task-events/<name:vhost>/follow/", dialogs.FollowTasksView.as_view(), name="tasks-follow"),
    path("task-events/<name:vhost>/unfollow/", dialogs.UnfollowTasksView.as_view(), name="tasks-unfollow"),
    path("failed-tasks/<name:vhost>/<name:name>/", sections.FailedTasksView.as_view(), name="failed-tasks"),
    path(
        "failed-tasks/<name:vhost>/<name:name>/retry/", dialogs.RetryTasksView.as_view(), name="tasks-retry"
    ),
]
