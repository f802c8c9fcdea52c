"""Collects the facts for the assessment from the cluster, the database and the backup store."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from django.db import connection
from django.db.models import Q, QuerySet
from django.utils import timezone

from brokers.adapters.control.logs import MAX_LOG_FRACTION
from brokers.adapters.control.standby import SiteStatus
from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.queue_behavior import behavior_of
from brokers.backup_storage.errors import BackupError
from brokers.backup_storage.keys import Keys
from brokers.backup_storage.manifest import read_manifest
from brokers.backup_storage.store import Store
from brokers.domain.errors import ClusterError
from brokers.domain.types import ClusterUpdate, Queue
from brokers.features.backups import console_database
from brokers.features.backups.operations.backup import BackUp, Recovery, backs_up_history
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.features.backups.schedule import whole_backups
from brokers.features.drills.evidence import DrillParameters, completed_result, drill_verdict
from brokers.features.drills.operations import Drill
from brokers.features.messages.operations.replay import ReplayOperation
from brokers.features.readiness.facts import Copy, Evidence, Facts, Method, Place
from brokers.features.readiness.locations import Locator
from brokers.features.standby.operations.rehearse import Rehearse
from brokers.framework.live.watcher import statistics_of
from brokers.models import Backup, Cluster, Operation
from brokers.system.environment import env
from brokers.text.translatable import gettext as _

MAX_SCANNED_OPERATIONS: Final = 200
State = Operation.State


def collect_facts(cluster: Cluster) -> Facts:
    """Return the current facts. If the cluster is unreachable, they contain only the error."""
    try:
        adapter = cluster.adapter()
        snapshot = statistics_of(cluster).latest_snapshot()
        site = None if "standby" in adapter.unsupported_capabilities else adapter.standby().status()
        history = _history_copy(adapter, snapshot)
    except ClusterError as error:
        return Facts(timezone.now(), error=str(error))
    locator = Locator(snapshot.nodes)
    is_standby = site is not None and site.role == "standby"
    backup = _backup_copy(whole_backups(cluster).first(), locator.locate_store())
    schedule = cluster.backup_schedules.filter(enabled=True).first()
    copies = _standby_copy(site, locator), None if is_standby else _archive_copy(cluster, locator), backup
    is_sqlite = connection.vendor == "sqlite"
    return Facts(
        timezone.now(),
        nodes=locator.nodes,
        offline_nodes=frozenset(node.name for node in snapshot.nodes if not node.running or node.isolated),
        queues=snapshot.application_queues,
        copies=[copy for copy in (*copies, history) if copy],
        evidence=dict(_evidence(cluster, locator.nodes, is_standby=is_standby)),
        console=locator.console,
        has_backup_key=bool(env.MQ_BACKUP_KEY),
        key_copy=Place(declared=env.MQ_BACKUP_KEY_LOCATION),
        database=locator.locate_path(Path(connection.settings_dict["NAME"])) if is_sqlite else Place(),
        database_backup=_database_copy(locator.locate_store()) if is_sqlite else None,
        database_exclusion=console_database.exclusion_reason(),
        is_backup_current=bool(schedule and backup and backup.age_s <= 2 * 60 * schedule.every),
        has_history_backups=backs_up_history(adapter),
        is_active=site is None or site.is_active,
        is_standby=is_standby,
    )


def _history_copy(adapter: Adapter, snapshot: ClusterUpdate) -> Copy:
    """Return the queues whose whole backlog could be replayed after a purge."""
    if (histories := adapter.histories()) is not None:
        problem = _("A history on RabbitMQ can lack purged messages. Enable it early, and keep backups.")
        return Copy("replay", Place(), 0.0, frozenset(histories.limits_by_queue()), problem)
    policies = adapter.topology().policies()

    def is_retained(queue: Queue) -> bool:
        applied = [policy for policy in policies if policy.name in (queue.policy, queue.operator_policy)]
        settings = behavior_of(queue, PolicyMatcher().definition(queue, applied)).settings
        # Retention counts from the publish, so an older or larger backlog is released when it is purged.
        return (
            queue.byte_count.is_known
            and queue.byte_count.known_part < settings.retention_bytes
            and 1000 * (queue.oldest_age or 0) < settings.retention
        )

    queues = frozenset(
        queue.key for queue in snapshot.application_queues if not queue.mqtt_role and is_retained(queue)
    )
    is_disk_low = any(
        node.has_alarm("disk")
        or (used := node.disk_used or 0) > MAX_LOG_FRACTION * (used + (node.disk_free or 0))
        for node in snapshot.nodes
    )
    problem = _("Add disk space. The history is shortened while space is low.") if is_disk_low else ""
    return Copy("replay", Place(), 0.0, queues, problem)


def _standby_copy(site: SiteStatus | None, locator: Locator) -> Copy | None:
    if site is None or site.other_site is None:
        return None
    # The replication is asynchronous, so a recovery point that was rounded to 0 must not mean "no loss".
    copy = Copy("standby", locator.locate_site(site.other_site), site.full_recovery_point_s or 0.001)
    if site.promotable and site.other_site.is_connected and site.recovery_point_s is not None:
        return copy
    return replace(copy, problem=_("It is disconnected or not promotable."))


def _archive_copy(cluster: Cluster, locator: Locator) -> Copy | None:
    # The files of a disabled archive are no longer checked.
    archive = cluster.archives.filter(enabled=True).first()
    if archive is None or archive.lag is None:
        return None
    return Copy("archive", locator.locate_store(archive.store), archive.lag, problem=archive.problem)


def _backup_copy(backup: Backup | None, store: Place, *, needs_database: bool = False) -> Copy | None:
    if backup is None or backup.cut is None:
        return None
    copy = Copy("backup", store, abs((timezone.now() - backup.cut).total_seconds()))
    try:
        # The store or the key may have been changed since the backup was created.
        manifest = read_manifest(Store(), backup.name, Keys.load())
    except BackupError as error:
        return replace(copy, problem=str(error))
    if needs_database and manifest.console is None:
        return None
    return replace(
        copy, queues=frozenset((row.vhost, row.name) for row in manifest.queues if not row.delayed)
    )


def _database_copy(store: Place) -> Copy | None:
    if (embedded := Cluster.objects.filter(kind=Cluster.Kind.EMBEDDED).first()) is None:
        return None
    is_unselective = Q(operation__params__queues=None) | Q(operation__params__queues=[])
    backups = embedded.complete_backups(include_selective=True).filter(
        is_unselective, operation__kind=BackUp.name, encrypted=True
    )
    return _backup_copy(backups.first(), store, needs_database=True)


def _evidence(
    cluster: Cluster, nodes: Iterable[str], *, is_standby: bool
) -> Iterator[tuple[Method, Evidence]]:
    finished = cluster.operations.filter(state__in=(State.DONE, State.PARTIAL, State.FAILED))
    drills = finished.filter(kind=Drill.name, params__fault="kill")[:MAX_SCANNED_OPERATIONS]
    by_node = {node: drill for drill in reversed(drills) for node in DrillParameters.load(drill.params).nodes}
    # A drill that passes on one node does not cancel the failure of another.
    if results := [_drill_evidence(by_node[node]) for node in nodes if node in by_node]:
        yield "failover", max(results, key=lambda evidence: (not evidence.has_passed, evidence.at))
    # On a primary, the rehearsals are from before its promotion, and did not test the current standby.
    if is_standby and (rehearsal := finished.filter(kind=Rehearse.name).first()):
        result = Rehearse().result_of(rehearsal)
        yield "standby", _to_evidence(rehearsal, None if result is None else result.promotion_s)
    # A replay usually fails because of its destination, which says nothing about the history.
    if replay := finished.filter(kind__in=Operation.kinds_of(ReplayOperation.name), state=State.DONE).first():
        yield "replay", _to_evidence(replay, replay.seconds)
    whole = finished.filter(state=State.DONE, params__queues=None)
    if restore := _last_restore(finished, whole.filter(kind=BackUp.name)):
        yield "backup", _to_evidence(restore, restore.seconds)
    if archive := cluster.archives.first():
        recoveries = finished.filter(kind=Recovery.name, params__archive=archive.name, params__queues=None)
        if (recovery := recoveries.first()) and recovery.state != State.DONE:
            yield "archive", _to_evidence(recovery, None)
        elif restore := _last_restore(finished, recoveries):
            recovery = recoveries.filter(params__name=restore.params["backup"])[0]
            yield "archive", _to_evidence(restore, (recovery.seconds or 0.0) + (restore.seconds or 0.0))


def _last_restore(finished: QuerySet[Operation], creators: QuerySet[Operation]) -> Operation | None:
    """Return the last verification or complete restore of a backup that one of ``creators`` has written."""
    names = [
        params.get("name") for params in creators.values_list("params", flat=True)[:MAX_SCANNED_OPERATIONS]
    ]
    is_restore = Q(kind=Restore.name, state=State.DONE, params__queues=None)
    return finished.filter(Q(kind=VerifyBackup.name) | is_restore, params__backup__in=names).first()


def _drill_evidence(drill: Operation) -> Evidence:
    result = completed_result(drill)
    # The objective is optional, and may allow a loss.
    if result is None or result.lost or result.stopped or drill_verdict(drill) == "missed":
        return replace(_to_evidence(drill, None), has_passed=False)
    return _to_evidence(drill, result.unavailable_ms / 1000)


def _to_evidence(operation: Operation, seconds: float | None) -> Evidence:
    messages = operation.result.get("messages", operation.result.get("written"))
    at = operation.finished or operation.created
    return Evidence(operation.pk, at, operation.state == State.DONE, seconds, messages)
