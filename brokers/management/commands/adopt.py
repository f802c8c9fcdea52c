"""``mqconsole adopt``: migrates a live RabbitMQ cluster, by running the next steps of the migration."""

from __future__ import annotations

import json
import socket
import sys
import textwrap
from argparse import ArgumentParser
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from getpass import getpass
from ipaddress import ip_address
from typing import Any, Final, get_args
from urllib.parse import unquote, urlsplit

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from brokers.domain.errors import ClusterError
from brokers.features.clusters.forms import unique_slug
from brokers.features.migration.assessment import Assessment, Level
from brokers.features.migration.links import linked_vhosts
from brokers.features.migration.state import (
    FINISH,
    MIGRATE,
    PREPARE,
    ROLL_BACK,
    MigrationState,
    StepScope,
    VHostState,
    embedded_row,
)
from brokers.features.migration.survey import list_expiring_queues
from brokers.features.migration.usage import read_usage
from brokers.features.moves.expiry import ExpiryRenewer
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.parameters import RiskType, parse_parameters
from brokers.management.common import format_plan, raise_unless_done, run_operation
from brokers.management.handlers import Options, run_handler, set_handler, without_info_logs
from brokers.models import Cluster, Operation
from brokers.system.environment import env
from brokers.system.network import safe_http
from brokers.text import plurals
from brokers.text.formatting import number
from brokers.text.naming import replace_unprintable

BLOCKED_EXIT_STATUS: Final = 3
HEADINGS: Final[Mapping[Level, str]] = {
    "blocker": "Blocks the migration",
    "difference": "Behaves differently",
    "ok": "Works",
}
LINE_WIDTH: Final = 100
MAX_LISTED_OBJECTS: Final = 10


class NotConfirmed(Exception):
    """The user has seen the next step, and has not confirmed it."""


@dataclass(frozen=True, kw_only=True)
class AdoptOptions(Options):
    url: str
    check: bool
    finish: bool
    roll_back: bool
    vhost: str | None
    amqp: str | None
    node: list[str]
    ignore_blockers: bool
    accept_risk: list[RiskType]
    yes: bool
    json: bool


@dataclass(frozen=True, slots=True)
class VHostStatus:
    """The progress of a virtual host, and its remaining use on RabbitMQ. The fields are keys of the JSON."""

    vhost: str
    state: VHostState
    messages: int | None
    clients: list[str]


class Command(BaseCommand):
    help = (
        "Migrate a live RabbitMQ cluster: assess it, copy its definitions, and migrate each virtual host. Each "
        "step asks for confirmation. Repeat the command to resume. Exits with status 3 if there are blockers."
    )
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "url",
            metavar="URL",
            help="management URL with an administrator's name, such as http://admin@rabbit:15672. The password "
            "comes from the URL, MQ_ADOPT_PASSWORD, an earlier run or a prompt.",
        )
        step = parser.add_mutually_exclusive_group()
        step.add_argument(
            "--check", action="store_true", help="only assess; needs no running broker or console"
        )
        step.add_argument("--finish", action="store_true", help="verify the migration and end it permanently")
        step.add_argument("--roll-back", action="store_true", help="move messages and links back to RabbitMQ")
        parser.add_argument("--vhost", metavar="NAME", help="only this virtual host (default: all, in turn)")
        parser.add_argument(
            "--amqp", metavar="URL", help="RabbitMQ's AMQP URL, if it has another host or port"
        )
        parser.add_argument(
            "--node",
            action="append",
            default=[],
            metavar="URL",
            help="management URL of another node, without a user",
        )
        parser.add_argument("--ignore-blockers", action="store_true", help="prepare despite blockers")
        parser.add_argument(
            "--accept-risk",
            action="append",
            default=[],
            choices=get_args(RiskType),
            help="accept a plan's risk",
        )
        parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
        parser.add_argument("--json", action="store_true", help="print the result as JSON")
        set_handler(parser, AdoptOptions, self._adopt)

    def handle(self, *args: Any, **options: Any) -> None:
        with without_info_logs():
            run_handler(options)

    def _adopt(self, options: AdoptOptions) -> None:
        self._options = options
        self._vhosts = [options.vhost] if options.vhost else []
        if options.finish and self._vhosts:
            raise CommandError("--finish applies to all virtual hosts. Remove --vhost.")
        try:
            self._row = self._load_cluster()
            if options.check:
                self._assess(Cluster(kind=Cluster.Kind.EMBEDDED))
            else:
                self._continue()
        except (ValueError, ClusterError) as error:
            raise CommandError(replace_unprintable(str(error))) from error
        except KeyboardInterrupt:
            raise CommandError("Interrupted. Repeat the command to resume.", returncode=130) from None

    def _load_cluster(self) -> Cluster:
        """Return the registered cluster that has the URL, or else a new one. Nothing is saved."""
        try:
            parts = urlsplit(self._options.url)
        except ValueError:  # Its text can quote the password.
            parts = urlsplit("")
        # An unescaped / ? or # in a password ends the host early, and the errors below would then quote it.
        if parts.scheme not in safe_http.HTTP_PORTS or not parts.hostname or "@" in "".join(parts[2:]):
            raise CommandError(
                "The URL must look like http://admin@rabbit:15672. Percent-encode special characters in the "
                "password, or set MQ_ADOPT_PASSWORD."
            )
        path = parts.path.rstrip("/").removesuffix("/api")
        url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{path}"
        self._allow_host(parts.hostname)
        registered = () if self._options.check else Cluster.objects.filter(kind=Cluster.Kind.RABBITMQ)
        row = next((row for row in registered if url in row.settings.get("urls", ())), None) or Cluster(
            kind=Cluster.Kind.RABBITMQ, name=f"RabbitMQ {parts.hostname}"[:100], settings={"urls": [url]}
        )
        stored = self._stored_settings = row.settings
        user = unquote(parts.username or "") or stored.get("user", "guest")
        password = unquote(parts.password or "") or env.MQ_ADOPT_PASSWORD
        if not password and user == stored.get("user"):
            password = stored["password"]
        if not password and not sys.stdin.isatty():
            raise CommandError(f"The password of RabbitMQ's user {user!r} is missing. Set MQ_ADOPT_PASSWORD.")
        row.settings = {**stored, "user": user, "password": password or getpass(f"Password of {user}: ")}
        if any("@" in node for node in self._options.node):
            raise CommandError("A URL for --node must look like http://rabbit2:15672, without a user.")
        row.settings["urls"] = list(dict.fromkeys([*stored["urls"], *self._options.node]))
        if self._options.amqp:
            row.settings["amqp"] = [self._options.amqp]
        row.adapter().test_connection()
        return row

    def _allow_host(self, host: str) -> None:
        """Allow a private address for ``--check``. The other steps can continue in the console's processes."""
        try:
            addresses = {str(entry[4][0]).partition("%")[0] for entry in socket.getaddrinfo(host, None)}
        except OSError as error:
            raise CommandError(f"Cannot resolve the host name {host!r}: {error}") from error
        if refused := sorted(
            address for address in addresses if not safe_http.is_allowed(ip_address(address))
        ):
            allowed = [*map(str, settings.MQ_OUTGOING_ALLOWED), *refused]
            if not self._options.check:
                raise CommandError(
                    f"{host} has a private address. Set MQ_OUTGOING_ALLOWED={','.join(allowed)} for this command. "
                    "If the console is running, restart it with the same setting."
                )
            settings.MQ_OUTGOING_ALLOWED = allowed

    def _assess(self, embedded: Cluster) -> Assessment:
        """Print the assessment. Raises ``CommandError`` if it has blockers."""
        self.stderr.write("Assessing RabbitMQ...", str)
        assessment = Assessment(self._row.adapter(), embedded.adapter(), self._vhosts or None)
        blockers = 0 if self._options.ignore_blockers else len(assessment.at_level("blocker"))
        if self._options.json and (self._options.check or blockers):
            findings = [asdict(finding) for finding in assessment.findings]
            self.stdout.write(
                json.dumps({"version": assessment.version, **assessment.counts, "findings": findings})
            )
        else:
            self._print(format_assessment(assessment))
        if blockers:
            raise CommandError(
                f"Blockers: {blockers}. Resolve them, or use --ignore-blockers. Nothing was changed.",
                returncode=BLOCKED_EXIT_STATUS,
            )
        return assessment

    def _continue(self) -> None:
        """Run the requested or the next steps, and print the state in which they leave the migration."""
        try:
            if self._options.roll_back:
                self._roll_back()
            elif MigrationState(self._row).finished is None:
                if self._options.finish:
                    self._run(FINISH, {})
                else:
                    self._migrate()
        except NotConfirmed:
            # Without an option, the command also serves to print the state.
            if self._options.roll_back or self._options.finish:
                raise CommandError("The step was not confirmed. Repeat the command to run it.") from None
        state = MigrationState(self._row)
        if state.finished:
            report = state.list_report()
            status = {"finished": True, "report": report}
            text = "\n".join((*report, state.finished.step))
        else:
            rows = [
                VHostStatus(vhost, state.describe(vhost), usage.messages, usage.clients)
                for vhost, usage in read_usage(self._row.adapter()).items()
            ]
            status = {"finished": False, "vhosts": [asdict(row) for row in rows]}
            text = format_status(rows)
        self.stdout.write(json.dumps(status) if self._options.json else replace_unprintable(f"\n{text}"))

    def _roll_back(self) -> None:
        vhosts = self._vhosts or list(MigrationState(self._row).latest)
        with ExpiryRenewer() as renewer:  # The plan and the prompt can outlast a short x-expires.
            renewer.renew(list_expiring_queues(embedded_row().adapter(), vhosts))
            operation = self._run(ROLL_BACK, {"vhost": self._options.vhost})
            # Resuming the rollback of one virtual host does not roll back the others.
            while StepScope.of(operation).vhost and not self._vhosts:
                operation = self._run(ROLL_BACK, {})

    def _migrate(self) -> None:
        if self._options.vhost:
            self._vhosts = linked_vhosts(self._row.adapter(), self._options.vhost)
        vhosts = self._vhosts or list(read_usage(self._row.adapter()))
        with (
            ExpiryRenewer() as renewer
        ):  # The assessment, the plans and the prompts can outlast a short x-expires.
            renewer.renew(list_expiring_queues(self._row.adapter(), vhosts))
            self._prepare_and_migrate(vhosts, renewer)

    def _prepare_and_migrate(self, vhosts: Sequence[str], renewer: ExpiryRenewer) -> None:
        state = MigrationState(self._row)
        if not state.prepared.issuperset(vhosts):
            if self._assess(embedded_row()).unavailable_reason:
                raise CommandError("The embedded cluster is not running. Start it with 'mqconsole run'.")
            self._run(PREPARE, {"vhosts": self._vhosts, "ignore_blockers": self._options.ignore_blockers})
        pending = sorted(vhosts, key=lambda name: state.find_open(MIGRATE, name) is None)
        while pending:
            vhost = pending.pop(0)
            # Virtual hosts that links connect migrate together, and a client can return to RabbitMQ.
            usage = read_usage(self._row.adapter()).get(vhost)
            # The usage omits streams and links, so a virtual host that the user has named always runs.
            is_due = vhost == self._options.vhost or not MigrationState(self._row).is_migrated(vhost)
            if usage and (is_due or usage.messages != 0 or usage.clients):
                self._run(MIGRATE, {"vhost": vhost})
                if pending:  # Their queues may have received messages meanwhile.
                    renewer.renew(list_expiring_queues(self._row.adapter(), pending))

    def _run(self, name: str, values: Mapping[str, Any]) -> Operation:
        """Resume the open operation of type ``name``, or else confirm a new one, and run it to its end."""
        operation = MigrationState(self._row).find_open(name, values.get("vhost"))
        if operation and self._options.accept_risk:  # An earlier acceptance covers only the earlier plan.
            self._print(
                f"To accept further risks, operation {operation.pk} will be canceled and planned again."
            )
            self._ask()
            worker.cancel(operation)  # Its parameters cannot change, and its successor continues the work.
            run_operation(operation, self)
            operation = None
        if operation:
            self._print(f"Resuming operation {operation.pk}, {operation.title}.")
            self._save_cluster()
            worker.resume(operation)
        else:
            operation = self._confirm(name, values)
        run_operation(operation, self)
        self._row.refresh_from_db()  # The first migration adds the secret for paused links.
        self._stored_settings = self._row.settings
        # The definitions that a preparation leaves out are blockers that the user has chosen to ignore.
        if (name, operation.state) != (PREPARE, Operation.State.PARTIAL):
            raise_unless_done(operation)
        if name != FINISH:
            self._print(operation.step)
        return operation

    def _confirm(self, name: str, values: Mapping[str, Any]) -> Operation:
        kind = OPERATION_TYPES[name]
        params = parse_parameters(kind, values).replace(accept_risks=self._options.accept_risk)
        plan = kind.plan(self._row, self._row.adapter(), params)
        if plan.refusal:
            raise CommandError(plan.refusal)
        # The assessment has shown the other lines of a preparation.
        text = "\n".join(plan.lines[:2]) if name == PREPARE else format_plan(plan)
        self._print(f"\nNext step: {kind.title}\n{_format_list(text.splitlines())}")
        if self._row.settings != self._stored_settings:
            self._print(_format_list([f"The console will store the login of {self._row.settings['user']}."]))
        self._ask()
        self._save_cluster()
        return runner.confirm(kind, self._row, plan)

    def _ask(self) -> None:
        """Raise ``NotConfirmed`` unless the user confirms the step that was printed last."""
        if self._options.yes:
            return
        if not sys.stdin.isatty() or input("Continue? [y/N] ").strip().lower() not in ("y", "yes"):
            self._print("This step was not run. To run it without a prompt, add --yes.")
            raise NotConfirmed

    def _save_cluster(self) -> None:
        row = self._row
        if row.settings != self._stored_settings:
            row.slug = row.slug or unique_slug(row.name)
            row.save()
            self._stored_settings = row.settings

    def _print(self, text: str) -> None:
        """Write text for the user, where it does not mix with JSON."""
        (self.stderr if self._options.json else self.stdout).write(replace_unprintable(text), str)


def _format_list(items: Iterable[str], indent: str = "  ", marker: str = "- ") -> str:
    wrapper = textwrap.TextWrapper(
        LINE_WIDTH, indent + marker, indent + "  ", break_long_words=False, break_on_hyphens=False
    )
    return "\n".join(map(wrapper.fill, items))


def format_assessment(assessment: Assessment) -> str:
    counts = ", ".join(f"{name}: {number(count)}" for name, count in assessment.counts.items())
    lines = [f"RabbitMQ {assessment.version} ({counts})"]
    if assessment.unavailable_reason:
        lines.append("The embedded cluster is not running, so this compares RabbitMQ with its settings.")
    for level, heading in HEADINGS.items():
        findings = assessment.at_level(level)
        lines += ["", f"{heading}{'' if findings else ': nothing'}"]
        for finding in findings:
            lines.append(_format_list([finding.text]))
            if names := finding.objects:
                lines.append(_format_list([format_names(names, MAX_LISTED_OBJECTS)], "    ", "> "))
    return "\n".join(lines)


def format_status(rows: Sequence[VHostStatus]) -> str:
    lines = [
        f"{row.vhost}: {row.state}. On RabbitMQ: {plurals.messages(row.messages)}, clients: "
        f"{format_names(row.clients) or 'none'}"
        for row in rows
    ]
    is_complete = all(row.state == "migrated" and row.messages == 0 and not row.clients for row in rows)
    hint = (
        "--finish. Until then, --roll-back returns to RabbitMQ."
        if is_complete
        else "run the command without options. --finish needs all virtual hosts migrated, also unused ones."
    )
    return f"Virtual hosts\n{_format_list(lines)}\nNext step: {hint}"
