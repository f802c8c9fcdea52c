"""URLs for Celery tasks, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.celery_tasks import views

urlpatterns = [
    path("task-events/<name:vhost>/follow/", views.FollowTasksView.as_view(), name="tasks-follow"),
    path("task-events/<name:vhost>/unfollow/", views.UnfollowTasksView.as_view(), name="tasks-unfollow"),
    path("failed-tasks/<name:vhost>/<name:name>/", views.FailedTasksView.as_view(), name="failed-tasks"),
    path("failed-tasks/<name:vhost>/<name:name>/retry/", views.RetryTasksView.as_view(), name="tasks-retry"),
]
