"""Addresses of the console's pages. A cluster's slug comes first, names are one segment each."""

from django.urls import include, path, register_converter

from brokers.shared.naming import NameConverter
from brokers.views.backing_up import (
    AdoptView,
    ArchiveView,
    BackUpQueuesView,
    NewBackupView,
    RecoverView,
    ScheduleView,
)
from brokers.views.backups import (
    BackupPage,
    BackupsPage,
    DefinitionsFileView,
    DefinitionsView,
    RestoreView,
    VerifyView,
)
from brokers.views.base import view_of
from brokers.views.connections import (
    AllConsumersPage,
    ChannelsPage,
    CloseConnectionView,
    ConnectionPage,
    ConnectionsPage,
)
from brokers.views.dead_letters import (
    DeadLetterLinkView,
    DeadLetterMessagesView,
    DeadLetterMessageView,
    DeadLetterQueuePage,
    DeadLettersPage,
    DiscardView,
    ExportView,
    RedriveView,
)
from brokers.views.delayed import DelayedView, DiscardDelayedView, ReleaseDelayedView
from brokers.views.demo import StartDemoView, StopDemoView
from brokers.views.drill import DrillsPage, DrillView, EvidenceView
from brokers.views.history import (
    EndHistoryView,
    KeepHistoryView,
    QueueHistoryView,
    ReplayView,
    RetainedMessageView,
)
from brokers.views.lag import LagPage
from brokers.views.links import LinksPage
from brokers.views.messages import MessagesView, QueueMessageView, TakenMessagesView
from brokers.views.nodes import (
    AddNodeView,
    AutomaticBalanceView,
    BringBackView,
    DrainView,
    InviteView,
    KillView,
    NodePage,
    NodesPage,
    OneNodeAMachineView,
    RebalanceView,
    RemoveNodeView,
    RestartView,
    SpreadReplicasView,
    UpgradeView,
    UsageView,
)
from brokers.views.operations import (
    ExportedView,
    OperationControlView,
    OperationPage,
    OperationsExportView,
    OperationsPage,
)
from brokers.views.overview import HomeView, OverviewPage
from brokers.views.queue_acts import (
    DeclareQueueView,
    DeleteQueueView,
    FailoverView,
    MoveQueueView,
    MoveVHostView,
    PublishView,
    PurgeView,
    ToQuorumView,
    TransferLeadersView,
)
from brokers.views.queues import ConsumersPage, QueuePage, QueuesPage, SetupPage
from brokers.views.replicas import ReplicaChangeView, ReplicaChoiceView, ReplicasPage
from brokers.views.saved_views import SavedViewsView
from brokers.views.search import MessageSearchView, SearchView
from brokers.views.settings import (
    BrokerUserPage,
    BrokerUsersPage,
    ClusterFormView,
    ClustersPage,
    ClusterTestView,
    SettingsPage,
    VHostsPage,
)
from brokers.views.settings_acts import (
    ChangeBrokerUserView,
    ClearPermissionView,
    ClearTopicPermissionView,
    DeleteBrokerUserView,
    DeleteVHostView,
    RetentionPage,
    SetBrokerUserView,
    SetPermissionView,
    SetRetentionView,
    SetTopicPermissionView,
    SetUserLimitsView,
    SetVHostView,
)
from brokers.views.topology import ExchangePage, ExchangesPage, PoliciesPage, RoutePage, TopologyPage
from brokers.views.topology_acts import (
    BindView,
    DeclareExchangeView,
    DeleteExchangeView,
    DeletePolicyView,
    SetPolicyView,
    UnbindView,
)

register_converter(NameConverter, "name")

_DELAYED = "topology/exchanges/of/<name:vhost>/<name:name>/waiting"
_DEAD = "dead-letters/<name:vhost>/<name:name>"
_USER = "settings/users/of/<name:user>"

_cluster_pages = [
    path("", view_of(OverviewPage), name="overview"),
    path("demo/start/", StartDemoView.as_view(), name="demo-start"),
    path("demo/stop/", StopDemoView.as_view(), name="demo-stop"),
    path("search/", SearchView.as_view(), name="search"),
    path("search/messages/", MessageSearchView.as_view(), name="message-search"),
    path("views/", SavedViewsView.as_view(), name="saved-views"),
    path("queues/", view_of(QueuesPage), name="queues"),
    path("queues/declare/", DeclareQueueView.as_view(), name="queue-declare"),
    path("queues/backup/", BackUpQueuesView.as_view(), name="queues-backup"),
    path("queues/purge/", PurgeView.as_view(), name="queues-purge"),
    path("queues/delete/", DeleteQueueView.as_view(), name="queues-delete"),
    path("queues/transfer/", TransferLeadersView.as_view(), name="queues-transfer"),
    path("queues/quorum/", ToQuorumView.as_view(), name="queues-quorum"),
    path("queues/<name:vhost>/<name:name>/", view_of(QueuePage), name="queue"),
    path("lag/", view_of(LagPage), name="lag"),
    path("queues/<name:vhost>/<name:name>/consumers/", view_of(ConsumersPage), name="queue-consumers"),
    path("queues/<name:vhost>/<name:name>/setup/", view_of(SetupPage), name="queue-setup"),
    path("queues/<name:vhost>/<name:name>/messages/", MessagesView.as_view(), name="queue-messages"),
    path("queues/<name:vhost>/<name:name>/messages/taken/", TakenMessagesView.as_view(), name="queue-taken"),
    path(
        "queues/<name:vhost>/<name:name>/messages/<int:position>/",
        QueueMessageView.as_view(),
        name="queue-message",
    ),
    path("queues/<name:vhost>/<name:name>/purge/", PurgeView.as_view(), name="queue-purge"),
    path("queues/<name:vhost>/<name:name>/delete/", DeleteQueueView.as_view(), name="queue-delete"),
    path("queues/<name:vhost>/<name:name>/publish/", PublishView.as_view(), name="queue-publish"),
    path("queues/<name:vhost>/<name:name>/failover/", FailoverView.as_view(), name="failover"),
    path("queues/<name:vhost>/<name:name>/history/", QueueHistoryView.as_view(), name="queue-history"),
    path(
        "queues/<name:vhost>/<name:name>/history/<int:position>/",
        RetainedMessageView.as_view(),
        name="retained-message",
    ),
    path(
        "queues/<name:vhost>/<name:name>/dead-letters/", DeadLetterLinkView.as_view(), name="dead-letter-link"
    ),
    path("queues/<name:vhost>/<name:name>/drill/", DrillView.as_view(), name="drill"),
    path("queues/<name:vhost>/<name:name>/quorum/", ToQuorumView.as_view(), name="queue-quorum"),
    path("queues/<name:vhost>/<name:name>/move/", MoveQueueView.as_view(), name="queue-move"),
    path("queues/<name:vhost>/<name:name>/history/keep/", KeepHistoryView.as_view(), name="keep-history"),
    path("queues/<name:vhost>/<name:name>/history/end/", EndHistoryView.as_view(), name="end-history"),
    path("queues/<name:vhost>/<name:name>/replay/", ReplayView.as_view(), name="replay"),
    path("drills/", view_of(DrillsPage), name="drills"),
    path("drills/new/", DrillView.as_view(), name="cluster-drill"),
    path("drills/evidence/", EvidenceView.as_view(), name="drills-evidence"),
    path("drills/evidence.json", EvidenceView.as_view(as_json=True), name="drills-evidence-json"),
    path("drills/<int:pk>/evidence/", EvidenceView.as_view(), name="drill-evidence"),
    path("drills/<int:pk>/evidence.json", EvidenceView.as_view(as_json=True), name="drill-evidence-json"),
    path("queues/<name:vhost>/<name:name>/replicas/", ReplicaChoiceView.as_view(), name="replica-choice"),
    path(
        "queues/<name:vhost>/<name:name>/replicas/change/", ReplicaChangeView.as_view(), name="replica-change"
    ),
    path("shovels/", view_of(LinksPage), name="links"),
    path("replicas/", view_of(ReplicasPage), name="replicas"),
    path("nodes/", view_of(NodesPage), name="nodes"),
    path("nodes/invite/", InviteView.as_view(), name="node-invite"),
    path("nodes/upgrade/", UpgradeView.as_view(), name="upgrade"),
    path("nodes/spread-replicas/", SpreadReplicasView.as_view(), name="spread-replicas"),
    path("nodes/one-a-machine/", OneNodeAMachineView.as_view(), name="one-node-a-machine"),
    path("nodes/add/", AddNodeView.as_view(), name="node-add"),
    path("nodes/balance/", RebalanceView.as_view(), name="rebalance"),
    path("nodes/balance/automatic/", AutomaticBalanceView.as_view(), name="automatic-balance"),
    path("nodes/<name:node>/", view_of(NodePage), name="node"),
    path("nodes/<name:node>/usage/", UsageView.as_view(), name="node-usage"),
    path("nodes/<name:node>/drain/", DrainView.as_view(), name="node-drain"),
    path("nodes/<name:node>/return/", BringBackView.as_view(), name="node-return"),
    path("nodes/<name:node>/restart/", RestartView.as_view(), name="node-restart"),
    path("nodes/<name:node>/kill/", KillView.as_view(), name="node-kill"),
    path("nodes/<name:node>/remove/", RemoveNodeView.as_view(), name="node-remove"),
    path("nodes/<name:node>/drill/", DrillView.as_view(), name="node-drill"),
    path("topology/", view_of(TopologyPage), name="topology"),
    path("topology/route/", view_of(RoutePage), name="route"),
    path("topology/exchanges/", view_of(ExchangesPage), name="exchanges"),
    path("topology/exchanges/declare/", DeclareExchangeView.as_view(), name="exchange-declare"),
    path("topology/exchanges/of/<name:vhost>/<name:name>/", view_of(ExchangePage), name="exchange"),
    path("topology/exchanges/of/<name:vhost>/<name:name>/bind/", BindView.as_view(), name="bind"),
    path("topology/exchanges/of/<name:vhost>/<name:name>/unbind/", UnbindView.as_view(), name="unbind"),
    path(
        "topology/exchanges/of/<name:vhost>/<name:name>/delete/",
        DeleteExchangeView.as_view(),
        name="exchange-delete",
    ),
    path(f"{_DELAYED}/", DelayedView.as_view(), name="delayed"),
    path(f"{_DELAYED}/<int:position>/", DelayedView.as_view(), name="delayed-message"),
    path(f"{_DELAYED}/release/", ReleaseDelayedView.as_view(), name="delayed-release"),
    path(f"{_DELAYED}/discard/", DiscardDelayedView.as_view(), name="delayed-discard"),
    path("topology/policies/", view_of(PoliciesPage), name="policies"),
    path("topology/policies/set/", SetPolicyView.as_view(), name="policy-set"),
    path(
        "topology/policies/of/<name:vhost>/<name:name>/delete/",
        DeletePolicyView.as_view(),
        name="policy-delete",
    ),
    path("connections/", view_of(ConnectionsPage), name="connections"),
    path("connections/channels/", view_of(ChannelsPage), name="channels"),
    path("connections/consumers/", view_of(AllConsumersPage), name="consumers"),
    path("connections/of/<name:connection>/", view_of(ConnectionPage), name="connection"),
    path("connections/of/<name:connection>/close/", CloseConnectionView.as_view(), name="connection-close"),
    path("backups/", view_of(BackupsPage), name="backups"),
    path("backups/new/", NewBackupView.as_view(), name="backup-new"),
    path("backups/adopt/", AdoptView.as_view(), name="backup-adopt"),
    path("backups/schedule/", ScheduleView.as_view(), name="backup-schedule"),
    path("backups/archive/", ArchiveView.as_view(), name="archive"),
    path("backups/archive/recover/", RecoverView.as_view(), name="recover-moment"),
    path("backups/definitions/", DefinitionsView.as_view(), name="definitions"),
    path("backups/definitions/file/", DefinitionsFileView.as_view(), name="definitions-file"),
    path("backups/of/<slug:name>/", view_of(BackupPage), name="backup"),
    path("backups/of/<slug:name>/restore/", RestoreView.as_view(), name="backup-restore"),
    path("backups/of/<slug:name>/verify/", VerifyView.as_view(), name="backup-verify"),
    path("operations/", view_of(OperationsPage), name="operations"),
    path("operations/export.csv", OperationsExportView.as_view(), name="operations-csv"),
    path("operations/export.jsonl", OperationsExportView.as_view(as_json=True), name="operations-json"),
    path("operations/<int:pk>/", view_of(OperationPage), name="operation"),
    path("operations/<int:pk>/messages.jsonl", ExportedView.as_view(), name="exported"),
    path("operations/<int:pk>/control/", OperationControlView.as_view(), name="operation-control"),
    path("settings/", view_of(SettingsPage), name="settings"),
    path("settings/clusters/", view_of(ClustersPage), name="settings-clusters"),
    path("settings/clusters/add/", ClusterFormView.as_view(), name="settings-cluster-add"),
    path("settings/clusters/of/<slug:other>/", ClusterFormView.as_view(), name="settings-cluster"),
    path("settings/clusters/of/<slug:other>/test/", ClusterTestView.as_view(), name="settings-cluster-test"),
    path("settings/retention/", view_of(RetentionPage), name="settings-retention"),
    path("settings/retention/set/", SetRetentionView.as_view(), name="retention-set"),
    path("settings/vhosts/", view_of(VHostsPage), name="settings-vhosts"),
    path("settings/vhosts/set/", SetVHostView.as_view(), name="vhost-set"),
    path("settings/vhosts/of/<name:vhost>/move/", MoveVHostView.as_view(), name="vhost-move"),
    path("settings/vhosts/of/<name:vhost>/delete/", DeleteVHostView.as_view(), name="vhost-delete"),
    path("settings/users/", view_of(BrokerUsersPage), name="settings-users"),
    path("settings/users/add/", SetBrokerUserView.as_view(), name="broker-user-add"),
    path(f"{_USER}/", view_of(BrokerUserPage), name="settings-user"),
    path(f"{_USER}/change/", ChangeBrokerUserView.as_view(), name="broker-user-change"),
    path(f"{_USER}/limits/", SetUserLimitsView.as_view(), name="user-limits-set"),
    path(f"{_USER}/delete/", DeleteBrokerUserView.as_view(), name="broker-user-delete"),
    path(f"{_USER}/permission/", SetPermissionView.as_view(), name="permission-set"),
    path(f"{_USER}/permission/<name:vhost>/take/", ClearPermissionView.as_view(), name="permission-clear"),
    path(f"{_USER}/topics/", SetTopicPermissionView.as_view(), name="topic-permission-set"),
    path(
        f"{_USER}/topics/<name:vhost>/<name:exchange>/lift/",
        ClearTopicPermissionView.as_view(),
        name="topic-permission-clear",
    ),
    path("dead-letters/", view_of(DeadLettersPage), name="dead-letters"),
    path(f"{_DEAD}/", view_of(DeadLetterQueuePage), name="dead-letter-queue"),
    path(f"{_DEAD}/messages/", DeadLetterMessagesView.as_view(), name="dead-letter-messages"),
    path(f"{_DEAD}/messages/<int:position>/", DeadLetterMessageView.as_view(), name="dead-letter-message"),
    path(f"{_DEAD}/redrive/", RedriveView.as_view(), name="redrive"),
    path(f"{_DEAD}/discard/", DiscardView.as_view(), name="discard"),
    path(f"{_DEAD}/export/", ExportView.as_view(), name="export"),
]

urlpatterns = [
    path("", HomeView.as_view(), name="home"),
    path("clusters/<slug:cluster>/", include(_cluster_pages)),
]
