"""Connections, channels and consumers. The ID of a connection takes the place of RabbitMQ's Erlang pid."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import FieldTable, Message, Table
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.listing import ALL, Listing, Query, all_rows
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.control.rows import (
    AMQP_0_9_1,
    ChannelDetails,
    ClientDetails,
    Connection,
    ConnectionDetails,
    ConsumerDetails,
    protocol_term,
)
from brokers.embedded.http_api.projection import (
    Document,
    channel_fields,
    connection_fields,
    consumer_fields,
    list_client_details,
)

_CONNECTION_COLUMNS: Final = (
    "pid name node ssl channels protocol auth_mechanism vhost timeout client_properties recv_oct send_oct "
    "connected_at port host ssl_protocol ssl_cipher frame_max channel_max send_pend"
)
_UNREPORTED_CONNECTION_COLUMNS: Final = (
    "ssl_key_exchange ssl_hash peer_cert_subject peer_cert_issuer peer_cert_serial_number peer_cert_validity "
    "container_id recv_cnt send_cnt"
)


def _read_page[Result](cli: Invocation, command: api.Command[Listing[Result]]) -> Listing[Result]:
    if (page := cli.call(command)).silent:
        raise protocol.timed_out(f"{', '.join(page.silent)} did not list its clients; try again")
    return page


def _read_connections(cli: Invocation, query: Query) -> list[Connection]:
    if not query.node:
        cli.require_majority()
    return all_rows(lambda page: _read_page(cli, api.ListConnections(page)), query)


def _read_details[Details: ClientDetails](
    cli: Invocation, kind: type[Details], **filters: str
) -> list[Details]:
    cli.require_majority()
    return list_client_details(cli.call, kind, silence_error=protocol.timed_out, **filters)


def _connection_pid(connection_id: str) -> str:
    # Scripts pick out pids by their angle brackets.
    return f"<{connection_id}>"


def _channel_pid(connection_id: str, number: int) -> str:
    return f"<{connection_id}.{number}>"


@commands.add("list_connections", "[<column> ...]")
def list_connections(cli: Invocation) -> Table:
    """List the connections of all nodes."""
    columns = cli.columns(
        "user peer_host peer_port state", f"{_CONNECTION_COLUMNS} {_UNREPORTED_CONNECTION_COLUMNS}"
    )
    cli.announce("Listing connections ...")
    return Table(columns, map(_connection_row, _read_details(cli, ConnectionDetails)))


def _connection_row(connection: ConnectionDetails) -> Document:
    return {
        **connection_fields(connection),
        "pid": _connection_pid(connection.id),
        "protocol": (0, 9, 1) if connection.protocol == AMQP_0_9_1 else protocol_term(connection.protocol),
        "client_properties": FieldTable(connection.client_properties),
    }


@commands.add("list_channels", "[<column> ...]")
def list_channels(cli: Invocation) -> Table:
    """List the channels of all nodes."""
    columns = cli.columns(
        "pid user consumer_count messages_unacknowledged",
        "connection name number vhost transactional confirm messages_unconfirmed prefetch_count "
        "global_prefetch_count messages_uncommitted acks_uncommitted",
    )
    cli.announce("Listing channels ...")
    return Table(columns, map(_channel_row, _read_details(cli, ChannelDetails)))


def _channel_row(channel: ChannelDetails) -> Document:
    return {
        **channel_fields(channel),
        "pid": _channel_pid(channel.connection, channel.number),
        "connection": _connection_pid(channel.connection),
    }


@commands.add("list_consumers", "[--vhost <vhost>] [<column> ...]")
def list_consumers(cli: Invocation) -> Table:
    """List the consumers in a virtual host."""
    columns = cli.columns(
        "queue_name channel_pid consumer_tag ack_required prefetch_count active arguments", "activity_status"
    )
    cli.announce(f"Listing consumers in vhost {cli.vhost} ...")
    vhost = cli.require_vhost().name
    consumers = _read_details(cli, ConsumerDetails, vhost=vhost)
    connections = _read_details(cli, ConnectionDetails, vhost=vhost)
    connection_ids = {(connection.node, connection.address): connection.id for connection in connections}
    rows = [
        {
            **consumer_fields(consumer),
            "queue_name": consumer.queue,
            "channel_pid": _channel_pid(connection_id, consumer.channel),
            "arguments": FieldTable(consumer.arguments),
        }
        for consumer in consumers
        # A connection that has closed between the two listings has no consumers any more.
        if (connection_id := connection_ids.get((consumer.node, consumer.address))) is not None
    ]
    return Table(columns, rows)


def _close(cli: Invocation, connection_id: str, reason: str) -> bool:
    """Close a connection. Return False if it is not open."""
    try:
        cli.change(api.CloseConnection(id=connection_id, reason=reason))
    except ControlError as error:
        if error.code != protocol.NOT_FOUND:
            raise
        return False
    return True


@commands.add("close_connection", "<pid> <explanation>")
def close_connection(cli: Invocation) -> None:
    """Close the connection with a pid from list_connections."""
    pid, reason = cli.arguments
    cli.announce(f"Closing connection {pid}, reason: {reason}...")
    if not _close(cli, pid.strip("<>"), reason):
        raise failure(ExitCode.UNAVAILABLE, f"There is no connection {pid}. See 'list_connections pid'.")


@commands.add("close_all_connections", "[--vhost <vhost>] [--global] [--limit <count>] <explanation>")
def close_all_connections(cli: Invocation) -> Message:
    """Close the node's connections in one virtual host or in all."""
    reason = cli.arguments[0]
    limit = max(cli.integer_option("limit", 0), 0)
    query = replace(ALL, node=cli.node.name)
    if "global" in cli.options:
        cli.announce(
            f"Closing all connections to node {cli.node_name} (across all vhosts), reason: {reason}..."
        )
    else:
        cli.announce(f"Closing {limit or 'all'} connections in vhost {cli.vhost}, reason: {reason}...")
        query = replace(query, vhost=cli.require_vhost().name)
    connections = _read_connections(cli, query)[: limit or None]
    return Message(
        f"Closed {sum(_close(cli, connection.id, reason) for connection in connections)} connections"
    )


@commands.add("close_all_user_connections", "<username> <explanation>")
def close_all_user_connections(cli: Invocation) -> None:
    """Close a user's connections on all nodes."""
    name, reason = cli.arguments
    cli.announce(f"Closing connections of user {name}, reason: {reason}...")
    for connection in _read_connections(cli, replace(ALL, user=name)):
        # An empty name disables the filter of the listing.
        if connection.user == name:
            _close(cli, connection.id, reason)
