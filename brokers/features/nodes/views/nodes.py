"""The node list, the node page, and the dialogs of node operations."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final

from django.core.cache import caches
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.utils.functional import cached_property
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.domain.errors import ClusterError, RequestRejected
from brokers.domain.health import Health
from brokers.domain.types import Node, ResourceOwner, list_restrictions
from brokers.features.nodes.operations.disk_damage import ScanDisk
from brokers.features.nodes.operations.leadership import Rebalance, SetAutoRebalance
from brokers.features.nodes.operations.maintenance import (
    DrainNode,
    KillNode,
    RestartNode,
    ReturnNodeToService,
)
from brokers.features.nodes.operations.membership import AddNode, ConsolidateNodes, RemoveNode, SpreadReplicas
from brokers.features.nodes.operations.upgrade import Upgrade, machines_by_version
from brokers.framework.live import placement
from brokers.framework.live.page import Context, Page, Part, Rows
from brokers.framework.live.problems import damage_problems, health_problems
from brokers.framework.live.state import Delta, State
from brokers.framework.operations import visible_operations
from brokers.framework.permissions.authorization import MANAGE, VIEW
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.parameter_forms import Input
from brokers.models import Cluster, Operation
from brokers.signals import action_performed
from brokers.text import naming
from brokers.text.installation import format_join_command

MAX_RECENT_OPERATIONS: Final = 8
USAGE_CACHE_TTL_S: Final = 2
"""All viewers share one cached resource usage report per node for this long."""
MAX_OWNERS: Final = 5


def _owners_context(nodes: Sequence[Node]) -> dict[str, Any]:
    """Return the restrictions and the largest owners of ``nodes``. A queue is listed with its largest replica."""
    context: dict[str, Any] = {"restrictions": list_restrictions(nodes)}
    for field in ("memory_owners", "disk_owners"):
        owners = [
            (node.name if len(nodes) > 1 else "", owner) for node in nodes for owner in getattr(node, field)
        ]
        largest: dict[ResourceOwner, tuple[str, ResourceOwner]] = {}
        for name, owner in sorted(owners, key=lambda entry: -entry[1].bytes):
            largest.setdefault(replace(owner, bytes=0), (name, owner))
        context[field] = list(largest.values())[:MAX_OWNERS]
    return context


class NodePage(Page):
    permission = VIEW
    template = "nodes/detail/page.html"
    section = "nodes"
    partials: ClassVar[Sequence[str]] = (
        "nodes/detail/_state.html",
        "nodes/detail/_alerts.html",
        "nodes/_restrictions.html",
        "nodes/detail/_metrics.html",
        "nodes/_largest_owners.html",
        "nodes/detail/_load.html",
        "nodes/detail/_operations.html",
    )

    def is_affected_by(self, delta: Delta) -> bool:
        name = self.names["node"]
        is_changed = name in delta.nodes
        # a down node counts as unresponsive only after some time has passed
        if delta.tick and not is_changed:
            node = self.state.nodes.get(name)
            is_changed = node is not None and node.state == "down"
        return delta.affects_all or delta.feed or is_changed or bool(delta.queues)

    def context(self, state: State) -> dict[str, Any]:
        name = self.names["node"]
        node = state.nodes.get(name)
        distribution = placement.leader_distribution(state)
        operations = visible_operations(self.cluster).select_related("created_by").filter(params__node=name)
        return {
            **_owners_context([node] if node else []),
            "node": node,
            "name": name,
            "missing": node is None and state.connection_error is None,
            "is_unresponsive": is_unresponsive(self.cluster, state, name),
            "machines": placement.fault_tolerance(state).machines,
            "node_load": next((load for load in distribution.node_loads if load.node == name), None),
            "in_memory_count": state.derive(
                ("in memory of", name),
                lambda: sum(q.leader == name and q.in_memory for q in tuple(state.queues.copy().values())),
            ),
            "operations": self.memoize("operations", lambda: list(operations[:MAX_RECENT_OPERATIONS])),
            # Resource usage comes from the node itself. It is not pushed over the WebSocket, so the
            # page polls it separately.
            **(
                usage_context(self.cluster, name)
                if self.is_blocking and node is not None and node.running
                else {}
            ),
        }


class UsageView(ClusterView):
    """A node's resource usage. The node page polls it every few seconds."""

    permission_required = VIEW

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        name = self.names["node"]
        context = {"cluster": self.cluster, "name": name, **usage_context(self.cluster, name)}
        return render(request, "nodes/detail/_usage.html", context)


def usage_context(cluster: Cluster, name: str) -> dict[str, Any]:
    """Return the node's ``usage``, or the error that prevented reading it as ``usage_error``."""
    key = f"usage-{cluster.pk}-{naming.dom_id(name)}"
    try:
        return {
            "usage": caches["local"].get_or_set(
                key, lambda: cluster.adapter().node_control().usage(name), USAGE_CACHE_TTL_S
            )
        }
    except ClusterError as error:
        return {"usage": None, "usage_error": str(error)}


STARTUP_GRACE_PERIOD_S: Final = 10.0
"""The time that a new process may take to contact the other nodes."""


def is_unresponsive(cluster: Cluster, state: State, name: str) -> bool:
    """Return whether a node's process is running but does not respond.

    Only processes on the console's machine can be checked. The supervisor does not detect this state, so an
    operator has to intervene.
    """
    node = state.nodes.get(name)
    if node is None or (node.state != "down" and state.connection_error is None):
        return False
    try:
        process = cluster.adapter().node_control().process(name)
    except RequestRejected:
        return False
    return process is not None and process.age > STARTUP_GRACE_PERIOD_S


class NodesPage(Page):
    """The list of nodes, with the cluster's fault tolerance and leader distribution."""

    permission = VIEW
    template = "nodes/page.html"
    section = "nodes"
    csv_columns = Node
    changes_with = ("nodes", "queues", "feed", "health")

    def records(self, state: State) -> Iterable[Node]:
        return state.nodes.copy().values()

    def context(self, state: State) -> dict[str, Any]:
        nodes = tuple(self.records(state))
        health = state.health or Health()
        return {
            **_owners_context(nodes),
            "nodes": nodes,
            "problems": [
                *damage_problems(state),
                *(problem for problem in health_problems(health) if problem.page == "nodes"),
            ],
            "disabled_feature_flags": health.disabled_feature_flags,
            "running": state.running_nodes(),
            "quorum": len(nodes) // 2 + 1,
            "fault_tolerance": placement.fault_tolerance(state),
            "leader_distribution": placement.leader_distribution(state),
            "versions": machines_by_version(nodes)
            if "restart_node" not in self.cluster.adapter().unsupported_capabilities
            else {},
            "upgrade": self.memoize(
                "upgrade",
                self.cluster.operations.filter(kind=Upgrade.name, state__in=Operation.OPEN_STATES).first,
            ),
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        node_counts = len(context["nodes"]), context["running"]
        yield Part("nodes/_quorum.html", depends_on=node_counts)
        yield Part("nodes/_health.html", depends_on=(context["problems"], context["disabled_feature_flags"]))
        yield Part("nodes/_restrictions.html", depends_on=context["restrictions"])
        yield Part("nodes/_largest_owners.html")
        yield Part("nodes/_fault_tolerance.html", depends_on=(node_counts, context["fault_tolerance"]))
        yield Part("nodes/_upgrade.html", depends_on=(context["versions"], self.feed_version))
        yield Part(
            "nodes/_leader_distribution.html",
            depends_on=(context["leader_distribution"], context["state"].has_quorum),
        )
        if "repair_disk" not in self.cluster.adapter().unsupported_capabilities:
            yield Rows(
                "nodes/_disk_scans.html",
                "nodes/_disk_scan_row.html",
                "node",
                context["nodes"],
                key=lambda node: node.id,
            )
        yield Rows("nodes/_rows.html", "nodes/_row.html", "node", context["nodes"], key=lambda node: node.id)


class NodeOperationView(OperationView):
    """Base view for operations on the node in the URL."""

    parent: ClassVar[tuple[str, ...]] = "node", "node"


class DrainView(NodeOperationView):
    kind = DrainNode()
    title = gettext_lazy("Drain %s")
    inputs = ("clients",)
    has_live_preview = True

    def model_inputs(self, form: QueryDict, choices: Mapping[str, Collection[Any]]) -> dict[str, Input]:
        # RabbitMQ always closes the client connections of a node that enters maintenance mode.
        return {} if self.cluster.kind == Cluster.Kind.RABBITMQ else super().model_inputs(form, choices)


class ReturnNodeToServiceView(NodeOperationView):
    kind = ReturnNodeToService()
    title = gettext_lazy("Return %s to service")


class RestartView(NodeOperationView):
    """Restart a node. Its clients lose their connections, so a typed confirmation is required."""

    kind = RestartNode()
    title = gettext_lazy("Restart %s")


class KillView(NodeOperationView):
    kind = KillNode()
    confirm_label = gettext_lazy("Kill and restart")
    title = gettext_lazy("Kill and restart %s")


class ScanDiskView(NodeOperationView):
    kind = ScanDisk()
    title = gettext_lazy("Scan the disk of %s")
    parent = ("nodes",)


class RemoveNodeView(NodeOperationView):
    kind = RemoveNode()
    confirm_label = gettext_lazy("Remove node permanently")
    title = gettext_lazy("Remove %s from the cluster")


class AllNodesOperationView(OperationView):
    """Base view for operations that affect all nodes."""

    parent = ("nodes",)


class AddNodeView(AllNodesOperationView):
    kind = AddNode()
    title = gettext_lazy("Add node")


class OneNodePerMachineView(AllNodesOperationView):
    """Remove the extra nodes from a machine that hosted the whole cluster, after other machines have joined."""

    kind = ConsolidateNodes()
    confirm_label = gettext_lazy("Remove extra nodes permanently")
    title = gettext_lazy("Keep one node per machine")


class SpreadReplicasView(AllNodesOperationView):
    kind = SpreadReplicas()
    title = gettext_lazy("Spread replicas")


class UpgradeView(AllNodesOperationView):
    """Start a rolling upgrade. If the machines run different versions, the user selects the target version."""

    kind = Upgrade()
    confirm_label = gettext_lazy("Start upgrade")
    title = gettext_lazy("Rolling upgrade")
    fields_template = "nodes/_upgrade_fields.html"
    has_live_preview = True

    def is_submitted(self, form: QueryDict) -> bool:
        return len(self._versions) <= 1 or "version" in form

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        return {"versions": self._versions}

    @cached_property
    def _versions(self) -> dict[str, list[str]]:
        return machines_by_version(self.cluster.adapter().status().nodes)


class RebalanceView(AllNodesOperationView):
    kind = Rebalance()
    title = gettext_lazy("Rebalance queue leaders")


class AutomaticBalanceView(AllNodesOperationView):
    kind = SetAutoRebalance()
    confirm_label = gettext_lazy("Apply change")
    hidden_inputs = ("enabled",)

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        """Show the dialog that toggles automatic rebalancing. ``enabled`` in the query selects the new value."""
        form = request.GET.copy()
        if "enabled" not in form:
            form["enabled"] = "" if self._is_enabled() else "1"
        return self.show(request, form)

    def _is_enabled(self) -> bool:
        try:
            return self.cluster.adapter().node_control().balance().automatic
        except ClusterError:
            return False  # the plan runs into the same error and reports it

    def heading(self, form: QueryDict) -> str:
        return (
            _("Enable automatic leader rebalancing")
            if form.get("enabled") == "1"
            else _("Disable automatic leader rebalancing")
        )


class InviteView(ClusterView):
    """Invite a machine. GET explains the join command. POST creates one and shows it once.

    The command grants access to the cluster, so it is not stored. The audit log records only who created it.
    """

    permission_required = MANAGE
    """A machine that joins receives the cluster secret, which gives full control of the broker and its users."""
    requires_reauthentication = True

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        return self._show(request)

    def post(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        try:
            invitation = self.cluster.adapter().node_control().invite()
        except ClusterError as error:
            return self._show(request, error_message=str(error), status=409)
        action_performed.send(
            type(self), kind="machines.invited", subject=self.cluster.name, cluster=self.cluster.slug
        )
        return self._show(request, invitation=invitation, join_command=format_join_command(invitation))

    def _show(self, request: HttpRequest, status: int = 200, **extra_context: str) -> HttpResponse:
        context = {
            "title": _("Add a machine"),
            "active_section": "nodes",
            "has_peer_list": self.cluster.adapter().node_control().has_peer_list(),
            **extra_context,
        }
        return self.dialog("nodes/_invite_dialog.html", context, status)
