"""The replica matrix of queues and nodes, with leaders and lag, and the dialogs that change replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse, QueryDict
from django.urls import reverse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.adapters.listing import search_matcher
from brokers.domain.errors import ClusterError
from brokers.domain.types import Node, Queue
from brokers.features.nodes.operations.membership import ChangeReplicas
from brokers.framework.live import placement
from brokers.framework.live.page import Context, Page, Part, Rows
from brokers.framework.live.state import State
from brokers.framework.live.table import Column, Table, paginate
from brokers.framework.operations.cluster_checks import eligible_leaders, replica_on
from brokers.framework.permissions.authorization import OPERATE, VIEW
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.form_values import parse_filters
from brokers.framework.ui.queue_dialogs import QueueOperationView
from brokers.text.naming import queue_name

TABLE: Final = Table[Queue](
    (
        Column("name", gettext_lazy("Queue"), lambda queue: (queue.name.casefold(), queue.name, queue.vhost)),
        Column("missing", gettext_lazy("Replicas"), placement.missing_replicas, numeric=True),
        Column("behind", gettext_lazy("Lag"), placement.max_lag, numeric=True),
    ),
    sort="name",
)
FILTER_PREDICATES: Final[dict[str, Callable[[Queue], bool]]] = {
    "degraded": placement.is_degraded,
    "behind": lambda queue: placement.max_lag(queue) > 0,
    "down": lambda queue: placement.missing_replicas(queue) > 0,
    "leaderless": lambda queue: not queue.led,
    "memory": lambda queue: queue.in_memory,
}
FILTER_LABELS: Final = {
    "degraded": gettext_lazy("with problems"),
    "behind": gettext_lazy("with a lagging replica"),
    "down": gettext_lazy("with a replica down"),
    "leaderless": gettext_lazy("without a leader"),
    "memory": gettext_lazy("in memory only"),
}


class ReplicasPage(Page):
    """A page of the replica matrix."""

    permission = VIEW
    template = "nodes/replicas/page.html"
    section = "nodes"
    csv_columns = Queue
    changes_with = ("nodes", "queues")

    def clean(self, query: QueryDict) -> dict[str, str]:
        params = TABLE.clean(query) | parse_filters(query, "q", "node", show=FILTER_PREDICATES, leads=("1",))
        params.pop("columns", None)
        return params

    def records(self, state: State) -> list[Queue]:
        return self._filtered_queues(state)

    def context(self, state: State) -> dict[str, Any]:
        nodes = tuple(state.nodes.copy().values())
        names = [node.name for node in nodes]
        page_slice = paginate(self._filtered_queues(state), self.params, len(state.queues))
        return {
            "nodes": nodes,
            "rows": [placement.replica_row(queue, names) for queue in page_slice.rows],
            "slice": page_slice,
            "leader_distribution": placement.leader_distribution(state),
            "columns_key": "|".join(f"{node.name} {node.state}" for node in nodes),
            "headings": TABLE.headings(self),
            "width": len(names) + 4,
            "filter_labels": FILTER_LABELS,
            "show": self.params.get("show", ""),
            "selected_node": self.params.get("node", ""),
            "leaders_only": "leads" in self.params,
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        yield Part("components/_count.html")
        # The row key includes the columns, so that all rows are replaced when the nodes change.
        columns = context["columns_key"]
        yield Rows(
            "nodes/replicas/_matrix.html",
            "nodes/replicas/_row.html",
            "row",
            context["rows"],
            key=lambda row: (row.key, columns),
        )

    def _filtered_queues(self, state: State) -> list[Queue]:
        queues = self._sorted(state)
        if search := self.params.get("q"):
            matches = search_matcher(search)
            queues = [queue for queue in queues if matches(queue.key)]
        if show := self.params.get("show"):
            queues = [queue for queue in queues if FILTER_PREDICATES[show](queue)]
        if node := self.params.get("node"):
            queues = placement.queues_on_node(queues, node)
            if "leads" in self.params:
                queues = [queue for queue in queues if queue.leader == node]
        return queues

    def _sorted(self, state: State) -> list[Queue]:
        by_name = state.derive("matrix by name", lambda: TABLE.sorted(list(state.queues.copy().values()), {}))
        if "sort" not in self.params:
            return by_name
        return state.derive(f"matrix by {self.params['sort']}", lambda: TABLE.sorted(by_name, self.params))


MAX_MOVE_CHOICES: Final = 12


@dataclass(frozen=True, slots=True)
class ReplicaAction:
    text: str
    href: str
    group: str


class ReplicaChoiceView(ClusterView):
    """List the operations that are available for a queue's replicas. Changes nothing."""

    permission_required = OPERATE
    supports_queue_scope = True

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        vhost, name = self.names["vhost"], self.names["name"]
        context: dict[str, Any] = {
            "title": _("Replicas of %(title)s") % {"title": queue_name(vhost, name)},
            "name": queue_name(vhost, name),
            "back": reverse("replicas", args=(self.cluster.slug,)),
        }
        try:
            adapter = self.cluster.adapter()
            queue = context["queue"] = adapter.queue_status(vhost, name)
            refusals = adapter.unsupported_capabilities_for(queue)
            context["change_refusal"] = refusals.get("change_replicas", "")
            context["choices"] = list(
                self._choices(
                    queue,
                    list(adapter.status().nodes),
                    can_transfer_leadership="transfer_leadership" not in refusals,
                )
            )
        except ClusterError as error:
            context["error_message"] = str(error)
        return self.dialog("nodes/replicas/_select.html", context)

    def _choices(
        self, queue: Queue, nodes: list[Node], *, can_transfer_leadership: bool
    ) -> Iterator[ReplicaAction]:
        if not queue.replicated:
            return
        args = (self.cluster.slug, queue.vhost, queue.name)
        failover = reverse("failover", args=args)
        change = reverse("replica-change", args=args)
        for replica in eligible_leaders(nodes, queue) if can_transfer_leadership else ():
            text = _("Transfer leadership to %s") % replica.node
            yield ReplicaAction(text, f"{failover}?{urlencode({'target': replica.node})}", _("Leadership"))
        free_nodes = [
            node.name for node in nodes if node.state == "running" and replica_on(queue, node.name) is None
        ]
        replica_nodes = [replica.node for replica in queue.replicas]
        for destination in free_nodes:
            yield ReplicaAction(
                _("Add a replica on %s") % destination,
                f"{change}?{urlencode({'add': destination})}",
                _("Replicas"),
            )
        moves = [(source, destination) for source in replica_nodes for destination in free_nodes][
            :MAX_MOVE_CHOICES
        ]
        for source, destination in moves:
            text = _("Move the replica on %(source)s to %(to)s") % {"source": source, "to": destination}
            yield ReplicaAction(
                text, f"{change}?{urlencode({'add': destination, 'remove': source})}", _("Replicas")
            )
        if len(replica_nodes) > 1:
            for node in replica_nodes:
                text = _("Remove the replica on %s") % node
                yield ReplicaAction(text, f"{change}?{urlencode({'remove': node})}", _("Replicas"))


class ReplicaChangeView(QueueOperationView):
    """Add, move or remove a replica, depending on the ``add`` and ``remove`` parameters."""

    kind = ChangeReplicas()
    hidden_inputs = ("add", "remove")

    def heading(self, form: QueryDict) -> str:
        queue = self.target(form)
        add = form.get("add", "")[:255]
        remove = form.get("remove", "")[:255]
        if add and remove:
            return _("Move a replica of %(queue)s from %(remove)s to %(add)s") % {
                "queue": queue,
                "remove": remove,
                "add": add,
            }
        if add:
            return _("Add a replica of %(queue)s on %(node)s") % {"queue": queue, "node": add}
        return _("Remove the replica of %(queue)s on %(node)s") % {"queue": queue, "node": remove or "?"}
