"""``mqconsole operate``: one subcommand for each operation, with options derived from its parameter model."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from dataclasses import dataclass
from typing import Final

from django.core.management.base import CommandError

from brokers.framework.operations import OPERATION_TYPES, worker
from brokers.framework.operations.base import BackgroundOperation, with_secret
from brokers.management.common import (
    ClusterCommand,
    ClusterOptions,
    RunOptions,
    add_run_options,
    parameters_from_options,
    print_result,
    run_and_report,
    run_operation,
)
from brokers.management.handlers import set_handler
from brokers.management.interruption import is_resumable
from brokers.management.options import add_parameter_options
from brokers.models import Cluster, Operation

FLAG_OVERRIDES: Final = {"reason": "--close-reason", "addresses": "--address"}
"""Option names for parameters that collide with this command's own options, or have no regular singular."""


@dataclass(frozen=True, kw_only=True)
class ControlOptions(ClusterOptions):
    resume_id: int | None
    cancel_id: int | None


@dataclass(frozen=True, kw_only=True)
class OperationOptions(ControlOptions, RunOptions):
    action: str


class Command(ClusterCommand):
    """Run one of the console's operations, without asking for confirmation. Exits with status 1 if the
    operation is rejected or fails, and with status 3 if it is only partially completed.
    """

    def add_arguments(self, parser: ArgumentParser) -> None:
        subcommands = self.add_subcommands(parser, metavar="OPERATION", required=False)
        control = parser.add_mutually_exclusive_group()
        control.add_argument(
            "--resume",
            dest="resume_id",
            type=int,
            metavar="ID",
            help="resume a paused operation, and wait for it",
        )
        control.add_argument(
            "--cancel", dest="cancel_id", type=int, metavar="ID", help="cancel an unfinished operation"
        )
        set_handler(parser, ControlOptions, self._control)
        for name in _titles():
            kind = OPERATION_TYPES[name]
            subparser = subcommands.add(name, _summary(type(kind)))
            # The singular of ``groups`` would collide with the parameter ``group``.
            flags = {"groups": "--cause"} if "group" in kind.parameter_model.model_fields else {}
            add_parameter_options(subparser, kind.parameter_model, flags=FLAG_OVERRIDES | flags)
            add_run_options(subparser, rate_unit=kind.unit if isinstance(kind, BackgroundOperation) else "")
            set_handler(subparser, OperationOptions, self._run)

    def _control(self, options: ControlOptions) -> None:
        """Resume or cancel an operation in this process, so that neither needs the console's worker."""
        if options.resume_id is not None:
            with self.use_cluster(options.cluster) as cluster:
                self._resume(_get_resumable(cluster, options.resume_id), options.json)
        elif options.cancel_id is not None:
            with self.use_cluster(options.cluster) as cluster:
                self._cancel(_get_resumable(cluster, options.cancel_id), options.json)
        else:
            self._list()

    def _list(self) -> None:
        titles = _titles()
        width = max(map(len, titles))
        for name, title in titles.items():
            self.stdout.write(f"{name:{width}}  {title}")
        self.stdout.write("\nRun 'mqconsole operate OPERATION --help' for the options of an operation.")

    def _run(self, options: OperationOptions) -> None:
        if options.resume_id is not None or options.cancel_id is not None:
            raise CommandError(f"--resume and --cancel cannot be combined with {options.action}.")
        kind = OPERATION_TYPES[options.action]
        with self.use_cluster(options.cluster) as cluster:
            params = parameters_from_options(kind, options)
            operation = self.confirm_or_preview(kind, cluster, params, options)
            if operation is not None:
                with with_secret(params.reveal_secret()):
                    run_and_report(self, operation, options.json)

    def _resume(self, operation: Operation, as_json: bool) -> None:
        # It runs in this process, whose environment can differ from a worker's.
        worker.resume(operation, dispatch=False)
        self.stderr.write(f"Resuming operation {operation.pk} ({operation.title}).", str)
        run_and_report(self, operation, as_json)

    def _cancel(self, operation: Operation, as_json: bool) -> None:
        worker.cancel(operation)
        run_operation(operation, self)  # An interrupted step must be rolled back.
        if operation.state != Operation.State.CANCELLED:
            print_result(self, operation, as_json)
        elif as_json:
            self.stdout.write(
                json.dumps({"operation": operation.pk, "state": operation.state, "error": operation.error})
            )
        else:
            self.stdout.write(
                f"Canceled operation {operation.pk} ({operation.title}). Completed work is not undone."
            )


def _get_resumable(cluster: Cluster, pk: int) -> Operation:
    operation = cluster.operations.filter(pk=pk).first()
    if operation is None:
        raise CommandError(f"Cluster {cluster.slug!r} has no operation {pk}. Check the ID and --cluster.")
    if not is_resumable(operation):
        raise CommandError(f"Operation {pk} ({operation.state}) has ended or does not run in the background.")
    return operation


def _titles() -> dict[str, str]:
    return {name: str(kind.title) for name, kind in OPERATION_TYPES.items() if kind.public}


def _summary(operation_class: type) -> str:
    """Return the first sentence of the class's docstring, in argparse's style."""
    sentence = (operation_class.__doc__ or "").partition("\n")[0].partition(". ")[0].removesuffix(".")
    return sentence[:1].lower() + sentence[1:].replace("``", "")
