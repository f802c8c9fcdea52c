"""Base classes and helpers for management commands that run operations on a cluster."""

from __future__ import annotations

import json
import os
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from django.core.management.base import BaseCommand, CommandError

from brokers.backup_storage.selection import Selection, build_selection
from brokers.domain.errors import ClusterError
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import BackgroundOperation, OperationType, Plan
from brokers.framework.operations.filters import filter_lines
from brokers.framework.operations.parameters import Parameters, parse_parameters
from brokers.framework.operations.risks import describe_effects
from brokers.framework.operations.selection import MessageParameters, parse_headers
from brokers.framework.operations.stored_plan import StoredPlan
from brokers.management.handlers import DEST_PREFIX, Options, run_handler, set_handler, without_info_logs
from brokers.management.interruption import (
    DEFAULT_CLUSTER,
    Interrupted,
    describe_controls,
    is_resumable,
    run_interruptibly,
)
from brokers.management.options import add_parameter_options, parse_time, read_parameter_options
from brokers.management.subcommands import Subcommands
from brokers.models import Cluster, Operation
from brokers.system.secret_url import SecretUrl

PROGRESS_BAR_WIDTH: Final = 30
PARTIAL_EXIT_STATUS: Final = 3


@dataclass(frozen=True, kw_only=True)
class ClusterOptions(Options):
    """The options of every ``ClusterCommand``."""

    cluster: str
    json: bool


@dataclass(frozen=True, kw_only=True)
class RunOptions(ClusterOptions):
    """The options of ``add_run_options``."""

    dry_run: bool
    reason: str = ""
    rate: int | None = None


@dataclass(frozen=True, kw_only=True)
class QueueOptions(RunOptions):
    """The options of every ``QueueCommand``."""

    vhost: str


@dataclass(frozen=True, kw_only=True)
class SelectionOptions(Options):
    """The options of ``add_selection_options``."""

    header: list[str]

    def parse_headers(self) -> dict[str, str]:
        return parse_headers("\n".join(self.header))


@dataclass(frozen=True, kw_only=True)
class BackupSelectionOptions(Options):
    """The options of ``add_backup_selection_options``."""

    queue: list[list[str]] | None
    delayed: list[list[str]] | None

    @property
    def selection(self) -> Selection:
        return build_selection(self.queue, self.delayed)


class ClusterCommand(BaseCommand):
    """A command that acts on one cluster. It asks for no confirmation, and exits with status 1 on failure."""

    requires_system_checks = ()

    def __init_subclass__(cls) -> None:
        cls.help = cls.__doc__ or ""

    def add_arguments(self, parser: ArgumentParser) -> None:
        _add_cluster_options(parser)
        parser.set_defaults(cluster=DEFAULT_CLUSTER)

    @staticmethod
    def add_subcommands(
        parser: ArgumentParser, *, metavar: str = "SUBCOMMAND", required: bool = True
    ) -> Subcommands:
        """Add subcommands that share ``--cluster`` and ``--json``. Call this instead of ``add_arguments``."""
        subcommands = Subcommands(parser, _add_cluster_options, metavar=metavar, required=required)
        parser.set_defaults(cluster=DEFAULT_CLUSTER)
        return subcommands

    def handle(self, *args: Any, **options: Any) -> None:
        with without_info_logs():
            run_handler(options)

    def set_cluster_handler[ClusterOptionsT: ClusterOptions](
        self,
        parser: ArgumentParser,
        options_class: type[ClusterOptionsT],
        run: Callable[[Cluster, ClusterOptionsT], None],
    ) -> None:
        """Like ``set_handler``, for a handler that runs in ``use_cluster`` with the cluster of ``--cluster``."""

        def run_on_cluster(options: ClusterOptionsT) -> None:
            with self.use_cluster(options.cluster) as cluster:
                run(cluster, options)

        set_handler(parser, options_class, run_on_cluster)

    @contextmanager
    def use_cluster(self, slug: str) -> Iterator[Cluster]:
        """Yield the cluster ``slug``. A ``ClusterError`` or ``ValueError`` is reported without a traceback."""
        cluster = Cluster.objects.filter(slug=slug).first()
        if cluster is None:
            slugs = ", ".join(Cluster.objects.values_list("slug", flat=True)) or "none"
            raise CommandError(f"Cluster {slug!r} does not exist. Available clusters: {slugs}.")
        try:
            yield cluster
        except runner.AlreadyInProgress as error:
            message = str(error)
            operation = error.operation
            if operation is not None and is_resumable(operation):
                message += f"\nOperation {operation.pk} is {operation.state}. {describe_controls(operation)}"
            raise CommandError(message) from error
        except (ValueError, ClusterError) as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            raise Interrupted("The command was stopped.") from None

    def confirm_or_preview[P: Parameters](
        self,
        kind: OperationType[P, Any],
        cluster: Cluster,
        params: P,
        options: RunOptions,
        json_keys: Sequence[str] = (),
    ) -> Operation | None:
        """Plan an operation and return it confirmed, or print the plan and return None for ``--dry-run``.

        ``json_keys`` are the resolved parameters (or ``lines`` and ``warnings``) that ``--dry-run --json`` prints.
        Raises ``CommandError`` if the plan is rejected.
        """
        rate = options.rate or None
        if rate is not None and rate < 0:
            raise CommandError(f"--rate must not be negative, but is {rate}.")
        plan = kind.plan(cluster, cluster.adapter(), params)
        if plan.refusal:
            if options.dry_run and plan.risks and not options.json:
                self.stdout.write(format_plan(plan))
            raise CommandError(plan.refusal)
        if not options.dry_run:
            operation = runner.confirm(kind, cluster, plan, reason=options.reason, rate=rate)
            print_notices(self, operation)
            return operation
        if options.json and json_keys:
            values = {**plan.params.model_dump(), "lines": plan.lines, "warnings": plan.warnings}
            self.stdout.write(json.dumps({key: values[key] for key in json_keys}))
        else:
            self.stdout.write(format_plan(plan))
        return None


class QueueCommand(ClusterCommand):
    """A command that acts on the messages of one queue. Subclasses add the positional argument ``queue``."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("--vhost", default="/", help="virtual host (default: /)")
        add_run_options(parser, rate_unit="messages")

    @staticmethod
    def queue_parameters[P: Parameters](
        kind: OperationType[P, Any], options: QueueOptions, queue: str, /, **values: object
    ) -> P:
        """Return the validated parameters for ``queue`` in the virtual host of ``--vhost``."""
        return parameters_from_options(kind, options, vhost=options.vhost, name=queue, **values)


def parameters_from_options[P: Parameters](
    kind: OperationType[P, Any], options: Options, **values: object
) -> P:
    """Validate the options from ``add_parameter_options``, plus public ``values``. Raises ``ValueError``."""
    return parse_parameters(kind, read_parameter_options(kind.parameter_model, options) | values)


def _add_cluster_options(parser: ArgumentParser) -> None:
    parser.add_argument("--cluster", metavar="SLUG", help=f"slug of the cluster (default: {DEFAULT_CLUSTER})")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")


def add_run_options(parser: ArgumentParser, rate_unit: str = "") -> None:
    """Add the options that ``confirm_or_preview`` reads. ``--rate`` is added only with a ``rate_unit``."""
    parser.add_argument("--dry-run", action="store_true", help="show the plan without running it")
    parser.add_argument("--reason", default="", metavar="TEXT", help="reason to record in the audit log")
    if rate_unit:
        parser.add_argument("--rate", type=int, metavar="N", help=f"max {rate_unit} per second")


def add_backup_selection_options(parser: ArgumentParser) -> None:
    """Add ``--queue`` and ``--delayed``, which select the contents of a backup or a restore."""
    parser.add_argument(
        "--queue", action="append", nargs=2, metavar=("VHOST", "NAME"), help="only this queue (repeatable)"
    )
    parser.add_argument(
        "--delayed",
        action="append",
        nargs=2,
        metavar=("VHOST", "EXCHANGE"),
        help="only the messages in this delayed exchange, in addition to any --queue (repeatable)",
    )


def format_plan(plan: Plan) -> str:
    """Return an operation's planned steps, warnings and risks as text, one per line."""
    risks = [f"Risk of {risk.type}: {risk.text}" for risk in plan.risks]
    lines = (*filter_lines(plan.filters, with_content=True), *plan.lines, *plan.warnings, *risks)
    return "\n".join((*lines, f"Effects: {'; '.join(describe_effects(plan.effects)) or 'none'}"))


def run_and_report(command: BaseCommand, operation: Operation, as_json: bool) -> None:
    """Run ``operation`` in this process and print its result. Raises ``CommandError`` unless it succeeds."""
    run_operation(operation, command)
    print_result(command, operation, as_json)


def run_operation(operation: Operation, command: BaseCommand | None = None) -> None:
    """Run a confirmed operation in this process until it ends, successfully or not. Raises ``Interrupted``.

    With a ``command``, write the operation's instructions to its standard error, or a progress bar on a terminal.
    """
    kind = OPERATION_TYPES[operation.kind]
    if not isinstance(kind, BackgroundOperation):
        try:
            runner.run(operation)
        except KeyboardInterrupt:
            raise Interrupted(operation.error or "The command was stopped.") from None
        return
    has_instructions = kind.has_instructions
    has_progress_bar = command is not None and command.stderr.isatty() and not has_instructions
    last_step = ""

    def show_progress(current: Operation) -> None:
        nonlocal last_step
        if command is None:
            return
        if has_instructions and current.state in Operation.OPEN_STATES and current.step != last_step:
            last_step = current.step
            command.stderr.write(last_step or f"The operation is {current.state}.", str)
        if has_progress_bar:
            bar = ("#" * (PROGRESS_BAR_WIDTH * current.progress // 100)).ljust(PROGRESS_BAR_WIDTH, ".")
            command.stderr.write(f"\r[{bar}] {current.progress:3} % {current.step[:60]:60}", ending="")

    try:
        run_interruptibly(kind, operation, show_progress)
    finally:
        if command is not None and has_progress_bar:
            command.stderr.write("")


def print_result(command: BaseCommand, operation: Operation, as_json: bool, **extra_json: Any) -> None:
    """Print the outcome of an operation. Raises ``CommandError`` if it failed or is partial."""
    if as_json:
        outcome = {"operation": operation.pk, "state": operation.state, "error": operation.error}
        command.stdout.write(
            json.dumps({**outcome, **operation.result, **operation.secret_result, **extra_json})
        )
    raise_unless_done(operation)
    if not as_json:
        command.stdout.write("\n".join((operation.step, *operation.secret_result.values())))


def raise_unless_done(operation: Operation) -> None:
    if operation.state == Operation.State.DONE:
        return
    is_partial = operation.state == Operation.State.PARTIAL
    summary = operation.step if is_partial else operation.error or f"The operation is {operation.state}."
    unlisted = [problem for problem in operation.problems if problem not in summary]
    raise CommandError("\n".join((summary, *unlisted)), returncode=PARTIAL_EXIT_STATUS if is_partial else 1)


def plan_and_run[P: Parameters](kind: OperationType[P, Any], cluster: Cluster, params: P) -> Operation:
    """Plan and run an operation. Raises ``ClusterError`` if it is rejected, ``CommandError`` if it fails."""
    operation = runner.plan_and_confirm(kind, cluster, params)
    run_operation(operation)
    raise_unless_done(operation)
    return operation


def add_risk_option(parser: ArgumentParser, help_text: str) -> None:
    parser.add_argument("--accept-risk", action="append", default=[], choices=["loss"], help=help_text)


def print_notices(command: BaseCommand, operation: Operation) -> None:
    """Print the accepted risks and the warnings of a plan that the user has not seen."""
    plan = StoredPlan.load(operation.plan)
    for text in (*(risk.text for risk in plan.risks), *plan.warnings):
        command.stderr.write(f"Warning: {text}")


def add_selection_options(
    parser: ArgumentParser, model: type[MessageParameters], exclude: Sequence[str] = (), **flags: str
) -> None:
    """Add the options of ``model``, with times in ISO 8601 and a repeatable ``--header``."""
    times = ("since", "before", "settled_since", "settled_before", "due_since", "due_before")
    add_parameter_options(
        parser,
        model,
        exclude=("vhost", "name", *times, "headers", *exclude),
        flags=flags,
    )
    add_time = partial(parser.add_argument, type=parse_time, metavar="TIME")
    if "settled_since" in model.public_fields():
        add_time(
            "--settled-since",
            dest=DEST_PREFIX + "settled_since",
            help="only messages that left the queue since",
        )
        add_time(
            "--settled-before",
            dest=DEST_PREFIX + "settled_before",
            help="only messages that left the queue before",
        )
    add_time("--since", dest=DEST_PREFIX + "since", help="only messages from this time on (ISO 8601, UTC)")
    add_time("--before", dest=DEST_PREFIX + "before", help="only messages before this time")
    add_time(
        "--due-since", dest=DEST_PREFIX + "due_since", help="only scheduled messages due from this time on"
    )
    add_time(
        "--due-before", dest=DEST_PREFIX + "due_before", help="only scheduled messages due before this time"
    )
    if "until" not in model.model_fields:
        add_time("--until", dest=DEST_PREFIX + "before", help="the former name of --before")
    help_text = "only messages with this header (repeatable; all must match)"
    parser.add_argument("--header", action="append", default=[], metavar="NAME=VALUE", help=help_text)


def add_time_option(parser: ArgumentParser, flag: str, help_text: str) -> None:
    parser.add_argument(flag, type=parse_time, metavar="TIME", help=help_text)


def store_location(text: str) -> str:
    """Return a URL unchanged and a path as an absolute path, because other processes read it later."""
    if "://" in text and str(url := SecretUrl(text, "path")) != text:  # Operations store and display it.
        raise CommandError(f"Remove the credentials from {url}. Set them in MQ_BACKUPS or FSSPEC_ variables.")
    return os.path.abspath(os.path.expanduser(text)) if text and "://" not in text else text
