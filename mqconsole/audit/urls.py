"""URLs for the audit log."""

from django.urls import path

from brokers.framework.ui.base import view_for_page
from mqconsole.audit.views import AuditExportView, AuditPage, AuditVerifyView

urlpatterns = [
    path("clusters/<slug:cluster>/audit/", view_for_page(AuditPage), name="audit"),
    path("clusters/<slug:cluster>/audit/verify/", AuditVerifyView.as_view(), name="audit-verify"),
    path("clusters/<slug:cluster>/audit/export.csv", AuditExportView.as_view(), name="audit-csv"),
    path(
        "clusters/<slug:cluster>/audit/export.jsonl", AuditExportView.as_view(as_json=True), name="audit-json"
    ),
]
