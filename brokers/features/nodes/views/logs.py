"""The log of a node, and the reason for its last exit."""

from __future__ import annotations

from typing import Any, Final

from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import render
from django.utils.translation import gettext as _

from brokers.adapters.interfaces.nodes import LEVELS, MAX_SEARCH_CHARS, LogQuery
from brokers.framework.live.page import PollingPage
from brokers.framework.live.query_cache import query_cache
from brokers.framework.live.state import State
from brokers.framework.live.watcher import get_state
from brokers.framework.permissions.authorization import OPERATE
from brokers.framework.ui.base import ClusterView

RECENT_ENTRIES: Final = 8


class NodeLogPage(PollingPage):
    """The newest entries of a node's log. They name the queues, users and clients of all virtual hosts."""

    permission = OPERATE
    required_capability = "read_node_logs"
    template = "nodes/log/page.html"
    section = "nodes"
    partials = ("nodes/log/_log.html",)

    def clean(self, query: QueryDict) -> dict[str, str]:
        params = {
            "q": query.get("q", "").strip()[:MAX_SEARCH_CHARS],
            "level": level if (level := query.get("level", "")) in LEVELS else "",
            "before": query.get("before", ""),
        }
        self._query = LogQuery(params["level"] or LEVELS[0], params["q"], params["before"])
        return {name: value for name, value in params.items() if value}

    def context(self, state: State) -> dict[str, Any]:
        name = self.names["node"]
        key = self.cluster.pk, "node-log", name, self._query
        nodes = self.cluster.adapter().node_control()
        # Not query_cluster(), which gives up if the cluster is unreachable: local logs are readable even then.
        result = (
            query_cache.get(key, lambda: nodes.log(name, self._query))
            if self.is_blocking
            else query_cache.get_nowait(key, lambda: nodes.log(name, self._query), self.poll_interval_s)
        )
        return {
            "name": name,
            "missing": name not in state.nodes and state.connection_error is None,
            "is_loaded": result is not None,
            "log": result and result.value,
            "error_message": result and result.error_message,
            "is_down": _is_down(state, name),
            "levels": {
                "info": _("info and above"),
                "warning": _("warnings and errors"),
                "error": _("errors only"),
            },
        }


class RecentLogView(ClusterView):
    """A node's last exit and its newest log entries.

    The node page polls this view. Its live updates cannot include the log, because users without the permission
    to read it receive them too.
    """

    permission_required = OPERATE
    required_capability = "read_node_logs"

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        name = self.names["node"]
        query = LogQuery(count=RECENT_ENTRIES)
        result = query_cache.get(
            (self.cluster.pk, "node-log", name, query),
            lambda: self.cluster.adapter().node_control().log(name, query),
        )
        context = {
            "cluster": self.cluster,
            "name": name,
            "log": result.value,
            "error_message": result.error_message,
            "is_down": _is_down(get_state(self.cluster), name),
        }
        return render(request, "nodes/log/_entries.html", context)


def _is_down(state: State, name: str) -> bool:
    node = state.nodes.get(name)
    return node is not None and node.state == "down"
