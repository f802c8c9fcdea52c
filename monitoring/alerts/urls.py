"""URLs for alerts, silences, rules and runbooks, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.framework.ui.base import view_for_page
from monitoring.alerts.views import actions, active, detail, history, rule_form, rules, silences

urlpatterns = [
    path("alerts/", view_for_page(active.AlertsPage), name="alerts"),
    path("alerts/of/<int:pk>/", view_for_page(detail.AlertPage), name="alert"),
    path("alerts/acknowledge/", actions.BulkAcknowledgeView.as_view(), name="alerts-acknowledge"),
    path("alerts/of/<int:pk>/acknowledge/", actions.AcknowledgeView.as_view(), name="alert-acknowledge"),
    path(
        "alerts/of/<int:pk>/unacknowledge/", actions.UnacknowledgeView.as_view(), name="alert-unacknowledge"
    ),
    path("alerts/of/<int:pk>/expect/", actions.MarkExpectedView.as_view(), name="alert-expect"),
    path("alerts/history/", view_for_page(history.AlertsHistoryPage), name="alerts-history"),
    path("alerts/history/export.csv", history.AlertsExportView.as_view(), name="alerts-csv"),
    path("alerts/silences/", view_for_page(silences.SilencesPage), name="silences"),
    path("alerts/silences/new/", silences.CreateSilenceView.as_view(), name="silence-new"),
    path("alerts/silences/covered/", silences.CoveredAlertsView.as_view(), name="silence-preview"),
    path("alerts/silences/of/<int:pk>/end/", silences.EndSilenceView.as_view(), name="silence-end"),
    path("alerts/maintenance/", view_for_page(silences.MaintenanceWindowsPage), name="windows"),
    path("alerts/maintenance/new/", silences.CreateMaintenanceWindowView.as_view(), name="window-new"),
    path(
        "alerts/maintenance/of/<int:pk>/end/", silences.EndMaintenanceWindowView.as_view(), name="window-end"
    ),
    path("alerts/rules/", view_for_page(rules.RulesPage), name="rules"),
    path("alerts/rules/new/", rule_form.SaveRuleView.as_view(), name="rule-new"),
    path("alerts/rules/preview/", rule_form.PreviewRuleView.as_view(), name="rule-preview"),
    path("alerts/rules/of/<slug:rule>/", rule_form.RuleView.as_view(), name="rule"),
    path("alerts/rules/of/<slug:rule>/save/", rule_form.SaveRuleView.as_view(), name="rule-save"),
    path("alerts/rules/of/<slug:rule>/toggle/", rules.ToggleRuleView.as_view(), name="rule-toggle"),
    path("alerts/rules/of/<slug:rule>/restore/", rules.RestoreRuleView.as_view(), name="rule-restore"),
    path("alerts/rules/of/<slug:rule>/delete/", rules.DeleteRuleView.as_view(), name="rule-delete"),
]
