"""The commands with which entry points and init jobs form a cluster. The supervisor runs most of them."""

from __future__ import annotations

import sys

from brokers.embedded.ctl.commands.health import await_startup, require_running
from brokers.embedded.ctl.errors import CommandError, ExitCode, NodeDownError, failure, invalid_arguments
from brokers.embedded.ctl.invocation import STARTUP_TIMEOUT_S, Invocation
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api, app_requests, protocol
from brokers.embedded.engine.control.app_requests import Action, AppRequest
from brokers.embedded.engine.control.protocol import ControlError
from brokers.system.environment import env


def _send(cli: Invocation, action: Action, target: str = "") -> None:
    """Send a request to the target's supervisor, which ``rabbitmq-server`` may still be starting."""
    host = cli.remote_host
    if host is None and not env.MQ_CONTAINER:
        raise failure(ExitCode.USAGE, f"{action} works only in the container image. Use 'mqconsole cluster'.")
    if host is None and "node" in cli.options and ClusterConfig.path(cli.home).exists():
        cli.require_local_node()

    def is_done() -> bool:
        try:
            client = (
                app_requests.remote_client(host, cli.join_key)
                if host
                else app_requests.local_client(cli.home)
            )
            response = app_requests.send(client, AppRequest(action, target, cli.remaining_s))
        except ControlError as error:
            if error.code == protocol.UNAVAILABLE:
                raise NodeDownError(ExitCode.UNAVAILABLE, error.text) from error
            raise
        for note in response.notes:
            print(f"{cli.requested_node}: {note}", file=sys.stderr)
        return True

    text = f"Error: unable to perform an operation on node '{cli.requested_node}'."
    cli.wait_until(is_done, CommandError(ExitCode.UNAVAILABLE, text))


@commands.add("stop_app")
def stop_app(cli: Invocation) -> None:
    """Stop the broker in a container, but keep the container's server process running."""
    cli.announce(f"Stopping rabbit application on node {cli.requested_node} ...")
    _send(cli, "stop_app")


@commands.add("start_app", timeout_s=STARTUP_TIMEOUT_S)
def start_app(cli: Invocation) -> None:
    """Start the broker after stop_app, and wait for it. Outside a container, fail unless it is running."""
    if not env.MQ_CONTAINER and cli.remote_host is None:
        cli.announce(f"Starting node {cli.node_name} ...")
        require_running(cli)
        return
    cli.announce(f"Starting node {cli.requested_node} ...")
    _send(cli, "start_app")
    await_startup(cli)


@commands.add("force_reset")
@commands.add("reset")
def reset(cli: Invocation) -> None:
    """Move the data of a stopped node aside. A member of a cluster keeps its data and its membership."""
    cli.announce(f"Resetting node {cli.requested_node} ...")
    _send(cli, "reset")


@commands.add("join_cluster", "[--disc] [--ram] <node>", timeout_s=120)
def join_cluster(cli: Invocation) -> None:
    """Join the cluster of another node, unless this node holds messages. Every node stores its data on disk."""
    seed = cli.arguments[0]
    if not (host := seed.partition("@")[2]):
        raise invalid_arguments(f"the node must be on another machine, as in rabbit@host, not {seed!r}")
    cli.announce(f"Clustering node {cli.requested_node} with {seed}")
    _send(cli, "join_cluster", host)


@commands.add("change_cluster_node_type", "<type>")
def change_cluster_node_type(cli: Invocation) -> None:
    """Accept disc or ram, and change nothing. Every node stores its data on disk."""
    if cli.arguments[0] not in ("disc", "disk", "ram"):
        raise invalid_arguments(f"the node type must be disc or ram, not {cli.arguments[0]!r}")
    cli.announce(f"Node {cli.requested_node} remains a disc node, because there are no RAM nodes.")


@commands.add("forget_cluster_node", "<node>")
def forget_cluster_node(cli: Invocation) -> None:
    """Move the replicas of a stopped node to the other nodes, and remove it from the cluster."""
    name = cli.arguments[0]
    cli.announce(f"Removing node {name} from the cluster")
    if (leaving := cli.find_member(name)) is None:
        raise failure(ExitCode.UNAVAILABLE, f"not_a_cluster_node: {name} is not a member of the cluster.")
    snapshot = cli.call(api.GetSnapshot())
    running = [node.name for node in snapshot.nodes if node.running]
    if leaving.name in running:
        raise failure(ExitCode.UNAVAILABLE, f"{name} is running. Stop it first, for example with stop_app.")
    if not snapshot.has_running_majority:
        raise failure(
            ExitCode.UNAVAILABLE,
            "The running nodes have no majority. Start the others, and remove the node on the Nodes page. If they "
            "are lost, run 'mqconsole cluster recover'.",
        )
    for queue in snapshot.queues:
        if leaving.name in queue.members:
            if spare := next((node for node in running if node not in queue.members), None):
                cli.change(api.AddReplica(spare, idempotent=True, vhost=queue.vhost, name=queue.name))
                running.append(running.pop(running.index(spare)))  # The nodes take turns.
            cli.change(api.RemoveReplica(leaving.name, idempotent=True, vhost=queue.vhost, name=queue.name))
    cli.change(api.RemoveNode(leaving.name))
