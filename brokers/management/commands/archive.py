"""``mqconsole archive``: manage the continuous archive of a cluster's logs."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Final

from django.core.management.base import CommandError
from django.utils import timezone

from brokers.features.backups import deletion
from brokers.features.backups.archive import runner as archiver
from brokers.features.backups.operations.backup import Recovery, RecoveryResult, gap_scope
from brokers.features.backups.operations.scheduling import ArchiveResult, SetArchive
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.framework.operations import runner
from brokers.framework.operations.parameters import RiskType
from brokers.management.common import (
    BackupSelectionOptions,
    ClusterCommand,
    ClusterOptions,
    add_backup_selection_options,
    add_risk_option,
    add_time_option,
    parameters_from_options,
    plan_and_run,
    print_notices,
    print_result,
    run_and_report,
    run_operation,
    store_location,
)
from brokers.management.options import add_parameter_options
from brokers.models import Archive, Backup, Cluster, Operation
from brokers.text.formatting import format_utc, size

ARCHIVE_DEFAULTS: Final = {"base_hours": 6, "keep_days": 7}


@dataclass(frozen=True, kw_only=True)
class EnableOptions(ClusterOptions):
    store: str
    name: str
    no_encryption: bool


@dataclass(frozen=True, kw_only=True)
class RecoveryOptions(ClusterOptions, BackupSelectionOptions):
    at: float | None
    accept_risk: list[RiskType]


class Command(ClusterCommand):
    """Manage the continuous archive of a cluster, which allows point-in-time restore."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        subcommands = self.add_subcommands(parser)
        enable = subcommands.add("on", "enable continuous archiving")
        enable.add_argument(
            "--store",
            default="",
            metavar="URL",
            help="directory or URL of the archive (default: MQ_BACKUPS)",
        )
        enable.add_argument(
            "--name", default="", help="continue this archive, such as that of the other site"
        )
        enable.add_argument(
            "--no-encryption", action="store_true", help="do not encrypt, even if MQ_BACKUP_KEY is set"
        )
        add_parameter_options(
            enable, SetArchive.parameter_model, exclude=("enabled",), defaults=ARCHIVE_DEFAULTS
        )
        self.set_cluster_handler(enable, EnableOptions, self._enable)

        disable = subcommands.add("off", "disable continuous archiving")
        self.set_cluster_handler(disable, ClusterOptions, self._disable)

        status = subcommands.add("status", "show the archives and their recovery points")
        self.set_cluster_handler(status, ClusterOptions, self._status)

        for name, summary, handler in (
            ("recover", "create a backup of a point in time", self._recover),
            ("verify", "test that a point in time can be restored", self._verify),
        ):
            subparser = subcommands.add(name, summary)
            add_time_option(
                subparser,
                "--at",
                "point in time, such as 2026-11-24T17:15:00 (UTC; default: the latest recoverable time)",
            )
            add_backup_selection_options(subparser)
            add_risk_option(subparser, "use the last archived state if the archive does not cover the time")
            self.set_cluster_handler(subparser, RecoveryOptions, handler)

    @contextmanager
    def use_cluster(self, slug: str) -> Iterator[Cluster]:
        with super().use_cluster(slug) as cluster:
            archiver.refresh(cluster)
            yield cluster

    def _enable(self, cluster: Cluster, options: EnableOptions) -> None:
        params = parameters_from_options(SetArchive(), options, enabled=True).replace(
            store=store_location(options.store),
            name=options.name,
            encrypted=False if options.no_encryption else None,
        )
        operation = plan_and_run(SetArchive(), cluster, params)
        self.stdout.write(f"Continuous archiving to {ArchiveResult.load(operation.result).name} is enabled.")
        self.stdout.write("Check which machines can write it with: mqconsole archive status")

    def _disable(self, cluster: Cluster, options: ClusterOptions) -> None:
        plan_and_run(SetArchive(), cluster, SetArchive.parameter_model(enabled=False))

    def _status(self, cluster: Cluster, options: ClusterOptions) -> None:
        archives = list(cluster.archives.all())
        rows = [archiver.describe(archive) for archive in archives]
        if options.json:
            self.stdout.write(
                json.dumps({"cluster": cluster.slug, "archives": [asdict(row) for row in rows]})
            )
            return
        for archive, row in zip(archives, rows, strict=True):
            state = "on" if row.enabled else "off"
            lag_s = row.recovery_point_seconds
            recovery_point = "no recovery point yet" if lag_s is None else f"recovery point {lag_s} s"
            self.stdout.write(
                f"{row.name}  {state}  {recovery_point}  {size(row.written)} written  {row.problem}"
            )
            if row.location_warning:
                self.stdout.write(f"  warning: {row.location_warning}")
            if archive.rounded_earliest and archive.complete:
                start, end = format_utc(archive.rounded_earliest), format_utc(archive.complete.timestamp())
                self.stdout.write(f"  covers {start} to {end}, timeline {archive.timeline}")
            for item in row.archivers if archive.enabled else ():
                role = item.problem or ("writing" if item.is_writer else "ready to take over")
                self.stdout.write(f"  archiver on {item.host}: {role}")
            for gap in row.gaps:
                end = "now" if gap.rounded_end is None else format_utc(gap.rounded_end)
                self.stdout.write(f"  gap {format_utc(gap.start)} to {end}, {gap_scope(gap)}: {gap.label}")

    def _latest_archive(self, cluster: Cluster) -> Archive:
        archive = cluster.archives.first()
        if archive is None:
            raise CommandError(f"{cluster} has no archive. Start one with 'mqconsole archive on'.")
        return archive

    def _recover(self, cluster: Cluster, options: RecoveryOptions) -> None:
        run_and_report(self, self._confirm_recovery(cluster, options), options.json)

    def _confirm_recovery(self, cluster: Cluster, options: RecoveryOptions) -> Operation:
        archive = self._latest_archive(cluster)
        at = options.at or (archive.complete or timezone.now()).timestamp()
        params = {"store": archive.store, "archive": archive.name, "at": at, "queues": options.selection}
        operation = runner.plan_and_confirm(
            Recovery(), cluster, {**params, "accept_risks": options.accept_risk}
        )
        print_notices(self, operation)
        return operation

    def _verify(self, cluster: Cluster, options: RecoveryOptions) -> None:
        """Recover the point in time into a temporary backup, verify that backup, and delete it."""
        recovery = self._confirm_recovery(cluster, options)
        run_operation(recovery, self)
        if recovery.state not in (Operation.State.DONE, Operation.State.PARTIAL):
            print_result(self, recovery, options.json)
        backup = Backup.objects.get(pk=RecoveryResult.load(recovery.result).backup)
        try:
            operation = runner.plan_and_confirm(VerifyBackup(), cluster, {"backup": backup.name})
            run_operation(operation, self)
        finally:
            deletion.delete_unchecked(backup)
        print_result(self, operation, options.json)
