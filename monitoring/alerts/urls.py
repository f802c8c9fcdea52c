"""URLs for alerts, silences, rules and runbooks, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.ui.base import view_for_page
from monitoring.alerts.views.actions import AcknowledgeView, BulkAcknowledgeView, UnacknowledgeView
from monitoring.alerts.views.active import AlertsPage
from monitoring.alerts.views.detail import AlertPage
from monitoring.alerts.views.history import AlertsExportView, AlertsHistoryPage
from monitoring.alerts.views.rule_form import PreviewRuleView, RuleView, SaveRuleView
from monitoring.alerts.views.rules import DeleteRuleView, RestoreRuleView, RulesPage, ToggleRuleView
from monitoring.alerts.views.silences import (
    CoveredAlertsView,
    CreateMaintenanceWindowView,
    CreateSilenceView,
    EndMaintenanceWindowView,
    EndSilenceView,
    MaintenanceWindowsPage,
    SilencesPage,
)

urlpatterns = [
    path("alerts/", view_for_page(AlertsPage), name="alerts"),
    path("alerts/of/<int:pk>/", view_for_page(AlertPage), name="alert"),
    path("alerts/acknowledge/", BulkAcknowledgeView.as_view(), name="alerts-acknowledge"),
    path("alerts/of/<int:pk>/acknowledge/", AcknowledgeView.as_view(), name="alert-acknowledge"),
    path("alerts/of/<int:pk>/unacknowledge/", UnacknowledgeView.as_view(), name="alert-unacknowledge"),
    path("alerts/history/", view_for_page(AlertsHistoryPage), name="alerts-history"),
    path("alerts/history/export.csv", AlertsExportView.as_view(), name="alerts-csv"),
    path("alerts/silences/", view_for_page(SilencesPage), name="silences"),
    path("alerts/silences/new/", CreateSilenceView.as_view(), name="silence-new"),
    path("alerts/silences/covered/", CoveredAlertsView.as_view(), name="silence-preview"),
    path("alerts/silences/of/<int:pk>/end/", EndSilenceView.as_view(), name="silence-end"),
    path("alerts/maintenance/", view_for_page(MaintenanceWindowsPage), name="windows"),
    path("alerts/maintenance/new/", CreateMaintenanceWindowView.as_view(), name="window-new"),
    path("alerts/maintenance/of/<int:pk>/end/", EndMaintenanceWindowView.as_view(), name="window-end"),
    path("alerts/rules/", view_for_page(RulesPage), name="rules"),
    path("alerts/rules/new/", SaveRuleView.as_view(), name="rule-new"),
    path("alerts/rules/preview/", PreviewRuleView.as_view(), name="rule-preview"),
    path("alerts/rules/of/<slug:rule>/", RuleView.as_view(), name="rule"),
    path("alerts/rules/of/<slug:rule>/save/", SaveRuleView.as_view(), name="rule-save"),
    path("alerts/rules/of/<slug:rule>/toggle/", ToggleRuleView.as_view(), name="rule-toggle"),
    path("alerts/rules/of/<slug:rule>/restore/", RestoreRuleView.as_view(), name="rule-restore"),
    path("alerts/rules/of/<slug:rule>/delete/", DeleteRuleView.as_view(), name="rule-delete"),
]
