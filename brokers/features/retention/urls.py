"""URLs for retention settings, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.retention.views import RetentionPage, SetRetentionView
from brokers.framework.ui.base import view_for_page

urlpatterns = [
    path("settings/retention/", view_for_page(RetentionPage), name="settings-retention"),
    path("settings/retention/set/", SetRetentionView.as_view(), name="retention-set"),
]
