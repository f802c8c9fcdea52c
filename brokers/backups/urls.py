"""URLs for backups, archives and restores, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.backups.views.actions import (
    AdoptView,
    ArchiveView,
    BackUpQueuesView,
    NewBackupView,
    RecoverView,
    ScheduleView,
)
from brokers.backups.views.deleted_queues import DeletedQueuesView, RestoreQueueView
from brokers.backups.views.pages import (
    BackupPage,
    BackupsPage,
    ExportDefinitionsView,
    ImportDefinitionsView,
    RestoreView,
    VerifyView,
)
from brokers.ui.base import view_for_page

urlpatterns = [
    path("queues/backup/", BackUpQueuesView.as_view(), name="queues-backup"),
    path("queues/deleted/", DeletedQueuesView.as_view(), name="queues-deleted"),
    path("queues/<name:vhost>/<name:name>/restore/", RestoreQueueView.as_view(), name="queue-restore"),
    path("backups/", view_for_page(BackupsPage), name="backups"),
    path("backups/new/", NewBackupView.as_view(), name="backup-new"),
    path("backups/adopt/", AdoptView.as_view(), name="backup-import"),
    path("backups/schedule/", ScheduleView.as_view(), name="backup-schedule"),
    path("backups/archive/", ArchiveView.as_view(), name="archive"),
    path("backups/archive/recover/", RecoverView.as_view(), name="archive-restore"),
    path("backups/definitions/", ExportDefinitionsView.as_view(), name="definitions"),
    path("backups/definitions/file/", ImportDefinitionsView.as_view(), name="definitions-file"),
    path("backups/of/<slug:name>/", view_for_page(BackupPage), name="backup"),
    path("backups/of/<slug:name>/restore/", RestoreView.as_view(), name="backup-restore"),
    path("backups/of/<slug:name>/verify/", VerifyView.as_view(), name="backup-verify"),
]
