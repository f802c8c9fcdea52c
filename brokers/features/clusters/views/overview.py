"""The cluster overview: overall health, current problems, and links to fix them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

from django.contrib.auth.mixins import PermissionRequiredMixin
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import ngettext
from django.views import View

from brokers.domain.console_queues import find_failed_task_source
from brokers.domain.types import count_messages
from brokers.features.demo import shop
from brokers.features.demo.views import demo_guide
from brokers.features.nodes.operations.maintenance import DrainNode
from brokers.features.nodes.views.nodes import is_unresponsive
from brokers.framework.live import charts, placement
from brokers.framework.live.conditions import find_dead_letters
from brokers.framework.live.page import Context, Page, Part, RecentActivity, Rows
from brokers.framework.live.ranking import QueueFilter
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui import navigation
from brokers.framework.ui.queue_filters import DELIVERY_PREDICATES
from brokers.models import Cluster

MAY_LAG: Final = QueueFilter("may lag", (lambda queue: bool(queue.depth) or queue.lacks_statistics,))


@dataclass(frozen=True, slots=True)
class SuggestedAction:
    """A link that helps to resolve a problem. With ``is_operation``, it opens a dialog for operators only."""

    text: str | Promise
    href: str
    is_operation: bool = False


@dataclass(frozen=True, slots=True)
class Notice:
    """A condition that needs attention but is not an alert."""

    text: str
    since: datetime | None = None
    remedies: tuple[SuggestedAction, ...] = ()


class OverviewPage(Page):
    permission = VIEW
    template = "clusters/overview/page.html"
    section = "overview"
    poll_interval_s = 15.0

    def context(self, state: State) -> dict[str, Any]:
        nodes = tuple(state.nodes.copy().values())
        feed = self.memoize("feed", lambda: RecentActivity(self.cluster))
        draw = partial(
            charts.build_chart,
            history=state.totals_history,
            now=state.sampled,
            end=state.sampled_at,
            marks=feed.annotations(),
        )
        return {
            "nodes": nodes,
            "running": state.running_nodes(),
            "notes": (
                *self._unresponsive_notices(state),
                *(self._notices(state) if state.connection_error is None else ()),
                *(self._delivery_notices(state) if state.connection_error is None else ()),
            ),
            "totals": state.totals,
            "is_empty": state.connection_error is None and not state.queues,
            "demo": self.memoize("demo", lambda: demo_guide(self.cluster)),
            "offers_demo": "demo" not in self.cluster.adapter().unsupported_capabilities,
            "has_invoices": (shop.VHOST, shop.INVOICES) in state.queues,
            "rates": partial(draw, _("Messages per second"), "/s", charts.RATE_CURVES),
            "depth": partial(draw, _("Messages in queues"), "", charts.DEPTH_CURVES),
            "tiles": self._tiles(state),
        }

    def parts(self, context: Context) -> Iterator[Part | Rows]:
        state = context["state"]
        yield Part("clusters/overview/_health.html")
        yield Part("demo/_guide.html", depends_on=(self.feed_version, context["has_invoices"]))
        start_version = context["is_empty"], context["demo"] is None, state.client_address
        yield Part("clusters/overview/_getting_started.html", depends_on=start_version)
        yield Part("clusters/overview/_totals.html", depends_on=(context["totals"], context["tiles"]))
        chart_version = self.feed_version, state.sampled
        yield Part("clusters/overview/_rates.html", depends_on=chart_version)
        yield Part("clusters/overview/_depth.html", depends_on=chart_version)
        yield Rows("nodes/_rows.html", "nodes/_row.html", "node", context["nodes"], key=lambda node: node.id)
        yield Part("clusters/overview/_events.html", depends_on=self.feed_version)

    def _tiles(self, state: State) -> dict[str, Any]:
        """Return the totals of replicas, lag and dead letters."""
        index = state.queue_index
        dead_letters = find_dead_letters(self, state)
        replicas = index.count_by("replicas", lambda queue: (queue.online_replica_count, len(queue.replicas)))
        backlogs = [
            queue
            for queue in index.all(MAY_LAG)
            if dead_letters.can_lag(queue)
            and not (queue.is_helper and (queue.exclusive or queue.auto_delete))
        ]
        slowest = max(
            backlogs, key=lambda queue: (queue.lag or 0.0, queue.ready_count.known_part), default=None
        )
        filled = [queue for queue in dead_letters.targets.values() if queue.messages]
        targets = [queue for queue in filled if not find_failed_task_source(queue.name)]
        failed_task_queues = [queue for queue in filled if find_failed_task_source(queue.name)]
        return {
            "online_replicas": sum(online * count for (online, _total), count in replicas.items()),
            "replicas": sum(total * count for (_online, total), count in replicas.items()),
            "degraded_count": index.count(QueueFilter("degraded", (placement.is_degraded,))),
            "slowest": slowest,
            "lag": slowest.lag if slowest else 0.0,
            "is_lag_partial": not state.nodes or any(queue.lag is None for queue in backlogs),
            "dead_letters": dead_letters.total,
            "failed_tasks": count_messages(failed_task_queues).known_part,
            "dead_letter_queues": sorted(targets, key=lambda queue: queue.message_count.known_part)[-1:],
        }

    def _unresponsive_notices(self, state: State) -> Iterator[Notice]:
        for name in state.nodes.copy():
            if is_unresponsive(self.cluster, state, name):
                kill = SuggestedAction(
                    _("Kill and restart…"), self._url("node-kill", name), is_operation=True
                )
                yield Notice(
                    _("The process of {node} is running but does not respond.").format(node=name),
                    None,
                    (kill,),
                )

    def _notices(self, state: State) -> Iterator[Notice]:
        nodes = tuple(state.nodes.copy().values())
        running = state.running_nodes()
        if running < len(nodes) and state.has_quorum:
            if 2 * (running - 1) > len(nodes):
                text = _("{running} of {total} nodes are running. The cluster can tolerate one more failure.")
            else:
                text = _(
                    "{running} of {total} nodes are running. One more failure would stop publisher "
                    "confirms and deliveries."
                )
            yield Notice(text.format(running=running, total=len(nodes)))
        for node in nodes:
            if node.status in ("draining", "drained"):
                text = (
                    _("{node} is drained for maintenance.")
                    if node.status == "drained"
                    else _("{node} is being drained.")
                )
                yield Notice(
                    text.format(node=node.name),
                    self.memoize("drained", self._drain_times).get(node.name),
                    (
                        SuggestedAction(
                            _("Return to service…"), self._url("node-resume", node.name), is_operation=True
                        ),
                    ),
                )
        if state.health is not None and (flags := state.health.disabled_feature_flags):
            text = _("Disabled feature flags block the next RabbitMQ upgrade: {names}.")
            yield Notice(
                text.format(names=", ".join(flags)), None, (SuggestedAction(_("Nodes"), self._url("nodes")),)
            )
        distribution = placement.leader_distribution(state)
        can_rebalance = "rebalance" not in self.cluster.adapter().unsupported_capabilities
        if can_rebalance and not distribution.is_balanced and all(node.state == "running" for node in nodes):
            counts = ", ".join(f"{load.node} {load.movable:,}" for load in distribution.node_loads)
            yield Notice(
                _("Queue leaders are unevenly distributed: {counts} (including internal queues).").format(
                    counts=counts
                ),
                None,
                (SuggestedAction(_("Rebalance…"), self._url("rebalance"), is_operation=True),),
            )
        lagging_count = state.queue_index.count(placement.LAGGING)
        if lagging_count:
            text = ngettext(
                "{count} queue has a replica that is far behind.",
                "{count} queues have a replica that is far behind.",
                lagging_count,
            ).format(count=f"{lagging_count:,}")
            replicas_url = f"{self._url('replicas')}?{urlencode({'show': 'behind', 'sort': '-behind'})}"
            yield Notice(text, None, (SuggestedAction(_("View replicas"), replicas_url),))

    def _delivery_notices(self, state: State) -> Iterator[Notice]:
        for delivery in ("breaker-open", "paused"):
            count = state.queue_index.count(QueueFilter(delivery, (DELIVERY_PREDICATES[delivery],)))
            if not count:
                continue
            text = (
                ngettext("{count} queue is paused.", "{count} queues are paused.", count)
                if delivery == "paused"
                else ngettext(
                    "{count} queue has an open circuit breaker.",
                    "{count} queues have an open circuit breaker.",
                    count,
                )
            )
            query = urlencode({"delivery": delivery})
            resume_url = f"{self._url('queues-resume')}?{urlencode({'all': 1, 'filters': query})}"
            remedies = (
                SuggestedAction(_("View queues"), f"{self._url('queues')}?{query}"),
                SuggestedAction(_("Resume…"), resume_url, is_operation=True),
            )
            yield Notice(text.format(count=f"{count:,}"), None, remedies)

    def _drain_times(self) -> dict[str, datetime]:
        """Return the time of the last drain of each node."""
        drains = self.cluster.operations.filter(kind=DrainNode.name).order_by("created")
        return dict(drains.values_list("target", "created"))

    def _url(self, name: str, *args: str) -> str:
        return reverse(name, args=(self.cluster.slug, *args))


class HomeView(PermissionRequiredMixin, View):
    """Redirects to the first page of the sidebar, or explains how to add a cluster if there is none."""

    permission_required = VIEW

    def get(self, request: HttpRequest) -> HttpResponse:
        clusters = Cluster.objects.order_by("created").accessible_to(request.user, VIEW)
        if not clusters:
            return render(request, "clusters/overview/no_cluster.html")
        (_section, url), *_others = next(navigation.visible_section_groups(clusters[0]))
        return redirect(url)
