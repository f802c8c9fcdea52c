"""URLs for Celery tasks, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.celery_tasks.views import detail, dialogs, task_list, worker_list
from brokers.framework.ui.base import view_for_page

urlpatterns = [
    path("tasks/", task_list.TaskListView.as_view(), name="tasks"),
    path("tasks/choose-queue/", task_list.ChooseQueueView.as_view(), name="tasks-choose-queue"),
    path("tasks/workers/", view_for_page(worker_list.WorkersPage), name="task-workers"),
    path("tasks/<name:vhost>/<name:name>/<int:position>/", detail.TaskView.as_view(), name="task"),
    path("task-events/<name:vhost>/follow/", dialogs.FollowTasksView.as_view(), name="tasks-follow"),
    path("task-events/<name:vhost>/unfollow/", dialogs.UnfollowTasksView.as_view(), name="tasks-unfollow"),
    path(
        "failed-tasks/<name:vhost>/<name:name>/", task_list.FailedTasksRedirect.as_view(), name="failed-tasks"
    ),
    path(
        "failed-tasks/<name:vhost>/<name:name>/retry/", dialogs.RetryTasksView.as_view(), name="tasks-retry"
    ),
    path("failed-tasks/<name:vhost>/<name:name>/edit/", dialogs.EditTaskView.as_view(), name="tasks-edit"),
    path(
        "failed-tasks/<name:vhost>/<name:name>/dismiss/",
        dialogs.DismissTasksView.as_view(),
        name="tasks-dismiss",
    ),
    path("task-events/<name:vhost>/retry/", dialogs.RetryAllTasksView.as_view(), name="tasks-retry-all"),
    path("queues/<name:vhost>/<name:name>/revoke/", dialogs.RevokeTasksView.as_view(), name="tasks-revoke"),
    path("queues/<name:vhost>/<name:name>/run-task/", dialogs.RunTaskView.as_view(), name="tasks-run"),
]
