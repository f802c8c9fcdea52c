"""Retention periods for metrics, export files and resolved problems.

The settings apply to the whole console, because all clusters share its database. Unset periods use
``RetentionRule.default``. Operations and the audit log are kept permanently.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from itertools import pairwise
from typing import Annotated, ClassVar, Final

from django.utils.functional import Promise
from pydantic import Field

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.domain.counts import UNKNOWN
from brokers.domain.effects import Effect
from brokers.framework.operations.base import OperationType, Plan, PreconditionFailed, Report
from brokers.framework.operations.parameters import NonNegativeInt, Parameters
from brokers.framework.operations.results import Result
from brokers.framework.permissions.authorization import ALL_CLUSTERS, Access
from brokers.text.formatting import duration
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop

TARGET = "the console"
"""The target shown in the operation log. Retention applies to the whole console, not to one cluster."""


@dataclass(frozen=True, slots=True)
class RetentionRule:
    """The default retention period of one kind of data, and its allowed range."""

    title: str | Promise
    default: timedelta
    minimum: timedelta
    maximum: timedelta


RULES: Final[dict[str, RetentionRule]] = {
    "samples_1s": RetentionRule(
        gettext_lazy("Metrics at 1-second resolution"),
        timedelta(hours=1), timedelta(minutes=10), timedelta(hours=6),
    ),
    "samples_10s": RetentionRule(
        gettext_lazy("Metrics at 10-second resolution"),
        timedelta(days=1), timedelta(hours=1), timedelta(days=14),
    ),
    "samples_1m": RetentionRule(
        gettext_lazy("Metrics at 1-minute resolution"),
        timedelta(days=30), timedelta(days=1), timedelta(days=366),
    ),
    "samples_10m": RetentionRule(
        gettext_lazy("Metrics at 10-minute resolution"),
        timedelta(days=365), timedelta(days=7), timedelta(days=3660),
    ),
    "exports": RetentionRule(
        gettext_lazy("Message export files"),
        timedelta(days=7), timedelta(hours=1), timedelta(days=90),
    ),
    "events": RetentionRule(
        gettext_lazy("Resolved problems"),
        timedelta(days=90), timedelta(days=1), timedelta(days=3660),
    ),
    "failed_tasks": RetentionRule(
        gettext_lazy("Failed Celery tasks"),
        timedelta(days=7), timedelta(hours=1), timedelta(days=90),
    ),
}  # fmt: skip
"""The rule for each kind of data. Metrics are ordered from the finest resolution to the coarsest."""

METRIC_RESOLUTIONS: Final = tuple(kind for kind in RULES if kind.startswith("samples_"))


def retention_period(kind: str) -> timedelta:
    """Return the retention period of one kind of data. Raises ``KeyError`` if ``kind`` is not in ``RULES``."""
    return retention_periods()[kind]


def retention_periods() -> dict[str, timedelta]:
    """Return the current retention period of every kind of data, by its key in ``RULES``."""
    configured = dict(models.Retention.objects.values_list("kind", "seconds"))
    return {
        kind: timedelta(seconds=configured[kind]) if kind in configured else rule.default
        for kind, rule in RULES.items()
    }


def save_retention(periods: Mapping[str, timedelta]) -> None:
    """Store new retention periods. Raises ``ValueError`` if one is invalid."""
    for error in validation_errors({**retention_periods(), **periods}):
        raise ValueError(error)
    for kind, period in periods.items():
        models.Retention.objects.update_or_create(
            kind=kind, defaults={"seconds": int(period.total_seconds())}
        )


def validation_errors(periods: Mapping[str, timedelta]) -> Iterator[str]:
    """Yield an error for each invalid retention period. ``periods`` must have every key of ``RULES``."""
    for kind, rule in RULES.items():
        if not rule.minimum <= periods[kind] <= rule.maximum:
            yield _("%(data_type)s: must be between %(minimum)s and %(maximum)s, not %(time)s.") % {
                "data_type": rule.title,
                "minimum": _format_period(rule.minimum),
                "maximum": _format_period(rule.maximum),
                "time": _format_period(periods[kind]),
            }
    for fine, coarse in pairwise(METRIC_RESOLUTIONS):
        if periods[fine] > periods[coarse]:
            yield _("%(coarse)s must be kept at least as long as %(fine)s.") % {
                "coarse": RULES[coarse].title,
                "fine": str(RULES[fine].title).lower(),
            }


Seconds = Annotated[NonNegativeInt, Field(le=10**13)]
"""A period that ``timedelta`` can represent. The plan checks the range of each kind."""


class RetentionParameters(Parameters):
    samples_1s: Seconds | None = Field(
        default=None, description="Retention of metrics at 1-second resolution, in seconds."
    )
    samples_10s: Seconds | None = Field(
        default=None, description="Retention of metrics at 10-second resolution, in seconds."
    )
    samples_1m: Seconds | None = Field(
        default=None, description="Retention of metrics at 1-minute resolution, in seconds."
    )
    samples_10m: Seconds | None = Field(
        default=None, description="Retention of metrics at 10-minute resolution, in seconds."
    )
    exports: Seconds | None = Field(
        default=None, description="Retention of message export files, in seconds."
    )
    events: Seconds | None = Field(default=None, description="Retention of resolved problems, in seconds.")
    failed_tasks: Seconds | None = Field(
        default=None, description="Retention of failed Celery tasks, in seconds."
    )

    def changes(self) -> dict[str, int]:
        """Return the retention periods that were given, in seconds, by the keys of ``RULES``."""
        return {kind: seconds for kind in RULES if (seconds := getattr(self, kind)) is not None}


class RetentionResult(Result):
    kept: dict[str, int]
    """The new retention periods in seconds, by the keys of ``RULES``."""


class SetRetention(OperationType[RetentionParameters, RetentionResult]):
    """Sets retention periods, in seconds. Omitted periods stay unchanged."""

    name: ClassVar[str] = "set-retention"
    title = gettext_lazy("Set retention")
    access = Access(administers=(ALL_CLUSTERS,))
    success_message = gettext_noop("Saved the retention settings.")
    parameter_model = RetentionParameters
    result_model = RetentionResult
    target_template = TARGET

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: RetentionParameters
    ) -> Plan[RetentionParameters]:
        before = retention_periods()
        after = before | {kind: timedelta(seconds=seconds) for kind, seconds in params.changes().items()}
        basis = {kind: int(period.total_seconds()) for kind, period in before.items()}
        if errors := list(validation_errors(after)):
            raise PreconditionFailed(" ".join(errors))
        changed = {kind for kind in RULES if before[kind] != after[kind]}
        lines = [
            _("%(data_type)s: %(before)s → %(after)s.")
            % {
                "data_type": RULES[kind].title,
                "before": _format_period(before[kind]),
                "after": _format_period(after[kind]),
            }
            for kind in RULES
            if kind in changed
        ]
        if not lines:
            lines = [_("Nothing will change.")]
        elif len(shorter := shortened_kinds(before, after)) < len(changed):
            lines.append(_("Data that was already deleted is not restored."))
        else:
            lines.append(_("This applies to all clusters in this console."))
        effects = [
            Effect("delete" if shortened_kinds(before, after) else "change", "retention", count=UNKNOWN)
        ]
        return Plan(
            tuple(lines), tuple(_warnings(shorter, after)) if changed else (), basis, params, effects=effects
        )

    def run(self, cluster: Cluster, params: RetentionParameters, report: Report) -> RetentionResult:
        save_retention({kind: timedelta(seconds=seconds) for kind, seconds in params.changes().items()})
        return RetentionResult(kept=params.changes())

    def verify_result(
        self, cluster: Cluster, params: RetentionParameters, result: RetentionResult
    ) -> Iterator[str]:
        stored = retention_periods()
        for kind, seconds in params.changes().items():
            if (expected := timedelta(seconds=int(seconds))) != stored[kind]:
                text = _("The stored value of %(name)s is %(actual)s instead of %(expected)s.")
                yield text % {
                    "name": kind,
                    "actual": _format_period(stored[kind]),
                    "expected": _format_period(expected),
                }


def shortened_kinds(before: Mapping[str, timedelta], after: Mapping[str, timedelta]) -> list[str]:
    """Return the kinds of data whose retention period is shorter in ``after`` than in ``before``."""
    return [kind for kind in RULES if after[kind] < before[kind]]


def _warnings(shorter: list[str], after: Mapping[str, timedelta]) -> Iterator[str]:
    for kind in shorter:
        values = {"data_type": str(RULES[kind].title), "time": _format_period(after[kind])}
        yield (
            _("%(data_type)s: data older than %(time)s will be permanently deleted within an hour.") % values
        )


def _format_period(period: timedelta) -> str:
    return duration(period.total_seconds())
