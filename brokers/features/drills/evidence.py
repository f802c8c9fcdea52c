"""Drill objectives, verdicts and the evidence document for auditors."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, Literal, Self

from pydantic import Field

from brokers.features.drills import stages
from brokers.features.drills.probes import PROBE_INTERVAL_S
from brokers.features.drills.results import Check, DrillResult, ObjectiveVerdict
from brokers.features.drills.stages import PAUSE_DURATION_S, DrillTarget, Scope
from brokers.framework.operations.parameters import Internal, Name, Parameters
from brokers.framework.operations.stored_plan import StoredPlan
from brokers.models import Cluster, Operation
from brokers.text import plurals
from brokers.text.formatting import duration, millis
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

MAX_LIMIT_S: Final = 3600.0
MAX_LOST_PROBES: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class Objective:
    """The limits that a drill's measurements must meet. A time limit of None is not enforced."""

    lost: int = 0
    """Max confirmed probe (test) messages that may be lost."""
    unavailable_s: float | None = 10.0
    """Max time that any queue may go without a confirm."""
    catch_up_s: float | None = None
    """Max time for all replicas to catch up."""

    def __post_init__(self) -> None:
        """Raise ``ValueError`` if a limit is out of range."""
        if not 0 <= self.lost <= MAX_LOST_PROBES:
            raise ValueError(
                _("The number of messages that may be lost must be between 0 and %(maximum)s, not %(value)s.")
                % {"maximum": f"{MAX_LOST_PROBES:,}", "value": self.lost}
            )
        for seconds in (self.unavailable_s, self.catch_up_s):
            if seconds is not None and not 0 < seconds <= MAX_LIMIT_S:
                raise ValueError(
                    _("A time limit must be more than 0 and at most %(maximum)s seconds, not %(value)s.")
                    % {"maximum": f"{MAX_LIMIT_S:g}", "value": f"{seconds:g}"}
                )

    @classmethod
    def from_params(cls, params: Mapping[str, Any]) -> Self | None:
        """Return the objective in a drill's parameters, or None if it has none."""
        values = params.get("objective")
        return cls(**values) if values else None

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    def describe(self) -> str:
        """Return the limits as a comma-separated phrase."""
        parts = [
            _("no message lost") if self.lost == 0 else _("at most %s lost") % plurals.messages(self.lost)
        ]
        if self.unavailable_s is not None:
            parts.append(_("unavailable for at most %s") % duration(self.unavailable_s))
        if self.catch_up_s is not None:
            parts.append(_("caught up within %s") % duration(self.catch_up_s))
        return join_texts(", ", parts)

    def verdict(self, result: DrillResult) -> ObjectiveVerdict:
        """Compare the measurements of a finished drill with the limits."""
        checks = [
            _check(_("Lost probes"), self.lost, result.lost, f"{result.lost:,}", f"{self.lost:,}"),
            Check(
                label=_("Recovered automatically"),
                limit=_("every node"),
                measured=result.stopped or _("yes"),
                met=not result.stopped,
            ),
        ]
        if self.unavailable_s is not None:
            unavailable_ms = result.unavailable_ms
            limit = duration(self.unavailable_s)
            checks.append(
                _check(
                    _("Downtime"), 1000 * self.unavailable_s, unavailable_ms, millis(unavailable_ms), limit
                )
            )
        if self.catch_up_s is not None:
            catch_up_time = result.catch_up_s
            measured_text = _("never") if catch_up_time is None else duration(catch_up_time)
            checks.append(
                _check(
                    _("Catch-up time"),
                    self.catch_up_s,
                    catch_up_time,
                    measured_text,
                    duration(self.catch_up_s),
                )
            )
        return ObjectiveVerdict(met=all(check.met for check in checks), checks=checks)


class DrillParameters(Parameters):
    fault: Name = Field(description="Fault to inject: transfer, kill-leader, kill or pause.")
    scope: Scope = Field(default="queue", description="Target of the drill: a queue, a node or the cluster.")
    vhost: Name | None = Field(default=None, description="Virtual host of the queue, for the scope queue.")
    name: Name | None = Field(default=None, description="Name of the queue, for the scope queue.")
    node: Name | None = Field(default=None, description="Name of the node, for the scope node.")
    objective: Internal[Objective | None] = Field(
        default=None, description="Limits that the measurements must meet."
    )
    nodes: Internal[list[str]] = Field(default=[], description="Nodes that receive the fault, in order.")

    @property
    def drill_target(self) -> DrillTarget:
        key = (self.vhost or "", self.name or "") if self.scope == "queue" else None
        return DrillTarget(self.scope, self.fault, key, self.node)


def _check(label: str, limit: float, measured: float | None, measured_text: str, limit_text: str) -> Check:
    met = measured is not None and measured <= limit
    return Check(label=label, limit=_("at most %s") % limit_text, measured=measured_text, met=met)


FORMAT_VERSION: Final = 1
"""Incremented on every incompatible change to the JSON document."""

Verdict = Literal["met", "missed", "none", "open"]
"""``none``: the drill has no objective. ``open``: it is running, ended early or has no readable result."""


def completed_result(drill: Operation) -> DrillResult | None:
    """Return the result of a drill that ran to its end, if it can be read."""
    return DrillResult.load_or_none(drill.result) if drill.state == Operation.State.DONE else None


def drill_verdict(drill: Operation) -> Verdict:
    result = completed_result(drill)
    if result is None:
        return "open"
    if result.verdict is None:
        return "none"
    return "met" if result.verdict.met else "missed"


def drill_evidence(drill: Operation) -> dict[str, Any]:
    """Return one drill as JSON. Times are ISO 8601 in UTC. Durations are seconds unless named otherwise.

    The result is copied as it is stored, so that the digest of a document does not depend on the release.
    """
    params = DrillParameters.load(drill.params)
    objective = params.objective
    plan = StoredPlan.load(drill.plan)
    return {
        "drill": drill.pk,
        "scope": params.scope,
        "target": drill.target,
        "fault": params.fault,
        "nodes": params.nodes,
        "created_by": None if drill.created_by is None else drill.created_by.get_username(),
        "reason": drill.reason,
        "confirmed": _format_iso_time(drill.created),
        "started": _format_iso_time(drill.started),
        "ended": _format_iso_time(drill.finished),
        "seconds": drill.seconds,
        "state": drill.state,
        "error": drill.error,
        "plan": {"lines": plan.lines, "warnings": plan.warnings},
        "versions": drill.result.get("versions", {}),
        "objective": None if objective is None else objective.as_json(),
        "verdict": drill_verdict(drill),
        "checks": (drill.result.get("verdict") or {}).get("checks", []),
        "result": {
            name: value for name, value in drill.result.items() if name not in ("verdict", "versions")
        },
    }


def evidence_document(cluster: Cluster, drills: Iterable[Operation]) -> tuple[str, str]:
    """Return deterministic JSON text for ``drills``, and its SHA-256 in hex."""
    content = {
        "format": FORMAT_VERSION,
        "cluster": {"slug": cluster.slug, "name": cluster.name, "kind": cluster.kind},
        "method": {
            "probe_every_seconds": PROBE_INTERVAL_S,
            "probes_before_fault_seconds": stages.BASELINE_DURATION_S,
            "pause_seconds": PAUSE_DURATION_S,
            "recovery_timeout_seconds": stages.RECOVERY_TIMEOUT_S,
            "catch_up_timeout_seconds": stages.CATCH_UP_TIMEOUT_S,
        },
        "drills": [drill_evidence(drill) for drill in drills],
    }
    text = json.dumps(content, indent=2, sort_keys=True, ensure_ascii=False) + "\n"
    return text, sha256(text.encode()).hexdigest()


def _format_iso_time(at: datetime | None) -> str | None:
    return None if at is None else at.isoformat(timespec="milliseconds")
