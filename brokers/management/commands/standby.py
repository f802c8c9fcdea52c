"""``mqconsole standby``: pair two sites, show their state, switch over, promote, rejoin and rehearse."""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from django.conf import settings
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError
from django.db import connection

from brokers.adapters.control.standby import SiteStatus
from brokers.domain.errors import ClusterError
from brokers.embedded.engine.config import SITE_OPERATIONS, ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.supervisor.forced_recovery import new_report
from brokers.features.readiness.locations import site_warning
from brokers.features.standby.operations.pairing import (
    ContinueAlone,
    DetachStandby,
    FollowPrimary,
    FollowResult,
    InvitationResult,
    InviteStandby,
    SetMaxLag,
)
from brokers.features.standby.operations.promotion import Promote, Switchover
from brokers.features.standby.status import describe_excluded_queues, describe_lag, status_as_json
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import RETRYABLE_ERRORS, OperationType, Plan, refuse_if, with_secret
from brokers.framework.operations.parameters import Parameters, parse_parameters
from brokers.framework.operations.verification import Outcome, verify_outcome
from brokers.management.common import (
    add_run_options,
    format_plan,
    parameters_from_options,
    run_and_report,
)
from brokers.management.handlers import Options, run_handler, set_handler
from brokers.management.interruption import DEFAULT_CLUSTER
from brokers.management.options import add_parameter_options, read_parameter_options
from brokers.management.subcommands import Subcommands
from brokers.models import Cluster, Operation
from brokers.system import clock
from brokers.text.formatting import duration

POLL_INTERVAL_S: Final = 0.5
PROGRESS_INTERVAL_S: Final = 2.0
CONTACT_TIMEOUT_S: Final = 15.0
"""Time for which ``rejoin`` waits for a restarted primary to learn of the promotion and to elect its leaders."""
REPORT_TIMEOUT_S: Final = 2.0


@dataclass(frozen=True, kw_only=True)
class SiteOptions(Options):
    json: bool
    yes: bool


@dataclass(frozen=True, kw_only=True)
class OperationOptions(SiteOptions):
    dry_run: bool
    reason: str


@dataclass(frozen=True, kw_only=True)
class FollowOptions(OperationOptions):
    invitation: str
    no_wait: bool


@dataclass(frozen=True, kw_only=True)
class MaxLagOptions(OperationOptions):
    seconds: float | None


class Command(BaseCommand):
    """Manage a standby site. These commands need only the broker, not the console. On a terminal,
    commands that change a role or end a guarantee ask for confirmation. Exits with status 1 on failure.
    """

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        subcommands = Subcommands(parser, _add_shared_options)

        def add(name: str, summary: str, kind: OperationType[Any, Any], *exclude: str) -> ArgumentParser:
            subparser = subcommands.add(name, summary)
            add_parameter_options(
                subparser, kind.parameter_model, exclude=exclude, flags={"addresses": "--address"}
            )
            add_run_options(subparser)
            return subparser

        status = subcommands.add("status", "show the role of this site and the recovery point")
        set_handler(status, SiteOptions, self.handle_status)

        invite = add("invite", "on the primary, print a one-time invitation for a standby", InviteStandby())
        set_handler(invite, OperationOptions, self.handle_invite)

        follow = add("follow", "make this empty cluster a standby", FollowPrimary(), "invitation")
        follow.add_argument("invitation", help="the output of 'invite'; '-' reads it from standard input")
        follow.add_argument("--no-wait", action="store_true", help="do not wait for the first sync")
        set_handler(follow, FollowOptions, self.handle_follow)

        switchover = add(
            "switchover", "reverse the roles of the sites without losing a message", Switchover()
        )
        set_handler(switchover, OperationOptions, self.handle_switchover)

        promote = add("promote", "make this standby the primary without the other site", Promote())
        set_handler(promote, OperationOptions, self.handle_promote)

        # These need the console's database. ``mqconsole.cli`` loads the console only for them.
        for name, summary, handler in (
            (
                "rejoin",
                "make this former primary the standby, and save its stranded messages",
                self.handle_rejoin,
            ),
            ("rehearse", "promote and verify a temporary copy of this standby", self.handle_rehearse),
        ):
            if kind := OPERATION_TYPES.get(f"standby-{name}"):
                set_handler(add(name, summary, kind), OperationOptions, handler)
            else:
                subcommands.add(name, summary)

        max_lag = add("max-lag", "on the primary, set or remove the lag limit", SetMaxLag(), "max_lag")
        max_lag.add_argument("seconds", type=seconds, help="the limit, or 'off'")
        set_handler(max_lag, MaxLagOptions, self.handle_max_lag)

        continue_alone = add(
            "continue-alone", "on a waiting primary, serve without the standby", ContinueAlone()
        )
        set_handler(continue_alone, OperationOptions, self.handle_continue_alone)

        detach = add("detach", "on the primary, end the replication to the standby", DetachStandby())
        set_handler(detach, OperationOptions, self.handle_detach)

    def handle(self, *args: Any, **options: Any) -> None:
        # The row is not loaded, because the database may not exist, or may be lost with the other site.
        self.row = Cluster(slug=DEFAULT_CLUSTER, kind=Cluster.Kind.EMBEDDED)
        self.cluster = self.row.adapter()
        self._last_progress = ("", 0.0)
        self._reports: list[dict[str, Any]] = []
        try:
            run_handler(options)
        except (ValueError, ClusterError) as error:
            raise CommandError(str(error)) from error
        finally:
            self._share_reports()

    def handle_status(self, options: SiteOptions) -> None:
        status = self.cluster.standby().status()
        self.stdout.write(json.dumps(status_as_json(status)) if options.json else _format_status(status))

    def handle_invite(self, options: OperationOptions) -> None:
        if (outcome := self.run_operation(InviteStandby(), options)) is None or options.json:
            self.print_outcome(outcome, options.json)
            return
        self.stderr.write(f"{outcome.step} On the standby, run: mqconsole standby follow INVITATION", str)
        self.stdout.write(InvitationResult.load(outcome.result).invitation or "")

    def handle_follow(self, options: FollowOptions) -> None:
        invitation = options.invitation
        outcome = self.run_operation(
            FollowPrimary(), options, invitation=sys.stdin.readline() if invitation == "-" else invitation
        )
        is_standby = outcome is not None and FollowResult.load(outcome.result).role == "standby"
        if is_standby and not options.no_wait:
            self.wait_until_promotable()
        self.print_outcome(outcome, options.json)

    def handle_switchover(self, options: OperationOptions) -> None:
        self.print_outcome(self.run_operation(Switchover(), options, asks=True), options.json)

    def handle_promote(self, options: OperationOptions) -> None:
        self.print_outcome(self.run_operation(Promote(), options, asks=True), options.json)

    def handle_rejoin(self, options: OperationOptions) -> None:
        from brokers.features.standby.operations.rejoin import Rejoin, RejoinResult, temporary_obstacle

        deadline = clock.monotonic() + CONTACT_TIMEOUT_S
        while (obstacle := temporary_obstacle(self.cluster)) and clock.monotonic() < deadline:
            self.show_progress(f"Waiting: {obstacle}")
            clock.sleep(POLL_INTERVAL_S)
        operation = self.run_stored_operation(Rejoin(), options, asks=True)
        if operation is None or options.json:
            return
        if name := RejoinResult.load(operation.result).backup:
            self.stdout.write(f"To list or search these messages: mqconsole backup search {name} [QUERY]")
            self.stdout.write(
                f"To redrive them, on the active site: mqconsole restore {name} --no-definitions"
            )
        self.stdout.write("To switch back once this site is promotable: mqconsole standby switchover")

    def handle_rehearse(self, options: OperationOptions) -> None:
        self.run_stored_operation(OPERATION_TYPES["standby-rehearse"], options)

    def handle_max_lag(self, options: MaxLagOptions) -> None:
        self.print_outcome(self.run_operation(SetMaxLag(), options, max_lag=options.seconds), options.json)

    def handle_continue_alone(self, options: OperationOptions) -> None:
        self.print_outcome(self.run_operation(ContinueAlone(), options, asks=True), options.json)

    def handle_detach(self, options: OperationOptions) -> None:
        self.print_outcome(self.run_operation(DetachStandby(), options, asks=True), options.json)

    def run_operation(
        self,
        kind: OperationType[Any, Any],
        options: OperationOptions,
        *,
        asks: bool = False,
        **values: object,
    ) -> Outcome | None:
        """Plan, run, verify and audit an operation. Return None after ``--dry-run``. Raises ``CommandError``.

        With ``asks``, a user at a terminal must confirm the plan. ``values`` are parameters that are not options.
        """
        params = parse_parameters(
            kind, read_parameter_options(kind.parameter_model, options, values) | values
        )
        if (plan := self.review_plan(kind, params, options, asks=asks)) is None:
            return None
        self._audit(
            kind, options, "started", params=json.dumps(plan.params.as_json()), plan=format_plan(plan)
        )
        try:
            with with_secret(params.reveal_secret()):
                result = kind.run(self.cluster, plan.params, lambda percent, note: self.show_progress(note))
        except ClusterError as error:
            self._audit(kind, options, "failed", error=str(error))
            raise
        outcome = verify_outcome(kind, self.cluster, plan.params, result)
        if outcome.state != Operation.State.DONE:
            self._audit(kind, options, "failed", error=outcome.error or outcome.step)
            raise CommandError(outcome.error or outcome.step)
        self._audit(kind, options, "finished", result=outcome.step)
        return outcome

    def run_stored_operation(
        self, kind: OperationType[Any, Any], options: OperationOptions, *, asks: bool = False
    ) -> Operation | None:
        """Run or resume an operation that the console's database records, and print its result.

        The database is created if only the broker has ever run here. Return None after ``--dry-run``.
        """
        if connection.vendor == "sqlite" and not Path(connection.settings_dict["NAME"]).exists():
            self.stderr.write("Creating the console's database, which records this operation.", str)
            call_command("migrate", verbosity=0)
        self.row = Cluster.objects.get(slug=DEFAULT_CLUSTER)
        operation = self.row.operations.filter(kind=kind.name, state__in=Operation.OPEN_STATES).first()
        if operation is None or options.dry_run:
            if (
                plan := self.review_plan(kind, parameters_from_options(kind, options), options, asks=asks)
            ) is None:
                return None
            operation = runner.confirm(kind, self.row, plan, reason=options.reason)
        else:
            self.stderr.write(f"Resuming operation {operation.pk}.", str)
            if operation.state == Operation.State.PAUSED:
                worker.resume(operation)
        run_and_report(self, operation, options.json)
        return operation

    def review_plan[P: Parameters](
        self, kind: OperationType[P, Any], params: P, options: OperationOptions, *, asks: bool
    ) -> Plan[P] | None:
        """Print the plan, and return it unless this is a dry run. Raises if it is refused or declined."""
        plan = kind.plan(self.row, self.cluster, params)
        refuse_if(plan.refusal)
        if options.dry_run:
            self.stdout.write(json.dumps(plan.as_json()) if options.json else format_plan(plan))
            return None
        self.stderr.write(format_plan(plan), str)
        if asks and not options.yes and sys.stdin is not None and sys.stdin.isatty():
            self.stderr.write("Continue? [y/N] ", str, ending="")
            self.stderr.flush()
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                raise CommandError("Nothing was changed.")
        return plan

    def print_outcome(self, outcome: Outcome | None, as_json: bool) -> None:
        if outcome is not None:
            result = {"state": outcome.state, **outcome.result}
            self.stdout.write(json.dumps(result) if as_json else outcome.step)

    def show_progress(self, note: str) -> None:
        """Write ``note`` to standard error, unless it is a repetition or follows another one too soon."""
        last_note, shown_at = self._last_progress
        if note != last_note and clock.monotonic() - shown_at >= PROGRESS_INTERVAL_S:
            self._last_progress = (note, clock.monotonic())
            self.stderr.write(note, str)

    def wait_until_promotable(self) -> None:
        """Show the progress of a sync until it is complete. Interrupting this does not stop the sync."""
        while True:
            try:
                status = self.cluster.standby().status()
            except RETRYABLE_ERRORS as error:
                self.show_progress(f"Waiting: {error}")
            else:
                if status.role != "standby":
                    raise CommandError(f"The sync did not finish, because this site is now {status.role}.")
                if status.promotable:
                    self.stderr.write("The sync is complete, and the standby is promotable.", str)
                    return
                progress = status.progress
                done = "Syncing"
                if progress.queues:  # The count is unknown until the primary's definitions have arrived.
                    done += f": {progress.queues - progress.behind_count:,} of {progress.queues:,} queues"
                details = (
                    *map(describe_lag, progress.behind[:3]),
                    progress.problem or progress.promotion_blocker,
                )
                self.show_progress("; ".join(filter(None, (done, *details))))
            clock.sleep(POLL_INTERVAL_S)

    def _audit(
        self, kind: OperationType[Any, Any], options: OperationOptions, state: str, **details: str
    ) -> None:
        """Save a report, which the console imports into its audit log. A full disk must not prevent a promotion."""
        config = ClusterConfig.load(settings.MQ_HOME)
        details["reason"] = options.reason
        report = new_report(config, operation=kind.name, state=state, details=details)
        self._reports.append(report)
        try:
            config.save_report(SITE_OPERATIONS, report["at"], report)
        except OSError as error:
            self.stderr.write(f"Warning: the audit record could not be saved: {error}")

    def _share_reports(self) -> None:
        """Copy the reports to the other machines, where the console may run. This is last, as they may be down."""
        if not self._reports:
            return
        config = ClusterConfig.load(settings.MQ_HOME)
        control = ControlClient.from_config(config)
        for node in (node for node in config.nodes if node not in config.local_nodes):
            try:
                for report in self._reports:
                    control.send(api.NoteSiteOperation(report), node=node.name, timeout=REPORT_TIMEOUT_S)
            except ControlError as error:
                self.stderr.write(f"Warning: {node.name} did not store the audit record: {error.text}")


def seconds(text: str) -> float | None:
    return None if text == "off" else float(text)


def _add_shared_options(parser: ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation on a terminal")


def _format_status(status: SiteStatus) -> str:
    other = status.other_site
    progress = status.progress
    serves = "yes" if status.is_active else "no"
    if status.role == "primary" and status.is_lag_enforced and not status.is_active:
        serves += ": blocked by the lag limit. If the standby is lost, 'continue-alone' resumes."
    elif status.is_in_doubt:
        serves += ", but links and unused queues wait for the standby. If it is lost, run 'continue-alone'."
    rows = [
        ("Site", status.name),
        ("Role", status.role),
        ("Epoch", str(status.epoch)),
        ("Serves clients", serves),
    ]
    if other is None:
        rows.append(("Other site", "none"))
    else:
        contact = "never" if other.last_contact_s is None else f"{duration(other.last_contact_s)} ago"
        max_lag = "none" if status.max_lag_s is None else duration(status.max_lag_s)
        if status.enforced_lag_s not in (None, status.max_lag_s):
            max_lag += f" ({status.enforced_lag_s:g} s until the standby has acknowledged that)"
        behind = f"{progress.behind_count:,}" if other.is_connected or progress.behind_count else "unknown"
        role = other.role if other.is_connected else "role unknown"
        rows += [
            ("Other site", f"{other.name} ({role}) at {', '.join(other.addresses)}"),
            ("Link", "connected" if other.is_connected else f"not connected, last contact: {contact}"),
            ("Promotable", "yes" if status.promotable else f"no: {progress.promotion_blocker}".rstrip(": ")),
            (
                "Recovery point",
                "unknown" if status.recovery_point_s is None else duration(status.recovery_point_s),
            ),
            ("", describe_excluded_queues(status)),
            ("Warning", site_warning(other)),
            (
                "Lag limit",
                max_lag + (" (not enforced yet)" if status.max_lag_s and not status.is_lag_enforced else ""),
            ),
            ("Queues behind", f"{behind} of {progress.queues:,}" if progress.queues else ""),
            *(("", describe_lag(queue)) for queue in progress.behind),
            *(("Not replicated", failure) for failure in progress.failed_definitions),
            ("Problem", progress.problem),
            (
                "Rolled back",
                f"queues retained: {status.rolled_back_queues:,}" if status.rolled_back_queues else "",
            ),
        ]
    return "\n".join(f"{label:16}{value}" for label, value in rows if value)
