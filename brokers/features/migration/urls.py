"""URLs for the migration from RabbitMQ, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.migration import views
from brokers.framework.ui.base import view_for_page

urlpatterns = [
    path("migration/", view_for_page(views.MigrationPage), name="migration"),
    path("migration/prepare/", views.PrepareView.as_view(), name="migration-prepare"),
    path("migration/of/<name:vhost>/start/", views.MigrateView.as_view(), name="migration-start"),
    path("migration/of/<name:vhost>/roll-back/", views.RollBackView.as_view(), name="migration-roll-back"),
    path("migration/finish/", views.FinishView.as_view(), name="migration-finish"),
]
