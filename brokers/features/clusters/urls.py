"""URLs for the cluster overview, search and cluster settings, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.clusters.views.overview import OverviewPage
from brokers.features.clusters.views.saved_views import SavedViewsView
from brokers.features.clusters.views.search import SearchView
from brokers.features.clusters.views.settings import (
    ClusterFormView,
    ClustersPage,
    ClusterTestView,
    SettingsPage,
)
from brokers.framework.ui.base import view_for_page

urlpatterns = [
    path("", view_for_page(OverviewPage), name="overview"),
    path("search/", SearchView.as_view(), name="search"),
    path("views/", SavedViewsView.as_view(), name="saved-views"),
    path("settings/", view_for_page(SettingsPage), name="settings"),
    path("settings/clusters/", view_for_page(ClustersPage), name="settings-clusters"),
    path("settings/clusters/add/", ClusterFormView.as_view(), name="settings-cluster-add"),
    path("settings/clusters/of/<slug:other>/", ClusterFormView.as_view(), name="settings-cluster"),
    path("settings/clusters/of/<slug:other>/test/", ClusterTestView.as_view(), name="settings-cluster-test"),
]
