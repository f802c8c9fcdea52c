"""Builds the routing keys and headers of events, as RabbitMQ 4.2's event exchange plugin publishes them.

The plugin formats addresses, arguments and client properties as Erlang terms, and applications parse those strings.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from ipaddress import ip_address
from itertools import islice

from brokers.embedded.engine.control.rows import protocol_term
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.links.uri import mask_value
from brokers.embedded.engine.core.messages.table_values import Arguments, type_name
from brokers.embedded.engine.core.metadata import commands, events
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.state_machine import Result
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, Definition, Exchange, QueueInfo

Headers = dict[str, object]
BrokerEvent = tuple[str, Headers]
"""A routing key and the headers."""

ACTOR = "user_who_performed_action"
INTERNAL_USER = "rmq-internal"
"""The actor of a change that no broker user requested."""
MAX_TERMS = 32
MAX_TERM_LENGTH = 1000
"""Limits on a formatted table and on its entries. A message's headers must fit into one frame."""


def pid(*parts: object) -> str:
    """Return an opaque ID in place of an Erlang process ID. Applications use it to correlate events."""
    return f"<{'.'.join(map(str, parts))}>"


def format_table(table: Arguments) -> list[str]:
    """Format each entry like ``{<<"x-max-length">>,signedint,5}``."""
    return [_field(name, value)[:MAX_TERM_LENGTH] for name, value in islice(table.items(), MAX_TERMS)]


def _field(name: str, value: object) -> str:
    return f"{{{_to_erlang_term(name)},{type_name(value)},{_to_erlang_term(value)}}}"


def _to_erlang_term(value: object) -> str:
    match value:
        case None:
            return "undefined"
        case bool():
            return str(value).lower()
        case str():
            escaped = value[:MAX_TERM_LENGTH].replace("\\", "\\\\").replace('"', '\\"')
            return f'<<"{escaped}">>'
        case bytes() | bytearray():
            return f"<<{','.join(map(str, value[:MAX_TERM_LENGTH]))}>>"
        case Mapping():
            return f"[{','.join(_field(*entry) for entry in islice(value.items(), MAX_TERMS))}]"
        case list() | tuple():
            return f"[{','.join(f'{{{type_name(item)},{_to_erlang_term(item)}}}' for item in value[:MAX_TERMS])}]"
    return str(value)


def _split_address(address: str) -> tuple[str, int]:
    """Return the host of ``host:port`` as an Erlang tuple, and the port."""
    host, _, port = address.rpartition(":")
    try:
        packed = ip_address(host).packed
    except ValueError:  # The connection is direct, or its socket closed before the address was read.
        return "unknown", 0
    width = 1 if len(packed) == 4 else 2
    numbers = (int.from_bytes(packed[at : at + width], "big") for at in range(0, len(packed), width))
    return f"{{{','.join(map(str, numbers))}}}", int(port)


def socket_headers(connection: Connection) -> Headers:
    """Return the headers that login events and ``connection.created`` share."""
    remote, _, local = connection.peer.partition(" -> ")
    peer_host, peer_port = _split_address(remote)
    host, port = _split_address(local)
    return {
        "auth_mechanism": connection.mechanism,
        "host": host,
        "port": port,
        "peer_host": peer_host,
        "peer_port": peer_port,
        "protocol": protocol_term(connection.protocol),
        "ssl": connection.tls,
    }


def change_events(
    proposal: commands.Proposal, result: Result, node_names: Mapping[int, str]
) -> Iterator[BrokerEvent]:
    """Describe a successful metadata command. Only the listed fields are copied, never a password hash."""
    command = proposal.command
    actor = proposal.performed_by or INTERNAL_USER
    for event in result.events:
        for key, headers in _topology_events(event, command, node_names):
            yield key, {**headers, ACTOR: actor}
    for key, headers in _access_events(command, result):
        yield key, {**headers, ACTOR: actor}


def _topology_events(
    event: events.Event, command: Command, node_names: Mapping[int, str]
) -> Iterator[BrokerEvent]:
    match event:
        case events.DefinitionsChanged():
            yield from _definition_events("created", event.added)
            yield from _definition_events("deleted", event.removed)
        case events.QueueCreated(info) if info.type != DELAY_QUEUE:
            members = [node_names.get(node, "") for node in info.members]
            yield (
                "queue.created",
                {
                    **_queue_headers(info),
                    "durable": info.durable,
                    "auto_delete": info.auto_delete,
                    "exclusive": info.exclusive is not None,
                    "owner_pid": "" if info.exclusive is None else pid(info.exclusive),
                    "arguments": format_table({**info.arguments, "x-queue-type": info.type}),
                    "leader": members[0],
                    "members": members,
                },
            )
        case events.QueueDeleted(info) if info.type != DELAY_QUEUE and not info.is_deleted:
            yield from _definition_events("deleted", event.removed)
            yield "queue.deleted", _queue_headers(info)
        case events.VHostCreated(name):
            yield from _definition_events("created", event.added)
            vhost = command if isinstance(command, commands.SetVhost) else commands.SetVhost(name)
            details = {"description": vhost.description, "tags": list(vhost.tags)}
            yield "vhost.created", {"name": name, "tracing": False, **details}
        case events.VHostDeleted(name):
            for user in event.users:
                yield "permission.deleted", {"user": user, "vhost": name}
            yield from _definition_events("deleted", event.removed)
            yield "vhost.deleted", {"name": name}


def _queue_headers(info: QueueInfo) -> Headers:
    return {"name": info.name, "vhost": info.vhost, "type": f"rabbit_{info.type}_queue"}


def _definition_events(action: str, definitions: Iterable[Definition]) -> Iterator[BrokerEvent]:
    for item in definitions:
        if isinstance(item, Exchange):
            headers: Headers = {"name": item.name, "vhost": item.vhost}
            if action == "created":
                headers |= {
                    "type": item.type,
                    "durable": item.durable,
                    "auto_delete": item.auto_delete,
                    "internal": item.internal,
                    "arguments": format_table(item.arguments),
                }
            yield f"exchange.{action}", headers
        else:
            yield (
                f"binding.{action}",
                {
                    "vhost": item.vhost,
                    "source_name": item.source,
                    "source_kind": "exchange",
                    "destination_name": item.destination,
                    "destination_kind": item.kind.value,
                    "routing_key": item.routing_key,
                    "arguments": format_table(item.arguments),
                },
            )


def _access_events(command: Command, result: Result) -> Iterator[BrokerEvent]:
    match command:
        case commands.SetUser(user, password_hash, tags):
            if result.value == {"created": True}:
                yield "user.created", {"name": user}
            elif password_hash is not None:
                yield "user.password.changed" if password_hash else "user.password.cleared", {"name": user}
            if tags is not None:
                yield "user.tags.set", {"name": user, "tags": list(tags)}
        case commands.DeleteUser(user):
            yield "user.deleted", {"name": user}
        case commands.SetPermissions(user, vhost, permission):
            yield "permission.created", {"user": user, "vhost": vhost, **asdict(permission)}
        case commands.ClearPermissions(user, vhost):
            yield "permission.deleted", {"user": user, "vhost": vhost}
        case commands.SetTopicPermissions(user, vhost, name, topics):
            yield (
                "topic.permission.created",
                {"user": user, "vhost": vhost, "exchange": name, **asdict(topics)},
            )
        case commands.ClearTopicPermissions(user, vhost, exchange):
            scope = {} if exchange is None else {"exchange": exchange}
            yield "topic.permission.deleted", {"user": user, "vhost": vhost, **scope}
        case commands.SetPolicy(vhost, policy):
            headers = {
                "name": policy.name,
                "vhost": vhost,
                "pattern": policy.pattern,
                "priority": policy.priority,
            }
            yield "policy.set", {**headers, "apply-to": policy.apply_to, "definition": policy.definition}
        case commands.SetParameter(parameter):
            value = mask_value(parameter.value)
            terms = (
                format_table(value) if isinstance(value, dict) else _to_erlang_term(value)[:MAX_TERM_LENGTH]
            )
            scope = {"name": parameter.name, "vhost": parameter.vhost, "component": parameter.component}
            yield "parameter.set", {**scope, "value": terms}
        case commands.DeleteParameter(vhost, component, name):
            yield "parameter.cleared", {"name": name, "vhost": vhost, "component": component}
        case commands.DeletePolicy(vhost, name, is_operator):
            yield (
                "operator.policy.cleared" if is_operator else "policy.cleared",
                {"name": name, "vhost": vhost},
            )
