"""``mqconsole archive run|on|off|status|recover|verify``: the continuous copy of a cluster's logs."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import CommandError
from django.utils import timezone

from brokers.backups import deletion
from brokers.backups.archive import runner as archiver
from brokers.backups.selection import selected
from brokers.management.common import (
    ClusterCommand,
    add_queues,
    carry_out,
    do,
    finish,
    moment,
    report,
    store_location,
    until_stopped,
)
from brokers.models import Archive, Backup, Cluster, Operation
from brokers.operations import runner
from brokers.operations.backup import Recovery
from brokers.operations.protection import SetArchive
from brokers.operations.verify import Verify
from brokers.templatetags.mq import size


class Command(ClusterCommand):
    """Manage the continuous archive of a cluster, which allows point-in-time restore."""

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "action",
            choices=["run", "on", "off", "status", "recover", "verify"],
            help="run: run the archiver process; on, off: enable or disable archiving; status: show the "
            "recovery point; recover: create a backup of a point in time; verify: test that a point in "
            "time can be restored",
        )
        parser.add_argument(
            "--store",
            type=store_location,
            default="",
            help="on: directory or URL of the archive (default: MQ_BACKUPS)",
        )
        parser.add_argument(
            "--no-encryption", action="store_true", help="on: do not encrypt, even if MQ_BACKUP_KEY is set"
        )
        parser.add_argument(
            "--base-hours",
            type=int,
            default=6,
            help="on: hours between base snapshots of busy queues (default: 6)",
        )
        parser.add_argument("--keep-days", type=int, default=7, help="on: retention in days (default: 7)")
        parser.add_argument(
            "--new", action="store_true", help="on: start a new archive instead of resuming the last one"
        )
        parser.add_argument(
            "--at", type=moment, help="recover, verify: point in time, such as 2026-11-24T17:15:00 (UTC)"
        )
        add_queues(parser, "recover, verify: ")

    def handle(self, *args: Any, **options: Any) -> None:
        if options["action"] == "run":
            until_stopped(archiver.run)  # what was written last is found again by the next one
        else:
            super().handle(*args, **options)

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        match options["action"]:
            case "on":
                params = {name: options[name] for name in ("store", "base_hours", "keep_days", "new")}
                encrypted = False if options["no_encryption"] else None
                made = do(SetArchive(), cluster, {**params, "enabled": True, "encrypted": encrypted})
                self.stdout.write(f"{made.result['name']} is written from now on")
            case "off":
                do(SetArchive(), cluster, {"enabled": False})
            case "status":
                self._status(cluster, options["json"])
            case "recover":
                finish(self, self._recover(cluster, options), options["json"])
            case "verify":
                self._verify(cluster, options)

    def _status(self, cluster: Cluster, as_json: bool) -> None:
        rows = [_row(archive) for archive in cluster.archives.all()]
        if as_json:
            self.stdout.write(json.dumps({"cluster": cluster.slug, "archives": rows}))
            return
        for row in rows:
            state = "on" if row["enabled"] else "off"
            point = row["recovery_point_seconds"]
            lag = "nothing can be recovered yet" if point is None else f"recovery point {point} s"
            self.stdout.write(
                f"{row['name']}  {state}  {lag}  {size(row['written'])} written  {row['problem']}"
            )

    def _archive(self, cluster: Cluster) -> Archive:
        found = cluster.archives.first()
        if found is None:
            raise CommandError(f"{cluster} has no archive; begin one: mqconsole archive on")
        return found

    def _recover(self, cluster: Cluster, options: dict[str, Any]) -> Operation:
        row = self._archive(cluster)
        queues = selected(options["queue"], options["delayed"])
        at = options["at"] or (row.complete or timezone.now()).timestamp()
        params = {"store": row.store, "archive": row.name, "at": at, "queues": queues}
        return runner.order(Recovery(), cluster, params)

    def _verify(self, cluster: Cluster, options: dict[str, Any]) -> None:
        """Take the moment out, prove that as a backup, and let go of it."""
        taken = self._recover(cluster, options)
        carry_out(taken, self)
        if taken.state not in (Operation.State.DONE, Operation.State.PARTIAL):
            report(self, taken, options["json"])
        backup = Backup.objects.get(pk=taken.result["backup"])
        try:
            operation = runner.order(Verify(), cluster, {"backup": backup.name})
            carry_out(operation, self)
        finally:
            deletion.remove(backup)
        report(self, operation, options["json"])


def _row(archive: Archive) -> dict[str, Any]:
    lag = archive.lag
    return {
        "name": archive.name,
        "store": archive.store,
        "enabled": archive.enabled,
        "encrypted": archive.encrypted,
        "recovery_point_seconds": None if lag is None else round(lag, 1),
        "complete": archive.complete and archive.complete.isoformat(),
        "earliest": archive.earliest and archive.earliest.isoformat(),
        "queues": archive.queues,
        "behind": archive.behind,
        "written": archive.written,
        "problem": archive.problem,
    }
