"""Suggested remedies for alerts: pages to check and operations that fix the problem."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Final
from urllib.parse import urlencode

from django.urls import NoReverseMatch, reverse
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from brokers.domain.console_queues import TASK_OUTCOME_STREAM
from brokers.features.clusters.views.overview import SuggestedAction
from brokers.models import Cluster
from monitoring.diagnosis.report import Report
from monitoring.models import Alert
from monitoring.models.alerts import SubjectKind
from monitoring.timeseries.subject import queue_of_subject


@dataclass(frozen=True, slots=True)
class _RemedyLink:
    """A link to a page or operation. ``takes_subject`` means that its URL includes the node or queue."""

    text: str | Promise
    url_name: str
    takes_subject: bool = False
    is_operation: bool = False
    query: str = ""


_NODE: Final = _RemedyLink(_("View node"), "node", takes_subject=True)
_QUEUE: Final = _RemedyLink(_("View queue"), "queue", takes_subject=True)
_CONSUMERS: Final = _RemedyLink(_("View consumers"), "queue-consumers", takes_subject=True)
_FAIL_OVER: Final = _RemedyLink(_("Fail over…"), "failover", takes_subject=True, is_operation=True)
_RESUME: Final = _RemedyLink(_("Resume…"), "queue-resume", takes_subject=True, is_operation=True)
_LEADERLESS: Final = _RemedyLink(_("Queues without a leader"), "replicas", query="?show=leaderless")
_NODES: Final = _RemedyLink(_("Nodes"), "nodes")
_SPREAD_REPLICAS: Final = _RemedyLink(_("Spread replicas…"), "spread-replicas", is_operation=True)
_BACKUPS: Final = _RemedyLink(_("Backups"), "backups")
_LARGEST_QUEUES: Final = _RemedyLink(_("Largest queues"), "queues", query="?sort=-messages")
_LINKS: Final = _RemedyLink(_("Shovels and federation"), "links")
_POLICIES: Final = _RemedyLink(_("Policies"), "policies")
_LAG: Final = _RemedyLink(_("Lag"), "lag")

_LINKS_BY_RULE: Final = {
    "node-down": (_NODE, _NODES),
    "no-quorum": (_NODES, _LEADERLESS),
    "cluster-unreachable": (_NODES,),
    "queue-without-leader": (_QUEUE, _LEADERLESS, _NODES),
    "replica-lagging": (_QUEUE, _LAG, _FAIL_OVER),
    "replicas-below-target": (
        _QUEUE,
        _RemedyLink(_("Replicas…"), "replica-choice", takes_subject=True, is_operation=True),
        _RemedyLink(_("Queues with problems"), "replicas", query="?show=degraded"),
    ),
    "single-point-of-failure": (_NODES, _SPREAD_REPLICAS),
    "queue-backlog": (_QUEUE, _CONSUMERS),
    "queue-growing": (_QUEUE,),
    "queue-without-consumers": (_QUEUE, _CONSUMERS),
    "oldest-message-too-old": (_CONSUMERS, _LAG),
    "dead-letters-arriving": (_QUEUE, _RemedyLink(_("Dead letters"), "dead-letters")),
    "messages-failing": (_QUEUE, _RemedyLink(_("Dead letters"), "dead-letters")),
    "redelivery-storm": (
        _CONSUMERS,
        _RemedyLink(_("View messages"), "queue-messages", takes_subject=True, query="?order=oldest"),
        _POLICIES,
    ),
    "tasks-failing": (_RemedyLink(_("Failed tasks"), "tasks", query="?state=failed"), _QUEUE),
    "tasks-expiring": (_RemedyLink(_("Expired tasks"), "tasks", query="?state=expired"), _CONSUMERS),
    "task-retried-endlessly": (_RemedyLink(_("Retrying tasks"), "tasks", query="?state=retrying"), _QUEUE),
    "tasks-lost": (_RemedyLink(_("Lost tasks"), "tasks", query="?state=lost"), _CONSUMERS),
    "failed-tasks-not-kept": (_RemedyLink(_("Failed tasks"), "tasks", query="?state=failed"), _QUEUE),
    "pause-forgotten": (_QUEUE, _RESUME),
    "breaker-open": (_QUEUE, _CONSUMERS, _RESUME),
    "unroutable-messages": (_RemedyLink(_("View exchanges"), "exchanges", query="?sort=-dropped"),),
    "messages-discarded": (
        _QUEUE,
        _RemedyLink(_("View limits"), "queue-setup", takes_subject=True),
        _POLICIES,
    ),
    **dict.fromkeys(
        (
            "file-descriptors-high",
            "connection-leak",
            "connection-churn",
            "channel-leak",
            "mqtt-duplicate-client-id",
        ),
        (_RemedyLink(_("Connections"), "connections"),),
    ),
    "clients-refused": (_RemedyLink(_("Timeline"), "events"), _RemedyLink(_("Connections"), "connections")),
    "authentication-failures": (_NODES,),
    **dict.fromkeys(("queue-expired", "queue-leak"), (_RemedyLink(_("Queues"), "queues"),)),
    "publishers-blocked": (_NODES, _LARGEST_QUEUES),
    "memory-watermark": (_NODE, _LARGEST_QUEUES),
    "disk-watermark": (_NODE, _LARGEST_QUEUES),
    "disk-full-forecast": (_NODE, _LARGEST_QUEUES),
    "queue-limit-forecast": (
        _QUEUE,
        _CONSUMERS,
        _RemedyLink(_("View limits"), "queue-setup", takes_subject=True),
    ),
    "certificate-expiry": (_NODE,),
    **dict.fromkeys(("remote-guest", "weak-cookie"), (_NODES,)),
    "backup-missed": (_BACKUPS, _RemedyLink(_("Back up now…"), "backup-new", is_operation=True)),
    "backup-unverified": (_BACKUPS,),
    "backup-failed": (_BACKUPS, _RemedyLink(_("Operations"), "operations")),
    "backup-damaged": (_BACKUPS,),
    "archive-behind": (_BACKUPS,),
    **dict.fromkeys(
        (
            "standby-lagging",
            "standby-recovery-point-unknown",
            "standby-incomplete",
            "standby-disconnected",
            "standby-not-promotable",
            "site-fenced",
            "primary-blocked",
            "primary-rolled-back",
        ),
        (_RemedyLink(_("View both sites"), "standby"),),
    ),
    "fsync-slow": (_NODE, _RemedyLink(_("Drain…"), "node-drain", takes_subject=True, is_operation=True)),
    "data-loss": (_RemedyLink(_("Fenced queues"), "queues", query="?state=fenced"), _NODES),
    "disk-damaged": (
        _NODES,
        _RemedyLink(_("Scan disk…"), "node-scan", takes_subject=True, is_operation=True),
    ),
    "clock-skew": (_NODE,),
    "link-broken": (_NODE,),
    "network-partition": (_NODES,),
    "vhost-down": (_NODES,),
    "shovel-down": (_LINKS,),
    "federation-link-down": (_LINKS,),
    "health-unknown": (_NODES,),
    "notifications-stuck": (_RemedyLink(_("Notification channels"), "alert-channels"),),
}
"""Rule slug -> the links that are suggested for its alerts."""

_LINKS_BY_KIND: Final = {SubjectKind.NODE: (_NODE,), SubjectKind.QUEUE: (_QUEUE,)}


def link_to_messages(alert: Alert, slug: str) -> list[SuggestedAction]:
    """Return the link to the lost or dead-lettered messages that ``alert`` is about, if they can be listed."""
    if alert.subject_kind != SubjectKind.QUEUE:
        return []
    queue = queue_of_subject(alert.subject)
    report = Report.from_json(alert.diagnosis)
    if alert.rule.metric == "dead_letter_rate" and report and (names := report.diagnosis.dead_letter_queues):
        return [
            SuggestedAction(
                _("View dead letters"), reverse("dead-letter-queue", args=(slug, queue[0], names[0]))
            )
        ]
    reason = report.diagnosis.discard_reason if report else None
    is_retained = alert.rule.metric == "discarded" and reason not in ("refused", "overtaken")
    if not is_retained or alert.cluster.kind != Cluster.Kind.EMBEDDED:
        return []
    query = [("disposition", "dropped")]
    # Older losses belong to an earlier alert, and may have been replayed already.
    start = alert.started - timedelta(seconds=alert.rule.keep_firing or alert.rule.window)
    query.append(("settled_since", start.isoformat(timespec="seconds")))
    if alert.resolved:
        query.append(("settled_before", alert.resolved.isoformat(timespec="seconds")))
    return [
        SuggestedAction(
            _("View lost messages"), f"{reverse('queue-history', args=(slug, *queue))}?{urlencode(query)}"
        )
    ]


def remedies_for(alert: Alert, slug: str) -> Iterator[SuggestedAction]:
    """Yield the suggested remedies for ``alert`` in the cluster ``slug``."""
    yield from link_to_messages(alert, slug)
    kind = SubjectKind(alert.subject_kind)
    subject: tuple[str, ...] = ()
    if kind == SubjectKind.NODE:
        subject = (alert.subject,)
    elif kind == SubjectKind.QUEUE:
        subject = queue_of_subject(alert.subject)
    for link in _LINKS_BY_RULE.get(alert.rule.slug, _LINKS_BY_KIND.get(kind, ())):
        if link.takes_subject and not subject:
            continue
        try:
            href = reverse(link.url_name, args=(slug, *subject) if link.takes_subject else (slug,))
        except NoReverseMatch:
            continue  # The rule was edited to use another subject kind, or the page is not installed.
        query = link.query
        if link.url_name == "tasks" and kind == SubjectKind.QUEUE:
            query += _filter_tasks(*subject)
        yield SuggestedAction(link.text, href + query, link.is_operation)


def _filter_tasks(vhost: str, queue: str) -> str:
    """Return further query parameters for the Tasks list. The outcome stream stands for any queue."""
    filters = {"vhost": vhost} if queue == TASK_OUTCOME_STREAM else {"vhost": vhost, "queue": queue}
    return f"&{urlencode(filters)}"
