"""Failover drills: the history with trends, the start dialog, and evidence reports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC
from types import SimpleNamespace
from typing import Any, Final

from django import forms
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse, QueryDict
from django.shortcuts import get_object_or_404, render
from django.utils.functional import cached_property
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers.domain.errors import ClusterError
from brokers.features.drills.evidence import (
    MAX_LIMIT_S,
    MAX_LOST_PROBES,
    DrillParameters,
    Objective,
    completed_result,
    drill_evidence,
    drill_verdict,
    evidence_document,
)
from brokers.features.drills.operations import Drill
from brokers.features.drills.results import DrillResult
from brokers.features.drills.stages import FAULTS
from brokers.framework.live.page import Page
from brokers.framework.live.state import State
from brokers.framework.ui.base import ClusterView
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    OperationForm,
)
from brokers.models import Operation
from brokers.text.operation_labels import format_target

MAX_DRILLS_LISTED: Final = 50
MAX_DRILLS_IN_TRENDS: Final = 300
MAX_DRILLS_EXPORTED: Final = 1000
RESULT_METRICS: Final = ("unavailable_ms", "other_nodes_ms", "confirmed", "lost", "duplicated", "catch_up_s")


class DrillsPage(Page):
    """All drills of a cluster, newest first, and the trend of their unavailability."""

    template = "drills/page.html"
    required_capability = "drill"
    permission = "brokers.view_operation"
    section = "drills"
    csv_columns = (
        "created",
        "target",
        "fault",
        "node",
        "state",
        "user",
        "reason",
        "objective",
        *RESULT_METRICS,
    )
    partials = ("drills/_drills.html",)
    changes_with = ("feed",)

    def records(self, state: State) -> Iterator[SimpleNamespace]:
        for drill in self._drills():
            common_fields = {name: getattr(drill, name) for name in ("created", "target", "state", "reason")}
            yield SimpleNamespace(
                **common_fields,
                **{name: drill.params.get(name) or "" for name in ("fault", "node")},
                user="" if drill.created_by is None else drill.created_by.get_username(),
                objective=drill_verdict(drill),
                **{name: drill.result.get(name) for name in RESULT_METRICS},
            )

    def context(self, state: State) -> dict[str, Any]:
        drills = list(self._drills()[:MAX_DRILLS_IN_TRENDS])
        rows = [{"drill": drill, "verdict": drill_verdict(drill)} for drill in drills[:MAX_DRILLS_LISTED]]
        return {"rows": rows, "trends": trend_charts(drills)}

    def _drills(self) -> QuerySet[Operation]:
        return self.cluster.operations.filter(kind=Drill.name).select_related("created_by")


class ObjectiveForm(OperationForm):
    lost = forms.IntegerField(label=gettext_lazy("Max lost messages"), min_value=0, max_value=MAX_LOST_PROBES)
    unavailable_s = forms.FloatField(
        label=gettext_lazy("Max downtime (seconds)"), required=False, min_value=0.001, max_value=MAX_LIMIT_S
    )
    catch_up_s = forms.FloatField(
        label=gettext_lazy("Max catch-up time (seconds)"),
        required=False,
        min_value=0.001,
        max_value=MAX_LIMIT_S,
    )

    def to_params(self) -> dict[str, Any]:
        return {"objective": Objective(**self.cleaned_data).as_json()}


class DrillView(OperationView):
    """Start a drill of the queue, node or cluster that the URL names."""

    required_capability = "drill"
    kind = Drill()
    confirm_label = gettext_lazy("Start drill")
    parent = ("drills",)
    fields_template = "drills/_fields.html"
    has_live_preview = True

    @property
    def scope(self) -> str:
        """The drill's scope: "queue", "node" or "cluster"."""
        return "queue" if "vhost" in self.names else "node" if "node" in self.names else "cluster"

    def get_initial(self) -> Mapping[str, Any]:
        return {"fault": "transfer", "objective": self._previous_objective.as_json()}

    def get_fixed_params(self) -> Mapping[str, Any]:
        return {"scope": self.scope}

    def get_form(self, data: QueryDict) -> OperationForm:
        return ObjectiveForm(data) if "lost" in data else OperationForm(data)

    @cached_property
    def _previous_objective(self) -> Objective:
        """The previous drill's objective, which is the default because it rarely changes."""
        last = self.cluster.operations.filter(
            kind=Drill.name, params__scope=self.scope, params__objective__isnull=False
        ).first()
        return (Objective.from_params(last.params) if last else None) or Objective()

    def heading(self, form: QueryDict) -> str:
        target = DrillParameters.load({"scope": self.scope, **self.names, "fault": ""}).drill_target
        return _("Failover drill of %s") % format_target(target.title)

    def confirmation_text(self, form: QueryDict) -> str:
        if self.scope == "cluster":
            return self.cluster.slug
        try:
            target = self.parameters(form).drill_target
            return ", ".join(target.nodes(self.cluster.adapter().status()))
        except ValueError, ClusterError:
            return ""

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        objective_values = form if "lost" in form else self._previous_objective.as_json()
        adapter = self.cluster.adapter()
        faults = dict(FAULTS)
        if self.scope != "queue" or "kill_leader" in adapter.unsupported_capabilities:
            del faults["kill-leader"]
        nodes = [node.name for node in adapter.status().nodes]
        return {
            "faults": faults,
            "fault": form.get("fault", "transfer"),
            "objective": objective_values,
            "nodes": nodes,
        }


class EvidenceView(ClusterView):
    """The evidence report for one drill or for all finished drills, as a printable page or as JSON."""

    required_capability = "drill"
    permission_required = "brokers.view_operation"
    as_json = False

    def get(self, request: HttpRequest, **kwargs: str) -> HttpResponse:
        all_drills = self.cluster.operations.filter(kind=Drill.name).select_related("created_by")
        if (pk := self.names.get("pk")) is not None:
            drills = [get_object_or_404(all_drills, pk=pk)]
        else:
            drills = list(all_drills.filter(finished__isnull=False)[:MAX_DRILLS_EXPORTED])
        text, digest = evidence_document(self.cluster, drills)
        if self.as_json:
            response = HttpResponse(text, content_type="application/json")
            name = f"drill-{pk}" if pk is not None else "drills"
            response["Content-Disposition"] = f'attachment; filename="{self.cluster.slug}-{name}.json"'
            return response
        context = {
            "cluster": self.cluster,
            "rows": [{"drill": drill, "evidence": drill_evidence(drill)} for drill in drills],
            "digest": digest,
            "drill_id": pk,
        }
        return render(request, "drills/evidence.html", context)


MAX_BARS_PER_CHART: Final = 20
"""A chart shows the most recent drills."""
MAX_CHARTS: Final = 12
MIN_BAR_FRACTION: Final = 1 / 45
"""The minimum bar height as a fraction of the chart's height, so that a value of zero stays visible."""


def trend_charts(drills: Iterable[Operation]) -> list[dict[str, Any]]:
    """Return one chart per target and fault from the completed ``drills``, which are given newest first."""
    groups: dict[tuple[str, str], list[tuple[Operation, DrillResult]]] = {}
    for drill in drills:
        if (result := completed_result(drill)) is not None:
            groups.setdefault((drill.target_label, result.fault), []).append((drill, result))
    return [
        _chart(target, fault, group[:MAX_BARS_PER_CHART][::-1])
        for (target, fault), group in list(groups.items())[:MAX_CHARTS]
    ]


def _chart(target: str, fault: str, drills: list[tuple[Operation, DrillResult]]) -> dict[str, Any]:
    last, _last_result = drills[-1]
    objective = Objective.from_params(last.params)
    limit_s = None if objective is None else objective.unavailable_s
    limit = None if limit_s is None else 1000 * limit_s
    worst = max(result.unavailable_ms for _drill, result in drills)
    # A limit far above the bars would make them too small to read, so it is shown only as text.
    limit_line = limit if limit is not None and limit <= 3 * worst else None
    axis_max = max(worst, limit_line or 0.0) or 1.0
    return {
        "target": format_target(target),
        "fault": FAULTS.get(fault, fault),
        "count": len(drills),
        "top": axis_max,
        "limit_s": limit_s,
        "line": limit_line,
        "last": last,
        "width": max(len(drills), 10),
        "bars": [_bar(axis_max, drill, result) for drill, result in drills],
    }


def _bar(axis_max: float, drill: Operation, result: DrillResult) -> dict[str, Any]:
    return {
        "height": max(MIN_BAR_FRACTION * axis_max, result.unavailable_ms),
        "missed": bool(result.lost) or (result.verdict is not None and not result.verdict.met),
        "at": f"{drill.created.astimezone(UTC):%Y-%m-%d %H:%M} UTC",
        "drill": drill,
    }
