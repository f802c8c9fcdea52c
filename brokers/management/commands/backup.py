"""``mqconsole backup create|list|verify|delete|found|adopt|schedule|definitions``: for cron and scripts."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from django.core.management.base import CommandError

from brokers.adapters.rabbitmq.definitions import for_rabbitmq
from brokers.backups import deletion, schedule
from brokers.backups.adoption import look_at, unknown
from brokers.backups.definitions_file import take_in
from brokers.backups.selection import Selection, selected
from brokers.backups.store import Store
from brokers.management.common import ClusterCommand, add_queues, do, finish, moment
from brokers.models import Backup, Cluster
from brokers.operations import runner
from brokers.operations.backup import AdoptBackups
from brokers.operations.protection import NUMBERS, SetBackupSchedule, schedule_of, values_of
from brokers.operations.verify import Verify


class Command(ClusterCommand):
    """Create and manage backups, which are stored in MQ_BACKUPS."""

    help = __doc__

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "action",
            choices=["create", "list", "verify", "delete", "found", "adopt", "schedule", "definitions"],
            help="create, list, delete: manage backups; verify: restore a backup into a temporary cluster "
            "and compare it; found: list stored backups that this console does not know; adopt: "
            "register those backups; schedule: show or change the schedule; definitions: export "
            "definitions as JSON, or import a file as a backup",
        )
        parser.add_argument(
            "name",
            nargs="?",
            help="name of the backup (verify, delete, adopt), or file to import (definitions)",
        )
        add_queues(parser)
        parser.add_argument("--no-messages", action="store_true", help="create: back up only the definitions")
        parser.add_argument(
            "--force", action="store_true", help="delete: allow deleting the last verified backup"
        )
        group = parser.add_argument_group("schedule", "Options that you omit keep their current values.")
        group.add_argument(
            "--on", dest="enabled", action="store_true", default=None, help="enable scheduled backups"
        )
        group.add_argument("--off", dest="enabled", action="store_false", help="disable scheduled backups")
        group.add_argument(
            "--next", type=moment, help="time of the next backup, such as 2026-11-24T03:00:00 (UTC)"
        )
        for name, (_what, least, most) in NUMBERS.items():
            what = (
                "minutes between backups"
                if name == "every"
                else f"{name.removeprefix('keep_')} backups to retain"
            )
            option = f"--{name.replace('_', '-')}"
            group.add_argument(option, type=int, metavar="N", help=f"{what}, {least} to {most}")

    def act(self, cluster: Cluster, options: dict[str, Any]) -> None:
        match options["action"]:
            case "create":
                finish(self, schedule.start(cluster, _selection(options), begin=False), options["json"])
            case "list":
                self._list(cluster, options["json"])
            case "definitions":
                self.stdout.write(self._definitions(cluster, options["name"]))
            case "verify":
                backup = self._backup(cluster, options["name"])
                finish(self, runner.order(Verify(), cluster, {"backup": backup.name}), options["json"])
            case "found":
                self._found(options["json"])
            case "adopt":
                self._adopt(cluster, options["name"], options["json"])
            case "schedule":
                self.stdout.write(_schedule(cluster, options))
            case "delete":
                deletion.delete(self._backup(cluster, options["name"]), force=options["force"])

    @staticmethod
    def _definitions(cluster: Cluster, file: str | None) -> str:
        """All of them; or, of a ``file``, the name of the backup that holds them now."""
        if file is not None:
            return take_in(cluster, Path(file).read_bytes()).name
        return json.dumps(for_rabbitmq(cluster.adapter().content().definitions()[1]), indent=2)

    def _backup(self, cluster: Cluster, name: str | None) -> Backup:
        found = cluster.backups.filter(name=name).first()
        if found is None:
            raise CommandError(f"there is no backup {name!r}; see: mqconsole backup list")
        return found

    def _list(self, cluster: Cluster, as_json: bool) -> None:
        rows = [
            {
                "name": backup.name,
                "cut": backup.cut and backup.cut.isoformat(),
                "complete": backup.completed is not None and not backup.partial,
                "partial": backup.partial,
                "messages": backup.messages,
                "bytes": backup.size,
                "stored": backup.stored,
                "verified": backup.verified and backup.verified.isoformat(),
                "problem": backup.problem,
            }
            for backup in cluster.backups.all()
        ]
        if as_json:
            self.stdout.write(json.dumps(rows))
            return
        for row in rows:
            state = "complete" if row["complete"] else "partial" if row["partial"] else "incomplete"
            proven = f"proven {row['verified']}" if row["verified"] else "never proven"
            self.stdout.write(f"{row['name']}  {state}  {row['messages']} messages  {row['cut']}  {proven}")

    def _adopt(self, cluster: Cluster, name: str | None, as_json: bool) -> None:
        """The backup called ``name``; without one, all that can be trusted."""
        names = [name] if name else []
        for one in () if name else look_at(unknown()):
            if one.manifest is None:
                self.stderr.write(f"{one.name} is left out: {one.trouble}")
            else:
                names.append(one.name)
        if not names:
            raise CommandError(f"there is no backup to adopt in {Store().url}; see: mqconsole backup found")
        made = do(AdoptBackups(), cluster, {"backups": names})
        self.stdout.write(json.dumps(made.result) if as_json else made.step)

    def _found(self, as_json: bool) -> None:
        """What lies in the store and is not listed: of another console, or of this one in an earlier life."""
        rows = [
            {
                "name": one.name,
                "cluster": one.manifest and one.manifest.cluster_name,
                "cut": one.moment and one.moment.isoformat(),
                "messages": one.manifest and one.manifest.messages,
                "partial": one.manifest and one.manifest.partial,
                "trouble": one.trouble,
            }
            for one in look_at(unknown())
        ]
        if as_json:
            self.stdout.write(json.dumps(rows))
            return
        for row in rows:
            said = row["trouble"] or f"{row['cluster']}  {row['messages']} messages  {row['cut']}"
            self.stdout.write(f"{row['name']}  {said}{'  partial' if row['partial'] else ''}")


def _selection(options: Mapping[str, Any]) -> Selection:
    chosen = selected(options["queue"], options["delayed"])
    if options["no_messages"] and chosen is not None:
        raise CommandError(
            "--no-messages leaves out what --queue and --delayed ask for; give one or the other"
        )
    return [] if options["no_messages"] else chosen


def _schedule(cluster: Cluster, options: Mapping[str, Any]) -> str:
    """The schedule, after what ``options`` change of it. Raises CommandError and ClusterError."""
    params = {name: options[name] for name in ("enabled", *NUMBERS) if options[name] is not None}
    if options["next"] is not None:
        params["due"] = datetime.fromtimestamp(options["next"], UTC).isoformat()
    if params:
        do(SetBackupSchedule(), cluster, params)
    row = schedule_of(cluster)
    values = values_of(row) if row.pk is not None else {**values_of(row), "enabled": False, "due": None}
    if options["json"]:
        return json.dumps(values)
    if not values["enabled"]:
        return f"{cluster} is not backed up by itself; switch it on: mqconsole backup schedule --on"
    kept = ", ".join(f"{values[name]} {name.removeprefix('keep_')}" for name in NUMBERS if name != "every")
    return f"every {values['every']} minutes, the next at {values['due']}; kept: {kept}"
