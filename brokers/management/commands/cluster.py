"""``mqconsole cluster``: manage the broker without the console."""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from brokers.embedded.engine.config import ClusterConfig, ConfigError, normalize_host
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError, to_builtins
from brokers.embedded.engine.control.waits import SITE_HELD
from brokers.embedded.engine.credentials import Credential
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.supervisor import http_api
from brokers.embedded.supervisor.attach import attach, is_attached
from brokers.embedded.supervisor.background import start_in_background, stop_in_background
from brokers.embedded.supervisor.daemon import run_nodes
from brokers.embedded.supervisor.diagnosis import diagnose
from brokers.embedded.supervisor.forced_recovery import RecoveryFailed, new_report, recover
from brokers.embedded.supervisor.rotation import CREDENTIALS, RotationFailed, rotate
from brokers.management import lifecycle
from brokers.management.cluster_status import StatusReport
from brokers.management.handlers import run_handler, set_handler
from brokers.management.lifecycle import DataOptions
from brokers.management.standalone import CommandError, StandaloneCommand
from brokers.system.environment import env

EXIT_NOT_RUNNING = 3
"""Exit status of ``status`` when no node responds, as the LSB specifies for init scripts."""
EXIT_NO_MAJORITY = 2
"""Exit status of ``status`` when nodes respond, but the cluster or a queue has no majority."""
EXIT_DATA_LOSS = 4
"""Exit status of ``status`` when a replica needs a record that has no intact copy."""
EXIT_AWAITING_STANDBY = 5
"""Exit status of ``status`` when the primary holds messages until its standby responds."""


@dataclass(frozen=True, kw_only=True)
class LayoutOptions(DataOptions):
    nodes: int | None
    amqp_port: int | None


@dataclass(frozen=True, kw_only=True)
class RunNodesOptions(LayoutOptions):
    join: str | None


@dataclass(frozen=True, kw_only=True)
class StatusOptions(DataOptions):
    json: bool


@dataclass(frozen=True, kw_only=True)
class ShrinkOptions(DataOptions):
    keep: list[str]


@dataclass(frozen=True, kw_only=True)
class RecoverOptions(DataOptions):
    lost: list[str]
    yes: bool


@dataclass(frozen=True, kw_only=True)
class SalvageOptions(DataOptions):
    name: str
    vhost: str
    delayed: bool
    force: bool
    yes: bool


@dataclass(frozen=True, kw_only=True)
class RotateOptions(DataOptions):
    credential: str


class Command(StandaloneCommand):
    """Manage the broker on this machine, without the console and without a database."""

    def add_arguments(self, parser: ArgumentParser) -> None:
        subcommands = lifecycle.create_subcommands(parser, self.home)
        start = subcommands.add("start", "start the nodes in the background and wait for a quorum")
        _add_layout_options(start)
        set_handler(start, LayoutOptions, self._start)

        stop = subcommands.add("stop", "stop the nodes that run in the background")
        set_handler(stop, DataOptions, self._stop)

        status = subcommands.add(
            "status",
            "show the nodes and queues",
            f"Exits with status {EXIT_NO_MAJORITY} if the cluster or a queue has no majority, with status "
            f"{EXIT_NOT_RUNNING} if no node responds, with status {EXIT_DATA_LOSS} on data loss, and with status "
            f"{EXIT_AWAITING_STANDBY} if the site waits for its standby.",
        )
        status.add_argument("--json", action="store_true", help="print the result as JSON")
        set_handler(status, StatusOptions, self._status)

        run = subcommands.add("run", "run the nodes in the foreground until Ctrl-C")
        _add_layout_options(run)
        run.add_argument(
            "--join",
            metavar="INVITATION",
            help="join a cluster with an invitation from 'cluster invite'; '-' reads it from standard input, "
            "which keeps it out of the process list",
        )
        set_handler(run, RunNodesOptions, self._run_nodes)

        invite = subcommands.add("invite", "print the command that adds another machine to the cluster")
        set_handler(invite, DataOptions, self._invite)

        lifecycle.add_subcommands(subcommands)

        shrink = subcommands.add(
            "shrink",
            "permanently remove all other machines, after moving their replicas",
            "If it is interrupted, run it again.",
        )
        shrink.add_argument(
            "--keep", nargs="+", required=True, metavar="HOST", help="the MQ_HOST of each machine that stays"
        )
        set_handler(shrink, ShrinkOptions, self._shrink)

        recovery = subcommands.add("recover", "resume after a majority of the nodes or of their data is lost")
        recovery.add_argument(
            "--lost",
            nargs="+",
            default=[],
            metavar="NODE",
            help="nodes whose data is permanently lost (omit if all nodes run)",
        )
        recovery.add_argument(
            "--yes",
            action="store_true",
            help="run the recovery instead of only showing the possible data loss",
        )
        set_handler(recovery, RecoverOptions, self._recover)

        scan = subcommands.add("scan", "start a disk scan on this machine's nodes")
        set_handler(scan, DataOptions, self._scan)

        salvage = subcommands.add("salvage", "rebuild a queue that is fenced for data loss")
        salvage.add_argument("name", metavar="QUEUE", help="name of the queue")
        salvage.add_argument("--vhost", default="/", help="its virtual host (default: /)")
        salvage.add_argument("--delayed", action="store_true", help="QUEUE is a delayed exchange")
        salvage.add_argument(
            "--force", action="store_true", help="do not wait for an unreachable minority of the replicas"
        )
        salvage.add_argument("--yes", action="store_true", help="accept the loss instead of only showing it")
        set_handler(salvage, SalvageOptions, self._salvage)

        rotation = subcommands.add("rotate", "replace a credential on all running nodes")
        rotation.add_argument(
            "credential",
            choices=CREDENTIALS,
            help="the cluster secret, the certificates of all machines, or the console's broker password",
        )
        set_handler(rotation, RotateOptions, self._rotate)

    def handle(self, *args: Any, **options: Any) -> None:
        try:
            run_handler(options)
        except ControlError as error:
            raise CommandError(error.text) from error
        except (RecoveryFailed, RotationFailed) as error:
            raise CommandError(str(error)) from error

    def _run_nodes(self, options: RunNodesOptions) -> None:
        invitation = sys.stdin.readline() if options.join == "-" else options.join
        run_nodes(options.home, *_layout(options), invitation, self.stdout.write)

    def _stop(self, options: DataOptions) -> None:
        stopped = stop_in_background(options.home)
        self.stdout.write(
            "The cluster has stopped." if stopped else f"No cluster is running in {options.home}."
        )

    def _recover(self, options: RecoverOptions) -> None:
        recover(options.home, options.lost, options.yes, self.stdout.write)

    def _rotate(self, options: RotateOptions) -> None:
        rotate(options.home, Credential(options.credential), self.stdout.write)

    def _invite(self, options: DataOptions) -> None:
        from brokers.text.installation import format_join_command  # Needs Django's settings.

        config = ClusterConfig.load(options.home)
        control = ControlClient.from_config(config)
        local_node = next((node.name for node in config.local_nodes), None)
        invitation = control.send(api.Invite(new_report(config)), node=local_node).invitation
        self.stdout.write(
            f"Run this command on the new machine within one hour:\n\n  {format_join_command(invitation)}\n"
        )

    def _shrink(self, options: ShrinkOptions) -> None:
        # Only this subcommand needs the console's apps, which are slow to load. It does not use the database.
        import django

        django.setup()
        from brokers.adapters.embedded.cluster import EmbeddedCluster
        from brokers.domain.errors import ClusterError
        from brokers.features.nodes.operations.shrink import shrink

        home = options.home
        has_nodes = ClusterConfig.path(home).exists() and not is_attached(home)
        config = attach(home) if env.MQ_PEERS and not has_nodes else ClusterConfig.load(home)
        hosts = {normalize_host(host) for host in options.keep}
        audit = partial(_audit_removal, config, hosts)
        try:
            shrink(EmbeddedCluster(home), hosts, config.host, self.stdout.write, audit)
        except ClusterError as error:
            raise CommandError(str(error)) from error

    def _scan(self, options: DataOptions) -> None:
        config = ClusterConfig.load(options.home)
        for node in config.local_nodes:
            ControlClient.from_config(config).send(api.StartDiskScan(), node=node.name)
            self.stdout.write(f"Started the disk scan of {node.name}.")

    def _salvage(self, options: SalvageOptions) -> None:
        # Like ``shrink``, this loads the console's apps but does not use the database.
        import django

        django.setup()
        from brokers.adapters.embedded.cluster import EmbeddedCluster
        from brokers.domain.errors import ClusterError
        from brokers.features.nodes.operations.disk_damage import SalvageQueue, plan_salvage
        from brokers.framework.operations.verification import verify_outcome

        kind = SalvageQueue()
        cluster = EmbeddedCluster(options.home)
        params = kind.load(
            {"vhost": options.vhost, "name": options.name, "delayed": options.delayed, "force": options.force}
        )
        try:
            plan = plan_salvage(cluster, params)
            self.stdout.write("\n".join((*plan.lines, *plan.warnings, *(risk.text for risk in plan.risks))))
            if not options.yes:
                self.stdout.write(
                    "Nothing was changed. To accept the loss, run this command again with --yes."
                )
                return
            outcome = verify_outcome(kind, cluster, params, kind.run(cluster, params, lambda *_: None))
        except ClusterError as error:
            raise CommandError(str(error)) from error
        if outcome.error:
            raise CommandError(outcome.error)
        self.stdout.write(outcome.step)

    def _start(self, options: LayoutOptions) -> None:
        config = start_in_background(options.home, *_layout(options))
        try:
            snapshot = ControlClient.from_config(config).send(api.GetSnapshot(queues=False))
        except ControlError as error:
            self.stdout.write(
                f"The cluster has started. Check it with 'mqconsole cluster status': {error.text}"
            )
            return
        serving = {node.name for node in snapshot.nodes if node.running}
        listeners = []
        for node in config.local_nodes:
            if node.name in serving:
                listeners.append(f"{node.name} on {node.host}:{node.amqp}")
            else:
                self.stdout.write(
                    f"warning: {node.name} is not serving; see its log in {log_dir(options.home)}"
                )
        self.stdout.write(f"The cluster is ready: {', '.join(listeners) or 'only other machines serve'}")
        if (url := http_api.url(config)) is not None:
            self.stdout.write(f"The management API is at {url}")

    def _status(self, options: StatusOptions) -> None:
        failure = None
        try:
            config = ClusterConfig.load(options.home)
            try:
                control = ControlClient.from_config(config)
                snapshot = control.send(api.GetSnapshot())
                report = StatusReport.from_snapshot(snapshot, waiting=diagnose(control, snapshot))
            except ControlError as error:
                failure = error.text
                report = StatusReport.when_down(config)
        except ConfigError as error:
            failure = str(error)
            report = StatusReport(nodes=[], queues=[])
        self.stdout.write(
            json.dumps(to_builtins(report)) if options.json else "\n".join(report.format_lines())
        )
        if failure is not None:
            raise CommandError(failure, returncode=EXIT_NOT_RUNNING)
        if report.data_loss:
            raise CommandError(
                "Data is lost. To see what can be recovered, run 'mqconsole cluster salvage QUEUE' for a queue, "
                "or 'mqconsole cluster recover' for the metadata.",
                returncode=EXIT_DATA_LOSS,
            )
        if report.waiting:
            raise CommandError("The cluster is waiting for a majority.", returncode=EXIT_NO_MAJORITY)
        if report.awaits_standby:
            raise CommandError(SITE_HELD, returncode=EXIT_AWAITING_STANDBY)


def _audit_removal(config: ClusterConfig, keep: Collection[str], state: str, nodes: Sequence[str]) -> None:
    """Store an audit record of removing ``nodes`` on every remaining machine: the console may read any of them."""
    control = ControlClient.from_config(config)
    command = api.NoteRemoval(new_report(config, nodes=list(nodes), state=state))
    for name in (node.name for node in config.nodes if node.host in keep):
        try:
            control.send(command, node=name)
        except ControlError as error:
            raise CommandError(
                f"{name} could not store the audit report that the removal of {', '.join(nodes)} has {state}: "
                f"{error.text}. Start or upgrade {name}, and run this command again."
            ) from error


def _add_layout_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--nodes", type=int, metavar="N", help="number of nodes (default: MQ_NODES, or 3 for a new cluster)"
    )
    parser.add_argument(
        "--amqp-port",
        type=int,
        metavar="PORT",
        help="AMQP port of the first node (default: MQ_AMQP_PORT, or 5672)",
    )


def _layout(options: LayoutOptions) -> tuple[int | None, int | None, str | None]:
    """Return the number of local nodes, the first AMQP port and the address of this machine."""
    return (
        env.MQ_NODES if options.nodes is None else options.nodes,
        env.MQ_AMQP_PORT if options.amqp_port is None else options.amqp_port,
        env.MQ_HOST,
    )
