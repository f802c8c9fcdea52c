"""URLs for failover drills, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.drills.views import DrillsPage, DrillView, EvidenceView
from brokers.framework.ui.base import view_for_page

urlpatterns = [
    path("queues/<name:vhost>/<name:name>/drill/", DrillView.as_view(), name="drill"),
    path("drills/", view_for_page(DrillsPage), name="drills"),
    path("drills/new/", DrillView.as_view(), name="cluster-drill"),
    path("drills/evidence/", EvidenceView.as_view(), name="drills-evidence"),
    path("drills/evidence.json", EvidenceView.as_view(as_json=True), name="drills-evidence-json"),
    path("drills/<int:pk>/evidence/", EvidenceView.as_view(), name="drill-evidence"),
    path("drills/<int:pk>/evidence.json", EvidenceView.as_view(as_json=True), name="drill-evidence-json"),
    path("nodes/<name:node>/drill/", DrillView.as_view(), name="node-drill"),
]
