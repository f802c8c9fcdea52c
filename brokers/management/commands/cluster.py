"""``mqconsole cluster start|stop|status|run|invite|recover|rotate``: the broker alone, in the background or not."""

from __future__ import annotations

import json
import os
import sys
from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from brokers.engine.config import ClusterConfig, ConfigError
from brokers.engine.control.client import ControlClient
from brokers.engine.control.protocol import ControlError
from brokers.engine.control.rows import Node, record
from brokers.engine.core.model.topology import CONSOLE_VHOST
from brokers.engine.credentials import Credential
from brokers.shared.installation import format_join_command
from brokers.supervisor.background import start_in_background, stop_in_background
from brokers.supervisor.diagnosis import diagnose
from brokers.supervisor.forced_recovery import NotRecovered, new_report, recover
from brokers.supervisor.home import HomeError
from brokers.supervisor.keeper import run_nodes
from brokers.supervisor.rotation import CREDENTIALS, RotationFailed, rotate
from brokers.supervisor.supervisor import StartFailed

NOT_RUNNING = 3
"""The exit code of ``status`` when no node answers (as the LSB has it for services)."""
NO_MAJORITY = 2
"""The exit code of ``status`` when nodes answer, but the cluster or a queue waits for a majority."""


class Command(BaseCommand):
    """Manage the broker on this machine, without the console and without a database."""

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Options that are the same for all actions, so that they can be given in any order."""
        parser.add_argument(
            "action",
            choices=["start", "stop", "status", "run", "invite", "recover", "rotate"],
            help="start: start in the background and wait for a quorum; stop: stop the background nodes; "
            "status: show nodes and queues; run: run in the foreground; invite: print the command that "
            "adds another machine; recover: resume after a majority of the nodes or of their data is lost; "
            "rotate: replace a credential on all running nodes",
        )
        parser.add_argument(
            "credential",
            nargs="?",
            choices=CREDENTIALS,
            help="rotate: the cluster secret, the certificates of all machines, or the console's broker password",
        )
        parser.add_argument(
            "--nodes", type=int, help="number of nodes (default: MQ_NODES, or 3 for a new cluster)"
        )
        parser.add_argument("--data", type=Path, metavar="DIR", help="data directory (default: MQ_HOME)")
        parser.add_argument(
            "--amqp-port",
            type=int,
            metavar="P",
            help="AMQP port of the first node (default: MQ_AMQP_PORT, or 5672)",
        )
        parser.add_argument(
            "--join",
            metavar="INVITATION",
            help="run: join a cluster with an invitation from 'cluster invite'; '-' reads it from standard "
            "input, which keeps it out of the process list",
        )
        parser.add_argument(
            "--lost",
            nargs="+",
            default=[],
            metavar="NODE",
            help="recover: nodes whose data is permanently lost (omit if all nodes run)",
        )
        parser.add_argument(
            "--yes",
            action="store_true",
            help="recover: run the recovery instead of only showing the possible data loss",
        )
        parser.add_argument("--json", action="store_true", help="status: print the result as JSON")

    def handle(self, *args: Any, **options: Any) -> None:
        home = (options["data"] or settings.MQ_HOME).expanduser().absolute()
        if (options["action"] == "rotate") != (options["credential"] is not None):
            raise CommandError(f"'rotate', and no other action, takes a credential: {', '.join(CREDENTIALS)}")
        try:
            match options["action"]:
                case "start":
                    self._start(home, *_layout(options))
                case "run":
                    invitation = sys.stdin.readline() if options["join"] == "-" else options["join"]
                    run_nodes(home, *_layout(options), invitation, self._say)
                case "invite":
                    self._invite(home)
                case "recover":
                    recover(home, options["lost"], options["yes"], self._say)
                case "rotate":
                    rotate(home, Credential(options["credential"]), self._say)
                case "stop":
                    stopped = stop_in_background(home)
                    self.stdout.write("stopped" if stopped else f"no cluster runs in {home}")
                case "status":
                    self._status(home, options["json"])
        except (ConfigError, HomeError, NotRecovered, RotationFailed, StartFailed) as error:
            raise CommandError(str(error)) from error

    def _say(self, text: str) -> None:
        self.stdout.write(text)
        self.stdout.flush()

    def _invite(self, home: Path) -> None:
        config = ClusterConfig.load(home)
        control, params = ControlClient.from_config(config), {"report": new_report(config)}
        try:
            invitation = control.call("invite", params, node=config.here[0].name)["invitation"]
        except ControlError as error:
            raise CommandError(error.text) from error
        self.stdout.write(f"On the next machine, within an hour:\n\n  {format_join_command(invitation)}\n")

    def _start(self, home: Path, nodes: int | None, amqp_port: int | None, host: str | None) -> None:
        config = start_in_background(home, nodes, amqp_port, host)
        listeners = ", ".join(f"{node.name} on {node.host}:{node.amqp}" for node in config.here)
        self.stdout.write(f"the cluster serves: {listeners}")

    def _status(self, home: Path, as_json: bool) -> None:
        why = None
        waiting: list[str] = []
        try:
            config = ClusterConfig.load(home)
            try:
                control = ControlClient.from_config(config)
                snapshot = control.call("snapshot")
                state, waiting = _from_snapshot(snapshot), diagnose(control, snapshot)
            except ControlError as error:
                why, state = error.text, _all_down(config)
        except ConfigError as error:
            why, state = str(error), {"nodes": [], "queues": []}
        if waiting:
            state["waiting"] = waiting
        self.stdout.write(json.dumps(state) if as_json else "\n".join(_as_text(state)))
        if why is not None:
            raise CommandError(why, returncode=NOT_RUNNING)
        if waiting:
            raise CommandError("waiting for a majority", returncode=NO_MAJORITY)


def _layout(options: dict[str, Any]) -> tuple[int | None, int | None, str | None]:
    """How many nodes are to run here, on which ports, and this machine's address."""
    return (
        _chosen(options["nodes"], "MQ_NODES", settings.MQ_NODES),
        _chosen(options["amqp_port"], "MQ_AMQP_PORT", settings.MQ_AMQP_PORT),
        os.environ.get("MQ_HOST") or None,
    )


def _chosen(option: int | None, variable: str, setting: int) -> int | None:
    """The option, else what the environment says, else None: leave it as it is."""
    if option is not None:
        return option
    return setting if os.environ.get(variable) else None


def _from_snapshot(snapshot: dict[str, Any]) -> dict[str, Any]:
    def of(rows: list[dict[str, Any]], *names: str) -> list[dict[str, Any]]:
        return [{name: row[name] for name in names} for row in rows]

    listed = [row for row in snapshot["queues"] if row["vhost"] != CONSOLE_VHOST]
    queues = of(listed, "vhost", "name", "leader", "replicas", "messages")
    for queue in queues:
        queue["replicas"] = of(queue["replicas"], "node", "role", "lag")
    nodes = [{**row, "state": record(Node, row).status} for row in snapshot["nodes"]]
    state = {"nodes": of(nodes, "name", "pid", "amqp", "state"), "queues": queues}
    broken_links = [
        {"node": row["name"], "peer": peer, "relay": relay}
        for row in snapshot["nodes"]
        for peer, relay in row.get("relayed", {}).items()
        if row["name"] < peer
    ]
    return {**state, "broken_links": broken_links} if broken_links else state


def _all_down(config: ClusterConfig) -> dict[str, Any]:
    nodes = [
        {"name": node.name, "pid": None, "amqp": f"{node.host}:{node.amqp}", "state": "down"}
        for node in config.nodes
    ]
    return {"nodes": nodes, "queues": []}


def _as_text(state: dict[str, Any]) -> list[str]:
    lines = []
    for node in state["nodes"]:
        pid = f"pid {node['pid']}" if node["pid"] else ""
        lines.append(f"{node['name']:<10} {node['state']:<9} {node['amqp']:<21} {pid}")
    for queue in state["queues"]:
        replicas = ", ".join(
            f"{replica['node']} {replica['role']}" + (f" (lag {replica['lag']})" if replica["lag"] else "")
            for replica in queue["replicas"]
        )
        lines.append(
            f"queue {queue['name']!r} in {queue['vhost']!r}: {queue['messages']} messages, "
            f"leader {queue['leader'] or 'none'}; {replicas}"
        )
    lines += [
        f"{link['node']} cannot reach {link['peer']} directly; {link['relay']} relays their traffic. "
        "Check the network between them."
        for link in state.get("broken_links", ())
    ]
    if "waiting" in state:
        lines += ["", *state["waiting"]]
    return [line.rstrip() for line in lines]
