"""Alerts and silences over the API: seeing them needs the scope read, acknowledging and silencing operate."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any, Final

from django.db.models import Q
from django.http import Http404, HttpRequest, HttpResponse
from django.utils import timezone
from django.utils.dateparse import parse_datetime

from brokers.models import Cluster
from monitoring.alerting import acts
from monitoring.models import Alert, Rule, Silence
from monitoring.models.alerts import Severity, SubjectKind
from monitoring.views.alerts_chosen import alerts_of
from monitoring.views.alerts_quiet_forms import LONGEST
from mqconsole.api.base import ApiError, ApiView, reply
from mqconsole.people.models import ApiToken
from mqconsole.people.roles import HANDLE

PAGE: Final = 100
MOST: Final = 1000
TEXT: Final = 300
LABELS: Final = 10
CURRENT: Final = "current"
"""Not resolved yet, pending ones included."""


class AlertsApiView(ApiView):
    """Alerts, newest first; those that are not over unless ``state`` says otherwise."""

    obeys_limits = True

    def get(self, request: HttpRequest, cluster: str) -> HttpResponse:
        rows = _alerts(self.cluster(cluster))
        state = request.GET.get("state", CURRENT)
        if state == CURRENT:
            rows = rows.filter(resolved=None)
        elif state in Alert.State.values:
            rows = rows.filter(state=state)
        elif state != "any":
            known = ", ".join((CURRENT, "any", *Alert.State.values))
            raise ApiError(400, "query", f"state is one of {known}, not {state:.40}")
        if (severity := request.GET.get("severity")) is not None:
            if severity not in Severity.values:
                known = ", ".join(Severity.values)
                raise ApiError(400, "query", f"severity is one of {known}, not {severity:.40}")
            rows = rows.filter(severity=severity)
        if rule := request.GET.get("rule"):
            rows = rows.filter(rule__slug=rule[:50])
        if "before" in request.GET:
            rows = rows.filter(pk__lt=self.number("before", 0, 1 << 52))
        count = self.number("limit", PAGE, MOST)
        return reply({"alerts": [_alert(row) for row in rows.order_by("-pk")[:count]]})


class AlertApiView(ApiView):
    """One alert, with its course."""

    obeys_limits = True

    def get(self, request: HttpRequest, cluster: str, pk: int) -> HttpResponse:
        row = _find(self.cluster(cluster), pk)
        changes = [
            {
                "state": change.state,
                "text": change.text,
                "at": change.at,
                "who": change.who.get_username() if change.who else None,
            }
            for change in row.changes.select_related("who")[:MOST]
        ]
        return reply({**_alert(row), "changes": changes})


class HandlingView(ApiView):
    """What changes an alert or a silence."""

    http_method_names = ["post"]  # noqa: RUF012  as Django declares it

    def try_to(self, act: Callable[[], object]) -> None:
        """Do it. Raises ``ApiError`` when it can't be done."""
        try:
            act()
        except ValueError as error:
            raise ApiError(409, "refused", str(error)) from error


class AcknowledgeApiView(HandlingView):
    """The token's owner takes the alert on."""

    obeys_limits = True

    def post(self, request: HttpRequest, cluster: str, pk: int) -> HttpResponse:
        row, note = _find(self.cluster(cluster, HANDLE), pk), _text(self.body(), "note")
        self.try_to(lambda: acts.acknowledge(row, self.token.owner, note))
        return reply(_alert(row))


class GiveBackApiView(HandlingView):
    """The alert is nobody's again."""

    obeys_limits = True

    def post(self, request: HttpRequest, cluster: str, pk: int) -> HttpResponse:
        row = _find(self.cluster(cluster, HANDLE), pk)
        self.try_to(lambda: acts.unacknowledge(row, self.token.owner))
        return reply(_alert(row))


class SilencesApiView(HandlingView):
    """GET lists silences that are not over, POST makes one."""

    scopes = {"GET": ApiToken.Scope.READ, "POST": ApiToken.Scope.OPERATE}  # noqa: RUF012  as declared
    http_method_names = ["get", "head", "post"]  # noqa: RUF012  as Django declares it

    def get(self, request: HttpRequest, cluster: str) -> HttpResponse:
        rows = _silences(self.cluster(cluster)).filter(ends__gt=timezone.now()).order_by("-pk")
        return reply({"silences": [_silence(row) for row in rows[:MOST]]})

    def post(self, request: HttpRequest, cluster: str) -> HttpResponse:
        row, data = self.cluster(cluster, HANDLE), self.body()
        reason, ends = _text(data, "reason"), _moment(data.get("ends"))
        kind = data.get("subject_kind", "")
        if kind not in ("", *SubjectKind.values):
            raise ApiError(
                422,
                "subject_kind",
                f"subject_kind is one of {', '.join(SubjectKind.values)}, not {kind!r:.40}",
            )
        rule = None
        if slug := data.get("rule"):
            rule = Rule.objects.filter(slug=slug).first() if isinstance(slug, str) else None
            if rule is None:
                raise ApiError(422, "rule", f"there is no rule {slug!r:.60}")
        try:
            made = acts.silence(
                self.token.owner,
                cluster=row,
                rule=rule,
                subject_kind=kind,
                subject=_text(data, "subject", "*", 600),
                labels=_labels(data.get("labels", {})),
                reason=reason,
                ends=ends,
            )
        except ValueError as error:
            raise ApiError(422, "silence", str(error)) from error
        return reply(_silence(made), 201)


class EndSilenceApiView(HandlingView):
    """Ends a silence of this cluster before its time. One for all clusters is ended in the console."""

    def post(self, request: HttpRequest, cluster: str, pk: int) -> HttpResponse:
        row = Silence.objects.filter(cluster=self.cluster(cluster, HANDLE), pk=pk).first()
        if row is None:
            raise Http404(f"there is no silence {pk} of this cluster")
        self.try_to(lambda: acts.end_quiet(row, self.token.owner))
        return reply({"ended": True})


def _alerts(cluster: Cluster) -> Any:
    return alerts_of(cluster).select_related("rule", "acknowledged_by")


def _silences(cluster: Cluster) -> Any:
    mine = Q(cluster=None) | Q(cluster=cluster)
    return Silence.objects.filter(mine).select_related("rule", "cluster", "created_by")


def _find(cluster: Cluster, pk: int) -> Alert:
    found: Alert | None = _alerts(cluster).filter(pk=pk).first()
    if found is None:
        raise Http404(f"there is no alert {pk}")
    return found


def _text(data: dict[str, Any], name: str, default: str = "", most: int = TEXT) -> str:
    text = data.get(name, default)
    if not isinstance(text, str) or len(text) > most:
        raise ApiError(422, name, f"{name} is a text of {most} characters at most")
    return text


def _labels(value: object) -> dict[str, str]:
    if (
        not isinstance(value, dict)
        or len(value) > LABELS
        or not all(
            isinstance(said, str) and len(name) <= 50 and len(said) <= 100 for name, said in value.items()
        )
    ):
        raise ApiError(422, "labels", f"labels is an object of {LABELS} texts at most")
    return value


def _moment(value: object) -> datetime:
    try:
        moment = parse_datetime(value) if isinstance(value, str) else None
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise ApiError(422, "ends", "ends is a moment with its zone, as in 2026-11-24T18:00:00Z")
    if not timezone.now() < moment <= timezone.now() + LONGEST:
        raise ApiError(422, "ends", f"ends is within the next {LONGEST.days} days")
    return moment


def _alert(row: Alert) -> dict[str, Any]:
    return {
        "id": row.pk,
        "rule": row.rule.slug,
        "severity": row.severity,
        "state": row.state,
        "subject_kind": row.subject_kind,
        "subject": row.subject,
        "text": row.text,
        "value": row.value,
        "fired_value": row.fired_value,
        "labels": row.labels,
        "cause": row.cause_id,
        "silenced": row.silenced,
        "flapping": row.flapping,
        "since": row.since,
        "began": row.began,
        "fired": row.fired,
        "acknowledged": row.acknowledged,
        "acknowledged_by": row.acknowledged_by.get_username() if row.acknowledged_by else None,
        "note": row.note,
        "resolved": row.resolved,
    }


def _silence(row: Silence) -> dict[str, Any]:
    return {
        "id": row.pk,
        "everywhere": row.cluster_id is None,
        "rule": row.rule.slug if row.rule else None,
        "subject_kind": row.subject_kind,
        "subject": row.subject,
        "labels": row.labels,
        "reason": row.reason,
        "starts": row.starts,
        "ends": row.ends,
        "who": row.created_by.get_username() if row.created_by else None,
    }
