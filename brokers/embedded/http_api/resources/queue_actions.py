"""Changes to queues, and fetching their messages. ``queues`` has the endpoints that only read."""

from __future__ import annotations

from base64 import b64encode
from contextlib import suppress
from dataclasses import fields
from io import BytesIO
from typing import Final

from pydantic import BaseModel, Field

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.amqp.properties import body_size, decode_properties
from brokers.embedded.http_api.amqp_calls import change_topology, resource_exists, transfer_messages
from brokers.embedded.http_api.errors import bad_request, missing_resource, not_found
from brokers.embedded.http_api.field_tables import JsonObject, format_text, format_value, table_to_control
from brokers.embedded.http_api.listing import Document
from brokers.embedded.http_api.messages import NO_CONTENT, Request, Response, created_or_updated
from brokers.embedded.http_api.routing import Routes

routes = Routes()

_OUTCOMES: Final[dict[str, api.GetOutcome]] = {
    "ack_requeue_true": "requeue",
    "ack_requeue_false": "ack",
    "reject_requeue_true": "requeue",
    "reject_requeue_false": "reject",
}
"""The settlement of fetched messages for each ``ackmode``."""
MAX_ESCAPED_BYTES: Final = 1 << 20
"""If the fetched messages are larger, a body with many control characters is sent as Base64."""
_CONTROL_BYTES: Final = bytes(range(32)).translate(None, b"\t\n\r") + b"\x7f"


class _Declaration(BaseModel):
    durable: bool = False
    auto_delete: bool = False
    arguments: JsonObject | None = None


class _Get(BaseModel):
    ackmode: str
    count: int = Field(ge=0)
    encoding: str
    truncate: int | None = Field(default=None, ge=0)


class _Action(BaseModel):
    action: str


@routes.add("PUT", "queues/{vhost}/{name}")
def declare_queue(request: Request, vhost: str, name: str) -> Response:
    """Declare a queue."""
    body = request.parse(_Declaration)
    if not name:
        raise bad_request(
            "the queue name must not be empty; only AMQP clients can declare server-named queues"
        )
    is_new = not resource_exists(request, api.GetQueue(vhost=vhost, name=name))
    arguments = table_to_control(body.arguments or {})
    change_topology(request, api.DeclareQueue(name, body.durable, body.auto_delete, arguments, vhost=vhost))
    return created_or_updated(is_new)


@routes.add("DELETE", "queues/{vhost}/{name}")
def delete_queue(request: Request, vhost: str, name: str) -> Response:
    """Delete a queue. Supports `if-empty=true` and `if-unused=true`."""
    if_empty = request.flag("if-empty")
    if_unused = request.flag("if-unused")
    change_topology(request, api.DeleteQueue(vhost=vhost, name=name, if_empty=if_empty, if_unused=if_unused))
    return NO_CONTENT


@routes.add("DELETE", "queues/{vhost}/{name}/contents")
def purge_queue(request: Request, vhost: str, name: str) -> Response:
    """Delete the ready messages of a queue."""
    if not resource_exists(request, api.GetQueue(vhost=vhost, name=name)):
        raise not_found()
    change_topology(request, api.PurgeQueue(vhost=vhost, name=name))
    return NO_CONTENT


@routes.add("POST", "queues/{vhost}/{name}/actions", "administrator")
def run_queue_action(request: Request, vhost: str, name: str) -> Response:
    """Reject every action, as RabbitMQ 4 does: ``sync`` and ``cancel_sync`` applied only to mirrored queues."""
    _require_queue(request, vhost, name)
    action = request.parse(_Action).action
    raise bad_request(f"unknown action {action!r}; replicas synchronize automatically")


@routes.add("POST", "queues/{vhost}/{name}/get", fetches_messages=True)
def get_messages(request: Request, vhost: str, name: str) -> Response:
    """Fetch messages, and acknowledge, requeue or reject them."""
    _require_queue(request, vhost, name)
    body = request.parse(_Get)
    if body.ackmode not in _OUTCOMES:
        raise bad_request(f"Invalid ackmode value: {body.ackmode}. Valid values are: {', '.join(_OUTCOMES)}")
    if body.encoding not in ("auto", "base64"):
        raise bad_request("Unsupported encoding. Please use auto or base64.")
    command = api.GetMessages(name, body.count, _OUTCOMES[body.ackmode], body.truncate, vhost=vhost)
    result = transfer_messages(request, command)
    data = BytesIO(result.data)
    is_large = len(result.data) > MAX_ESCAPED_BYTES
    return Response(
        [_message_document(row, data, body.encoding, is_large=is_large) for row in result.messages]
    )


@routes.add("GET", "aliveness-test/{vhost}")
def check_aliveness(request: Request, vhost: str) -> Response:
    """Check that the node can serve the virtual host. As in RabbitMQ 4.2, this declares no queue."""
    request.cluster.call(api.CheckVhost(vhost=vhost))
    return Response({"status": "ok"})


def _require_queue(request: Request, vhost: str, name: str) -> None:
    if not resource_exists(request, api.GetQueue(vhost=vhost, name=name)):
        raise missing_resource("queue_not_found")


def _message_document(row: api.FetchedMessage, data: BytesIO, encoding: str, *, is_large: bool) -> Document:
    """Format a message of ``get_messages``, whose header and body are next in ``data``."""
    header = data.read(row.header_bytes)
    body = data.read(row.body_bytes)
    # Each control character becomes six bytes.
    if is_large and len(body.translate(None, _CONTROL_BYTES)) < len(body) * 3 // 4:
        encoding = "base64"
    properties = decode_properties(header)
    values = ((field.name, getattr(properties, field.name)) for field in fields(properties))
    return {
        "payload_bytes": body_size(header),
        "redelivered": row.redelivered,
        "exchange": row.exchange,
        "routing_key": format_text(row.routing_key),
        "message_count": row.message_count,
        # RabbitMQ encodes an empty set of properties as a list, and typed clients expect that.
        "properties": {name: format_value(value) for name, value in values if value is not None} or [],
        **_payload_fields(body, encoding),
    }


def _payload_fields(body: bytes, encoding: str) -> Document:
    if encoding == "auto":
        with suppress(UnicodeDecodeError):
            return {"payload": body.decode(), "payload_encoding": "string"}
    return {"payload": b64encode(body).decode(), "payload_encoding": "base64"}
