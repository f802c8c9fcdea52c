"""The commands of ``rabbitmq-upgrade`` and ``rabbitmq-queues`` that rolling restarts use."""

from __future__ import annotations

from typing import Final

from brokers.embedded.ctl.commands.health import check_failed, check_passed
from brokers.embedded.ctl.errors import CommandError, ExitCode, failure, invalid_arguments
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import Message, Table
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NO_QUORUM, ControlError
from brokers.embedded.engine.control.quorum import PlannedStop
from brokers.embedded.http_api.projection import REPLICA_COLUMNS, replica_status

_SINGLE_NODE_MESSAGE: Final = "seems to be the only one in a single node cluster"


def _find_critical_groups(cli: Invocation) -> list[str]:
    """Describe the queues, and the metadata, that would lose their quorum if the node stopped."""
    try:
        snapshot = cli.current_snapshot()
    except ControlError as error:
        if error.code != NO_QUORUM:
            raise
        return ["the cluster metadata"]
    stop = PlannedStop(snapshot.nodes, [cli.node.name])
    groups = ["the cluster metadata"] if snapshot.metadata.needs(stop) else []
    queues = filter(stop.is_critical_for_queue, snapshot.application_queues)
    return groups + [f"queue '{queue.name}' in vhost '{queue.vhost}'" for queue in queues]


def _is_single_node(cli: Invocation) -> bool:
    return len(cli.cluster_status().nodes) == 1


@commands.add("check_if_node_is_quorum_critical")
def check_if_node_is_quorum_critical(cli: Invocation) -> Message:
    """Fail if a queue or the metadata would lose its quorum without the node."""
    name = cli.node_name
    cli.announce(f"Checking if node {name} is critical for quorum of any queues/streams ...")
    if _is_single_node(cli):
        return check_passed(cli, f"Node {name} {_SINGLE_NODE_MESSAGE}, the check does not apply")
    if critical := _find_critical_groups(cli):
        raise check_failed(
            cli,
            "\n".join(f"{label} will become unavailable if node {name} stops" for label in critical),
            queues=[{"readable_name": label} for label in critical],
            message=f"Node {name} reported local queues with minimum online quorum",
        )
    return check_passed(cli, f"Node {name} reported no queues/streams with minimum quorum")


@commands.add("await_online_quorum_plus_one", timeout_s=120)
def await_online_quorum_plus_one(cli: Invocation) -> None:
    """Wait until the node can stop without any queue losing its quorum."""
    cli.announce(
        "Will wait for a quorum + 1 of nodes to be online for all quorum queues and streams "
        f"for {cli.timeout_s} seconds..."
    )
    if _is_single_node(cli):
        cli.announce(f"Target node {_SINGLE_NODE_MESSAGE}, the command does not apply")
        return
    cli.wait_until(
        lambda: not _find_critical_groups(cli),
        CommandError(
            ExitCode.UNAVAILABLE,
            f"Error: {cli.node_name} is still critical for a quorum. See check_if_node_is_quorum_critical.",
        ),
    )


@commands.add("quorum_status", "<queue>")
def quorum_status(cli: Invocation) -> Table:
    """Show the Raft state of each replica of a queue, as last reported to the node."""
    name = cli.arguments[0]
    cli.announce(f"Status of quorum queue {name} on node {cli.node_name} ...")
    queue = cli.call(api.GetQueue(vhost=cli.vhost, name=name))
    if not queue.replicated:
        raise failure(ExitCode.UNAVAILABLE, "Cannot get quorum status of a classic queue")
    if "formatter" not in cli.options:
        cli.formatter = "pretty_table"
    return Table(REPLICA_COLUMNS, replica_status(queue))


@commands.add("drain")
def drain(cli: Invocation) -> None:
    """Put the node into maintenance mode, and wait until it has transferred its leaderships."""
    name = cli.node_name
    cli.announce(
        f"Will put node {name} into maintenance mode. The node will no longer serve any client traffic!"
    )
    cli.change(api.Drain(node=cli.node.name, close_clients=True))
    cli.wait_until(
        lambda: cli.call(api.GetDrainStatus(cli.node.name)).done,
        CommandError(ExitCode.TEMPORARY_FAILURE, f"Error: {name} still leads queues. The drain continues."),
    )


@commands.add("revive")
def revive(cli: Invocation) -> None:
    """Take the node out of maintenance mode."""
    cli.announce(
        f"Will put node {cli.node_name} back into regular operating mode. "
        "The node will again serve client traffic and host primary queue replicas."
    )
    cli.change(api.Undrain(node=cli.node.name))


@commands.add("rebalance", "[<type>]")
def rebalance(cli: Invocation) -> Table:
    """Distribute the leaders of quorum queues evenly over the nodes."""
    kind = cli.arguments[0] if cli.arguments else "all"
    if kind not in ("all", "quorum"):
        raise invalid_arguments(f"the type must be all or quorum, not {kind!r}")
    cli.announce(f"Re-balancing leaders of {'all replicated' if kind == 'all' else kind} queues...")
    return _rebalance(cli)


@commands.add("post_upgrade")
def post_upgrade(cli: Invocation) -> Table:
    """Rebalance the leaders of quorum queues after an upgrade."""
    cli.announce("Executing post upgrade tasks...\nRebalancing queue leader replicas...")
    return _rebalance(cli)


def _rebalance(cli: Invocation) -> Table:
    cli.wait_until(
        lambda: not cli.change(api.Rebalance()).moves,
        CommandError(
            ExitCode.TEMPORARY_FAILURE, "Error: the leaders are not balanced yet. Run the command again."
        ),
    )
    columns = ("Node name", "Number of quorum queues")
    return Table(
        columns,
        [dict(zip(columns, item, strict=True)) for item in cli.call(api.GetBalance()).leaders.items()],
    )
