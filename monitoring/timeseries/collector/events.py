"""Records node outages, leader changes, client actions on queues and changes through the HTTP API as events."""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from django.utils import timezone

from brokers.adapters.interfaces.clients import ClientAction, OmittedActions
from brokers.domain.refusals import Refusal
from brokers.domain.types import Queue
from brokers.framework.live.client_texts import describe_action, describe_omitted, describe_refusal
from brokers.models import Cluster, Event
from brokers.text.formatting import duration, millis
from brokers.text.naming import queue_name
from brokers.text.translatable import format_plural
from brokers.text.translatable import gettext as _
from monitoring.models.series import LatestValues
from monitoring.timeseries import latest
from monitoring.timeseries.collector.outages import Outage, OutageTracker

MAX_EVENT_AGE: Final = timedelta(minutes=10)
"""Events older than this are ignored: either they are already recorded, or no collector was running then."""
MIN_REFUSAL_INTERVAL_S: Final = 600.0
FAILOVER_RECORD_DELAY_S: Final = 2.0
"""A leader change is recorded after this delay, when it is known whether a node outage caused it."""


def load_outages(cluster: Cluster) -> OutageTracker:
    """Restore the node states that the previous collector saw. It may have gone down with the nodes."""
    last_events: dict[str, Event] = {}
    for event in cluster.events.filter(subject="").exclude(node="").order_by("started", "pk"):
        last_events[event.node] = event
    down_since = {
        node: event.started.timestamp()
        for node, event in last_events.items()
        if event.severity == Event.Severity.WARNING
    }
    row = LatestValues.objects.filter(cluster=cluster, kind="node").first()
    if row is None:
        return OutageTracker(down_since=down_since)
    running = [name for name in latest.unpack_names(row.names) if name not in down_since]
    return OutageTracker(running, row.at, down_since)


def record_events(
    cluster: Cluster,
    queues: Iterable[Queue],
    actions: Sequence[ClientAction] = (),
    outages: Sequence[Outage] = (),
    refusals: Iterable[Refusal] = (),
) -> None:
    """Record each queue's last leader change, the client ``actions``, the ``outages`` and the ``refusals``.

    Events are deduplicated by queue and time. The event of an outage is updated as its effects become known.
    """
    now = timezone.now()
    cutoff = now - MAX_EVENT_AGE
    recorded = set(cluster.events.filter(started__gte=cutoff).values_list("vhost", "subject", "started"))
    listed = (action for action in actions if action.omitted is None and not action.is_summarized)
    candidates = [
        *_failover_events(cluster, queues, cutoff, outages),
        *(_client_event(cluster, action) for action in listed),
        *(_refusal_event(cluster, row) for row in refusals if row.reason != "probe"),
    ]
    Event.objects.bulk_create(
        event
        for event in candidates
        if event.started >= cutoff
        # An earlier release recorded no virtual host.
        and recorded.isdisjoint((vhost, event.subject, event.started) for vhost in (event.vhost, ""))
    )
    for outage in outages:
        _record_outage(cluster, outage)
    for action in actions:
        if action.omitted is not None:
            _record_summary(cluster, action, action.omitted)


def record_services_restart(host: str) -> None:
    """Record in each cluster that the services process on ``host`` has replaced one that failed."""
    text = _(
        "The console's services on %(host)s were restarted after a crash or a hang. Alerts and metrics may have a "
        "gap. See the console's log for the cause."
    ) % {"host": host}
    Event.objects.bulk_create(
        Event(cluster=cluster, severity=Event.Severity.WARNING, text=text)
        for cluster in Cluster.objects.all()
    )


class RefusalEpisodes:
    """Selects the refusals that deserve an event.

    A node restarts a refusal after each change of its target, so a client that keeps recreating one queue would
    otherwise cause an event in every poll. The node's quotas bound the number of targets.
    """

    def __init__(self) -> None:
        self._started: dict[tuple[str, ...], float] = {}

    def select(self, refusals: Iterable[Refusal], now: float) -> list[Refusal]:
        """Return ``refusals`` without those that have restarted within ``MIN_REFUSAL_INTERVAL_S``."""
        self._started = {
            key: at for key, at in self._started.items() if abs(now - at) < MIN_REFUSAL_INTERVAL_S
        }
        selected = []
        for row in refusals:
            key = row.user, row.vhost, row.reason, row.resource, row.target
            if self._started.setdefault(key, row.first_at) == row.first_at:
                selected.append(row)
        return selected


def _record_summary(cluster: Cluster, first: ClientAction, omitted: OmittedActions) -> None:
    """Create or update the event of a summary. It names no queue, so the timeline does not collapse it."""
    # The time identifies the event. Its microseconds distinguish it from the others of the same millisecond.
    identity = ascii((first.vhost, first.user, first.act, first.resource, first.peer))
    started = _to_datetime(first.at) + timedelta(microseconds=2 + zlib.crc32(identity.encode()) % 998)
    Event.objects.update_or_create(
        cluster=cluster,
        subject="",
        node="",
        started=started,
        defaults={"severity": _severity_of(first), "text": describe_omitted(first, omitted)},
    )


def _severity_of(action: ClientAction) -> Event.Severity:
    return Event.Severity.WARNING if action.act in ("deleted", "purged") else Event.Severity.INFO


def _describe(outage: Outage) -> str:
    if outage.announced_shutdown is None:
        return _("%(node)s went down or became unreachable.")
    if outage.announced_shutdown:
        return _("%(node)s was shut down cleanly.")
    return _("%(node)s crashed, was killed or became unreachable.")


def _record_outage(cluster: Cluster, outage: Outage) -> None:
    lookup = {"cluster": cluster, "subject": "", "node": outage.node}
    text = _describe(outage) % {"node": outage.node}
    if outage.failed_over:
        count = len(outage.failed_over)
        if outage.max_unavailable_ms is None:
            text += " " + format_plural(
                "%(count)s queue elected a new leader.", "%(count)s queues elected new leaders.", count
            )
        else:
            text += " " + format_plural(
                "%(count)s queue elected a new leader within %(time)s.",
                "%(count)s queues elected new leaders within %(time)s.",
                count,
                time=millis(outage.max_unavailable_ms),
            )
    if outage.leaderless:
        count = len(outage.leaderless)
        text += " " + format_plural(
            "%(count)s queue had no leader.", "%(count)s queues had no leader.", count
        )
    started = _to_datetime(outage.since)
    event = Event.objects.filter(**lookup, started=started).first() or Event(**lookup, started=started)
    # Do not overwrite the effects that a previous collector may have recorded.
    if event.pk is None or (event.text != text and (outage.failed_over or outage.leaderless)):
        event.severity = Event.Severity.WARNING
        event.text = text
        event.save()
    if outage.until is not None:
        text = _("%(node)s is back up after %(time)s.") % {
            "node": outage.node,
            "time": duration(outage.until - outage.since),
        }
        Event.objects.get_or_create(
            **lookup,
            started=_to_datetime(outage.until),
            defaults={"severity": Event.Severity.INFO, "text": text},
        )


def _failover_events(
    cluster: Cluster, queues: Iterable[Queue], cutoff: datetime, outages: Sequence[Outage]
) -> Iterator[Event]:
    for queue in queues:
        failover = queue.last_failover
        if failover is None or not cutoff.timestamp() <= failover.at <= time.time() - FAILOVER_RECORD_DELAY_S:
            continue
        cause = next((outage.node for outage in outages if outage.caused_failover(queue)), "")
        name = queue_name(*queue.key)
        text = _("%(queue)s: leader changed from %(source)s to %(target)s (%(reason)s)") % {
            "queue": name,
            "target": failover.target,
            "source": failover.source or _("none"),
            "reason": failover.reason,
        }
        if failover.unavailable_ms is not None:
            text += _(", unavailable for %s") % millis(failover.unavailable_ms)
        severity = Event.Severity.INFO if failover.reason == "transfer" else Event.Severity.WARNING
        yield Event(
            cluster=cluster,
            severity=severity,
            subject=name,
            vhost=queue.vhost,
            queue=queue.name,
            node=cause,
            text=text + _("."),
            started=_to_datetime(failover.at),
        )


def _client_event(cluster: Cluster, action: ClientAction) -> Event:
    queue = queue_name(action.vhost, action.queue) if action.resource == "queue" else ""
    subject = {"subject": queue, "vhost": action.vhost, "queue": action.queue} if queue else {}
    return Event(
        cluster=cluster,
        severity=_severity_of(action),
        text=describe_action(action),
        started=_to_datetime(action.at),
        **subject,
    )


def _refusal_event(cluster: Cluster, refusal: Refusal) -> Event:
    severity = Event.Severity.WARNING if refusal.is_fault else Event.Severity.INFO
    # The change that has caused the refusal can be an event of the same millisecond.
    started = _to_datetime(refusal.first_at) + timedelta(microseconds=1)
    event = Event(cluster=cluster, severity=severity, text=describe_refusal(refusal), started=started)
    if refusal.resource == "queue":
        event.vhost = refusal.vhost
        event.queue = refusal.target
        event.subject = queue_name(refusal.vhost, refusal.target)
    return event


def _to_datetime(at: float) -> datetime:
    return datetime.fromtimestamp(round(at, 3), UTC)
