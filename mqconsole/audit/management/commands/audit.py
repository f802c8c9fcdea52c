"""``mqconsole audit``: verify or export the audit log."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from brokers.management.handlers import Options, run_handler, set_handler
from mqconsole.audit import chain, export


@dataclass(frozen=True, kw_only=True)
class VerifyOptions(Options):
    heads: Path | None


@dataclass(frozen=True, kw_only=True)
class ExportOptions(Options):
    json: bool
    csv: bool
    kind: str
    actor: str
    cluster: str
    since: str
    until: str
    q: str


class Command(BaseCommand):
    """Verify or export the audit log."""

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="action", required=True, help="action to run")
        verify = subparsers.add_parser(
            "verify", help="check the hash chain; exit with status 1 if an event was changed or removed"
        )
        verify.add_argument(
            "--heads", type=Path, help="file with saved chain heads (default: MQ_HOME/audit-head.jsonl)"
        )
        set_handler(verify, VerifyOptions, self._verify)
        export_parser = subparsers.add_parser("export", help="print events, oldest first")
        format_group = export_parser.add_mutually_exclusive_group()
        format_group.add_argument("--json", action="store_true", help="print JSON Lines (default)")
        format_group.add_argument("--csv", action="store_true", help="print CSV")
        for name, condition in (
            ("kind", "of this type or type prefix, such as 'users'"),
            ("actor", "caused by this user"),
            ("cluster", "of this cluster"),
            ("since", "at or after this time, such as 2026-01-31T14:05:00Z"),
            ("until", "before this time"),
            ("q", "whose subject or details contain these words"),
        ):
            export_parser.add_argument(f"--{name}", default="", help=f"only events {condition}")
        set_handler(export_parser, ExportOptions, self._export)

    def handle(self, *args: Any, **options: Any) -> None:
        run_handler(options)

    def _export(self, options: ExportOptions) -> None:
        filters = {
            "kind": options.kind,
            "actor": options.actor,
            "cluster": options.cluster,
            "since": options.since,
            "until": options.until,
            "q": options.q,
        }
        try:
            events = export.filter_events(filters)
        except ValueError as error:
            raise CommandError(str(error)) from None
        for text in export.csv_lines(events) if options.csv else export.json_lines(events):
            self.stdout.write(text, ending="")

    def _verify(self, options: VerifyOptions) -> None:
        verification = chain.verify(options.heads)
        if not verification.is_intact:
            raise CommandError(
                "audit log verification failed:  " + "\n  ".join(verification.problems), returncode=1
            )
        self.stdout.write(
            f"Verified {verification.count} events, none changed or missing; {verification.heads} heads "
            f"compared; the last digest is {verification.digest}"
        )
