"""``mqconsole restore``: restore a backup, or a point in time from an archive."""

from __future__ import annotations

from argparse import ArgumentParser
from dataclasses import dataclass

from django.core.management.base import CommandError

from brokers.features.backups.operations.backup import Recovery, RecoveryResult
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.renaming import parse_rule
from brokers.framework.operations.runner import AlreadyInProgress
from brokers.management.common import (
    BackupSelectionOptions,
    ClusterCommand,
    RunOptions,
    add_backup_selection_options,
    add_time_option,
    parameters_from_options,
    plan_and_run,
    print_notices,
    run_and_report,
    store_location,
)
from brokers.management.options import add_parameter_options
from brokers.models import Archive, Cluster, Operation


@dataclass(frozen=True, kw_only=True)
class RestoreOptions(RunOptions, BackupSelectionOptions):
    name: str | None
    archive: str | None
    at: float | None
    no_messages: bool
    since: float | None
    until: float | None
    rename: list[list[str]]


class Command(ClusterCommand):
    """Restore all or part of a backup, or a point in time from an archive. A backup from another console needs
    that console's MQ_BACKUP_KEY.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("name", nargs="?", help="name of the backup (its directory in MQ_BACKUPS)")
        parser.add_argument("--archive", help="name or URL of an archive to restore from; requires --at")
        add_time_option(parser, "--at", "point in time to restore, such as 2026-11-24T17:15:00 (UTC)")
        add_parameter_options(parser, Restore.parameter_model, exclude=("backup", "queues", "since", "until"))
        parser.add_argument("--no-messages", action="store_true", help="restore only definitions")
        add_backup_selection_options(parser)
        add_time_option(
            parser, "--since", "RabbitMQ histories: only messages published at or after this time (UTC)"
        )
        add_time_option(
            parser, "--until", "RabbitMQ histories: only messages published before this time (UTC)"
        )
        parser.add_argument(
            "--rename",
            action="append",
            nargs="+",
            default=[],
            metavar="ARGUMENT",
            help="'queue VHOST OLD NEW', 'exchange VHOST OLD NEW' or 'vhost OLD NEW' (repeatable)",
        )
        parser.add_argument(
            "--dry-run",
            "--plan",
            dest="dry_run",
            action="store_true",
            help="show the plan without running it",
        )
        self.set_cluster_handler(parser, RestoreOptions, self._run)

    def _run(self, cluster: Cluster, options: RestoreOptions) -> None:
        if (options.name is None) == (options.archive is None):
            raise CommandError("Specify either the name of a backup, or --archive and --at.")
        if options.archive is not None and options.at is None:
            raise CommandError("--archive requires --at, the point in time to restore.")
        kind = Restore()
        params = parameters_from_options(kind, options, backup=options.name or "recovered")
        if options.archive is not None and options.at is not None:
            store, is_url, archive = options.archive.rstrip("/").rpartition("/")
            if not options.dry_run:
                _check_no_open_restore(cluster, archive, options.at)
            if not is_url:
                store = Archive.objects.filter(name=archive).values_list("store", flat=True).first() or ""
            source = {
                "store": store_location(store) if is_url else store,
                "archive": archive,
                "at": options.at,
                "queues": options.selection,
            }
            recovery = Recovery.parameter_model.load({**source, "accept_risks": params.accept_risks})
            recovered = plan_and_run(Recovery(), cluster, recovery)
            print_notices(self, recovered)
            backup_name: str | None = RecoveryResult.load(recovered.result).name
        else:
            backup_name = options.name
        params = params.replace(
            backup=backup_name,
            queues=[] if options.no_messages else options.selection,
            names=[parse_rule(rename) for rename in options.rename],
            since=None if options.since is None else int(options.since),
            until=None if options.until is None else int(options.until),
        )
        operation = self.confirm_or_preview(kind, cluster, params, options)
        if operation is not None:
            run_and_report(self, operation, options.json)


def _check_no_open_restore(cluster: Cluster, archive: str, at: float) -> None:
    """Raise ``AlreadyInProgress`` if a restore of this point in time is unfinished.

    Each recovery creates a backup with a new name, so the two restores would not have the same target.
    """
    recoveries = cluster.operations.filter(kind=Recovery.name, params__archive=archive)
    for restore in cluster.operations.filter(kind=Restore.name, state__in=Operation.OPEN_STATES):
        recovery = recoveries.filter(params__name=Restore().load(restore.params).backup).first()
        if recovery is not None and Recovery().load(recovery.params).at == at:
            raise AlreadyInProgress.from_operation(restore)
