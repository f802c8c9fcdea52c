"""The one list of current problems that the overview, the Alerts page, the sidebar and the title show."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from django.core.cache import caches
from django.utils.translation import gettext as _

from brokers.framework.live.page import Page
from brokers.framework.live.problems import Problem, find_problems
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import VIEW_ALERTS
from brokers.models import Cluster
from monitoring.alerts.evaluation import is_overdue
from monitoring.alerts.views import filters
from monitoring.alerts.views.conditions import is_imminent
from monitoring.alerts.views.live import find_live_alerts
from monitoring.alerts.views.rows import AlertRow, Row, StateRow
from monitoring.models.alerts import Severity, SubjectKind

MAX_OVERVIEW_ROWS: Final = 10
"""More would not fit on a laptop's screen."""
OVERDUE_CACHE_S: Final = 5


class Entry(NamedTuple):
    section: str
    row: Row


@dataclass(frozen=True, slots=True)
class ProblemList:
    """Each problem is in exactly one of the three lists, most urgent first."""

    current: Sequence[Row] = ()
    """The problems that are counted: firing or acknowledged alerts, and faults that the live state shows."""
    pending: Sequence[Row] = ()
    """The problems of queues and flows whose alerts will fire within minutes, unless they end."""
    others: Sequence[Row] = ()
    """The alerts that are silenced, recovering, informational, or pending for a state that is often normal."""
    hidden_count: int = 0
    """The faults in the live state that the user's role may not read. They make the cluster unhealthy."""

    @property
    def count(self) -> int:
        return len(self.current)

    @property
    def is_critical(self) -> bool:
        return any(row.status == Severity.CRITICAL for row in self.current)

    @property
    def is_healthy(self) -> bool:
        return not (self.current or self.pending or self.hidden_count or self.has_silenced_queues)

    @property
    def has_silenced_queues(self) -> bool:
        return any(row.is_silenced_queue for row in self.others)

    @property
    def unhandled_status(self) -> str:
        """The highest severity of the problems that are not acknowledged, or "info" if there are none."""
        statuses = {row.status for row in self.current if not row.is_acknowledged}
        return next(
            (status for status in (Severity.CRITICAL, Severity.WARNING) if status in statuses), "info"
        )

    @property
    def entries(self) -> list[Entry]:
        sections = {"current": self.current, "pending": self.pending, "others": self.others}
        return [Entry(section, row) for section, rows in sections.items() for row in rows]

    @property
    def overview_entries(self) -> list[Entry]:
        return [entry for entry in self.entries[:MAX_OVERVIEW_ROWS] if entry.section != "others"]

    @property
    def omitted_count(self) -> int:
        """The number of current and pending problems that do not fit on the overview."""
        return max(0, len(self.current) + len(self.pending) - MAX_OVERVIEW_ROWS)


def list_problems(cluster: Cluster, state: State, page: Page | None = None) -> ProblemList:
    """Combine the stored alerts, which ``page`` caches, with the faults that ``state`` already shows."""

    def read_stored() -> list[AlertRow]:
        return [AlertRow(cluster, state, group) for group in filters.open_groups(cluster)]

    stored = page.memoize("alert rows", read_stored) if page else read_stored()
    live_groups = state.derive("live alerts", lambda: find_live_alerts(cluster, state))
    live = [AlertRow(cluster, state, group) for group in live_groups]
    faults = [*find_problems(state), *_find_evaluation_problems()]
    hidden_count = 0
    if not cluster.can_view_all(VIEW_ALERTS):
        hidden_count = len(live) or len(faults)
        live = []
        faults = []
    # A silence does not hide a fault that the live state shows.
    live_keys = {row.key for row in live}
    current = [row for row in stored if row.is_firing and (row.needs_attention or row.key in live_keys)]
    current_keys = {key for row in current for key in row.keys}
    current = [*(row for row in live if row.key not in current_keys), *current]
    listed_keys = {key for row in current for key in row.keys}
    pending: list[Row] = []
    others: list[Row] = []
    for row in stored:
        if row.key not in listed_keys:
            (pending if _is_pending_problem(row) else others).append(row)
    return ProblemList(
        current=_add_faults(cluster, current, faults),
        pending=pending,
        others=others,
        hidden_count=hidden_count,
    )


def _is_pending_problem(row: AlertRow) -> bool:
    alert = row.alert
    is_flow = alert.subject_kind == SubjectKind.QUEUE or alert.problem is not None
    return is_flow and row.needs_attention and is_imminent(alert)


def _add_faults(cluster: Cluster, rows: Sequence[AlertRow], faults: Sequence[Problem]) -> list[Row]:
    """Add each fault to the explanation of the alert that reports it, or else as a row of its own."""
    merged = list(rows)
    own_rows = []
    for fault in faults:
        index = next((index for index, row in enumerate(merged) if row.reports(fault)), None)
        if index is None:
            own_rows.append(StateRow(cluster, fault))
        else:
            merged[index] = replace(merged[index], facts=(*merged[index].facts, fault.text))
    return [*merged, *own_rows]


def _find_evaluation_problems() -> list[Problem]:
    """Report that alert evaluation has stopped: the absence of alerts then means nothing."""
    if not caches["local"].get_or_set("alert-evaluation-is-overdue", is_overdue, OVERDUE_CACHE_S):
        return []
    text = _("Alert rules are not being evaluated. Check that mqconsole services is running.")
    return [Problem(text, "rules", label=_("Alert rules not evaluated"))]
