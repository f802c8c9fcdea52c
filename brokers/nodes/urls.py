"""URLs for nodes, replicas and leadership, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.nodes.views.logs import NodeLogPage, RecentLogView
from brokers.nodes.views.nodes import (
    AddNodeView,
    AutomaticBalanceView,
    DrainView,
    InviteView,
    KillView,
    NodePage,
    NodesPage,
    OneNodePerMachineView,
    RebalanceView,
    RemoveNodeView,
    RestartView,
    ReturnNodeToServiceView,
    ScanDiskView,
    SpreadReplicasView,
    UpgradeView,
    UsageView,
)
from brokers.nodes.views.replicas import ReplicaChangeView, ReplicaChoiceView, ReplicasPage
from brokers.ui.base import view_for_page

urlpatterns = [
    path("queues/<name:vhost>/<name:name>/replicas/", ReplicaChoiceView.as_view(), name="replica-choice"),
    path(
        "queues/<name:vhost>/<name:name>/replicas/change/", ReplicaChangeView.as_view(), name="replica-change"
    ),
    path("replicas/", view_for_page(ReplicasPage), name="replicas"),
    path("nodes/", view_for_page(NodesPage), name="nodes"),
    path("nodes/invite/", InviteView.as_view(), name="node-invite"),
    path("nodes/upgrade/", UpgradeView.as_view(), name="upgrade"),
    path("nodes/spread-replicas/", SpreadReplicasView.as_view(), name="spread-replicas"),
    path("nodes/consolidate/", OneNodePerMachineView.as_view(), name="consolidate-nodes"),
    path("nodes/add/", AddNodeView.as_view(), name="node-add"),
    path("nodes/rebalance/", RebalanceView.as_view(), name="rebalance"),
    path("nodes/rebalance/automatic/", AutomaticBalanceView.as_view(), name="automatic-balance"),
    path("nodes/<name:node>/", view_for_page(NodePage), name="node"),
    path("nodes/<name:node>/usage/", UsageView.as_view(), name="node-usage"),
    path("nodes/<name:node>/log/", view_for_page(NodeLogPage), name="node-log"),
    path("nodes/<name:node>/log/recent/", RecentLogView.as_view(), name="node-recent-log"),
    path("nodes/<name:node>/drain/", DrainView.as_view(), name="node-drain"),
    path("nodes/<name:node>/resume/", ReturnNodeToServiceView.as_view(), name="node-resume"),
    path("nodes/<name:node>/restart/", RestartView.as_view(), name="node-restart"),
    path("nodes/<name:node>/kill/", KillView.as_view(), name="node-kill"),
    path("nodes/<name:node>/scan/", ScanDiskView.as_view(), name="node-scan"),
    path("nodes/<name:node>/remove/", RemoveNodeView.as_view(), name="node-remove"),
]
