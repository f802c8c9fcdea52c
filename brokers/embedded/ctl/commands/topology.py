"""Queues, exchanges and bindings."""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

from brokers.embedded.ctl.errors import CommandError, ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import FieldTable, Message, Table
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.rows import Queue
from brokers.embedded.http_api.projection import (
    QUEUE_STATISTICS,
    Document,
    queue_properties,
    queue_state,
    queue_statistics,
)

_QUEUE_COLUMNS: Final = " ".join(
    (
        "durable auto_delete arguments policy operator_policy effective_policy_definition exclusive state type",
        "leader members online messages_ready_ram messages_unacknowledged_ram messages_ram messages_persistent",
        "memory message_bytes_ready message_bytes_unacknowledged message_bytes_ram message_bytes_persistent",
        "head_message_timestamp",
        *QUEUE_STATISTICS,
    )
)
_UNREPORTED_QUEUE_COLUMNS: Final = (
    "pid owner_pid exclusive_consumer_pid exclusive_consumer_tag disk_reads disk_writes"
)
"""These are printed as empty cells, as RabbitMQ does for columns that a queue type lacks."""


def _read_queues(cli: Invocation) -> list[Queue]:
    # The snapshot also has the queues of the console's own virtual host, which list_vhosts omits.
    if cli.find_vhost(cli.vhost) is None:
        return []
    return [queue for queue in cli.current_snapshot().queues if queue.vhost == cli.vhost]


@commands.add("list_queues", "[--vhost <vhost>] [--online] [--offline] [--local] [<column> ...]")
def list_queues(cli: Invocation) -> Table:
    """List the queues of a virtual host."""
    columns = cli.columns("name messages", f"{_QUEUE_COLUMNS} {_UNREPORTED_QUEUE_COLUMNS}")
    cli.announce(f"Timeout: {cli.timeout_s:.1f} seconds ...\nListing queues for vhost {cli.vhost} ...")
    queues = _read_queues(cli)
    if "local" in cli.options:
        queues = [queue for queue in queues if queue.leader == cli.node.name]
    if ("online" in cli.options) != ("offline" in cli.options):
        queues = [queue for queue in queues if (queue_state(queue) == "running") == ("online" in cli.options)]
    return Table(columns, map(_queue_row, queues))


def _queue_row(queue: Queue) -> Document:
    definition = {} if queue.declaration is None else queue.declaration.policy_definition
    return {
        **queue_properties(queue),
        **queue_statistics(queue),
        "leader": queue.leader,  # Also that of a durable classic queue, which is replicated here.
        "arguments": FieldTable(queue.arguments),
        "effective_policy_definition": dict(sorted(definition.items())),
    }


@commands.add("list_exchanges", "[--vhost <vhost>] [<column> ...]")
def list_exchanges(cli: Invocation) -> Table:
    """List the exchanges of a virtual host."""
    columns = cli.columns("name type", "durable auto_delete internal arguments policy")
    cli.announce(f"Listing exchanges for vhost {cli.vhost} ...")
    cli.require_vhost()
    rows = cli.call(api.ListExchanges(cli.vhost))
    return Table(columns, ({**asdict(row), "arguments": FieldTable(row.arguments)} for row in rows))


@commands.add("list_bindings", "[--vhost <vhost>] [<column> ...]")
def list_bindings(cli: Invocation) -> Table:
    """List the bindings of a virtual host, including those of the default exchange."""
    columns = cli.columns("source_name source_kind destination_name destination_kind routing_key arguments")
    cli.announce(f"Listing bindings for vhost {cli.vhost}...")
    cli.require_vhost()
    return Table(
        columns,
        [
            {
                "source_name": binding.source,
                "source_kind": "exchange",
                "destination_name": binding.destination,
                "destination_kind": binding.kind,
                "routing_key": binding.routing_key,
                "arguments": FieldTable(binding.arguments),
            }
            for binding in cli.call(api.ListBindings(cli.vhost))
        ],
    )


@commands.add("purge_queue", "[--vhost <vhost>] <queue>")
def purge_queue(cli: Invocation) -> None:
    """Delete the ready messages of a queue."""
    name = cli.arguments[0]
    cli.announce(f"Purging queue '{name}' in vhost '{cli.vhost}' ...")
    try:
        cli.change(api.PurgeQueue(vhost=cli.vhost, name=name))
    except ControlError as error:
        if error.code != protocol.NOT_FOUND:
            raise
        raise CommandError(
            ExitCode.DATA_ERROR, "Object (queue, stream, exchange, etc) was not found"
        ) from error


@commands.add("delete_queue", "[--vhost <vhost>] <queue> [--if-empty] [--if-unused] [--force]")
def delete_queue(cli: Invocation) -> Message:
    """Delete a queue with its messages. A queue that is fenced or has no leader needs `--force`."""
    name = cli.arguments[0]
    conditions = [f"if queue is {state} " for state in ("empty", "unused") if f"if-{state}" in cli.options]
    cli.announce(f"Deleting queue '{name}' on vhost '{cli.vhost}' {'and '.join(conditions)}...")
    try:
        if_unused = "if-unused" in cli.options
        if_empty = "if-empty" in cli.options
        deleted = cli.change(
            api.DeleteQueue(name, if_unused, if_empty, "force" in cli.options, vhost=cli.vhost)
        )
    except ControlError as error:
        if error.code == protocol.NOT_FOUND:
            raise failure(ExitCode.USAGE, "No such queue was found") from error
        for state in ("not empty", "in use"):
            if error.code == protocol.CONFLICT and error.text.endswith(state):
                raise failure(ExitCode.USAGE, f"The queue is {state}") from error
        raise
    return Message(f"Queue was successfully deleted with {deleted.messages} ready messages")
