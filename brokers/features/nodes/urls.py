"""URLs for nodes, replicas and leadership, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.nodes.views import logs, nodes, replicas
from brokers.framework.ui.base import view_for_page

_QUEUE = "queues/<name:vhost>/<name:name>"

urlpatterns = [
    path(f"{_QUEUE}/replicas/", replicas.ReplicaChoiceView.as_view(), name="replica-choice"),
    path(f"{_QUEUE}/replicas/change/", replicas.ReplicaChangeView.as_view(), name="replica-change"),
    path("replicas/", view_for_page(replicas.ReplicasPage), name="replicas"),
    path("nodes/", view_for_page(nodes.NodesPage), name="nodes"),
    path("nodes/invite/", nodes.InviteView.as_view(), name="node-invite"),
    path("nodes/upgrade/", nodes.UpgradeView.as_view(), name="upgrade"),
    path("nodes/spread-replicas/", nodes.SpreadReplicasView.as_view(), name="spread-replicas"),
    path("nodes/consolidate/", nodes.OneNodePerMachineView.as_view(), name="consolidate-nodes"),
    path("nodes/add/", nodes.AddNodeView.as_view(), name="node-add"),
    path("nodes/rebalance/", nodes.RebalanceView.as_view(), name="rebalance"),
    path("nodes/rebalance/automatic/", nodes.AutomaticBalanceView.as_view(), name="automatic-balance"),
    path("nodes/<name:node>/", view_for_page(nodes.NodePage), name="node"),
    path("nodes/<name:node>/usage/", nodes.UsageView.as_view(), name="node-usage"),
    path("nodes/<name:node>/log/", view_for_page(logs.NodeLogPage), name="node-log"),
    path("nodes/<name:node>/log/recent/", logs.RecentLogView.as_view(), name="node-recent-log"),
    path("nodes/<name:node>/drain/", nodes.DrainView.as_view(), name="node-drain"),
    path("nodes/<name:node>/resume/", nodes.ReturnNodeToServiceView.as_view(), name="node-resume"),
    path("nodes/<name:node>/restart/", nodes.RestartView.as_view(), name="node-restart"),
    path("nodes/<name:node>/kill/", nodes.KillView.as_view(), name="node-kill"),
    path("nodes/<name:node>/scan/", nodes.ScanDiskView.as_view(), name="node-scan"),
    path("nodes/<name:node>/remove/", nodes.RemoveNodeView.as_view(), name="node-remove"),
]
