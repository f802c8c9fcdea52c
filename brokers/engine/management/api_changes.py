"""Describes the changes that users make through the HTTP API, for the console's event timeline.

A control call is such a change if it has the parameter ``actor``. Only the names of resources are recorded, never
other parameters, so a password or a message cannot reach the timeline.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from brokers.engine.control.params import Params, flag, table, text
from brokers.engine.control.rows import ChangeAction, ChangedResource, ClientAction, Row, row_of
from brokers.engine.core.metadata.state_machine import Metadata
from brokers.engine.node.cluster.rpc import Calls
from brokers.engine.node.listeners.client_activity import ClientActivity

MAX_NAME_CHARS: Final = 255
API_CLIENT_NAME: Final = "HTTP API"
TOOL_CLIENT_NAME: Final = "CLI"
MESSAGE_METHODS: Final = frozenset({"publish", "get_messages"})
"""Methods that carry ``actor`` for authorization only. Like AMQP traffic, they are not recorded."""


class _Change(NamedTuple):
    action: ChangeAction
    resource: ChangedResource
    name_params: tuple[str, ...] = ("name",)
    is_metadata: bool = True
    """True if the call changes nothing but the cluster's metadata."""


_BINDING: Final = ("source", "destination")
_CHANGES: Final[Mapping[str, _Change]] = {
    "declare_queue": _Change("declared", "queue"),
    "delete_queue": _Change("deleted", "queue"),
    "purge_queue": _Change("purged", "queue", is_metadata=False),
    "declare_exchange": _Change("declared", "exchange"),
    "delete_exchange": _Change("deleted", "exchange"),
    "bind": _Change("created", "binding", _BINDING),
    "unbind": _Change("deleted", "binding", _BINDING),
    "set_vhost": _Change("changed", "vhost"),
    "delete_vhost": _Change("deleted", "vhost"),
    "set_vhost_limits": _Change("changed", "vhost limits", ()),
    "set_tracing": _Change("changed", "tracing", ()),
    "set_deletion_protection": _Change("changed", "deletion protection", ()),
    "set_user": _Change("changed", "user"),
    "delete_user": _Change("deleted", "user"),
    "set_user_limits": _Change("changed", "user limits", ("user",)),
    "set_permissions": _Change("changed", "permissions", ("user",)),
    "delete_permissions": _Change("deleted", "permissions", ("user",)),
    "set_topic_permissions": _Change("changed", "topic permissions", ("user",)),
    "delete_topic_permissions": _Change("deleted", "topic permissions", ("user",)),
    "set_policy": _Change("changed", "policy"),
    "delete_policy": _Change("deleted", "policy"),
    "set_operator_policy": _Change("changed", "operator policy"),
    "delete_operator_policy": _Change("deleted", "operator policy"),
    "set_global_parameter": _Change("changed", "global parameter"),
    "delete_global_parameter": _Change("deleted", "global parameter"),
    "import_definitions": _Change("imported", "definitions", ()),
    "close_connection": _Change("closed", "connection", ("id",), is_metadata=False),
}
_OTHER_CALL: Final = _Change("called", "method", is_metadata=False)


class RecordedCalls:
    """Executes the calls of control API clients, and records the successful ones that have an ``actor``.

    Calls between nodes do not pass through this class, so a forwarded call is recorded once.
    """

    def __init__(self, metadata: Metadata, calls: Calls, activity: ClientActivity) -> None:
        self._metadata = metadata
        self._calls = calls
        self._activity = activity

    async def call(self, method: str, params: Params) -> object:
        if params.get("actor") is None or method in MESSAGE_METHODS:
            return await self._calls.call(method, params)
        actor = table(params, "actor")
        user, peer = text(actor, "user"), text(actor, "peer", "")
        client = TOOL_CLIENT_NAME if flag(actor, "is_tool", False) else API_CLIENT_NAME
        generation = self._metadata.generation
        result = await self._calls.call(method, params)
        # Provisioning tools repeat their requests. A request that changed nothing is not an event.
        if not _CHANGES.get(method, _OTHER_CALL).is_metadata or self._metadata.generation != generation:
            self._activity.record_api_change(_describe(method, params, result, user, peer, client))
        return result


def _describe(method: str, params: Params, result: object, user: str, peer: str, client: str) -> Row:
    change = _CHANGES.get(method, _OTHER_CALL)
    outcome = result if isinstance(result, dict) else {}
    if change is _OTHER_CALL:
        names = (str(params[key])[:MAX_NAME_CHARS] for key in ("vhost", "name", "node") if key in params)
        target = f"{method}({', '.join(names)})"
    elif change.resource == "definitions":
        target = ", ".join(f"{section}: {count}" for section, count in outcome["created"].items())
    else:
        # The result has the name of a server-named queue.
        target = " → ".join(
            str(params.get(key) or outcome.get(key, ""))[:MAX_NAME_CHARS] for key in change.name_params
        )
    return row_of(
        ClientAction,
        at=0.0,
        act="created" if change.action == "changed" and outcome.get("created") else change.action,
        vhost=str(params.get("vhost", "/"))[:MAX_NAME_CHARS],
        queue=target if change.resource == "queue" else "",
        user=user[:MAX_NAME_CHARS],
        peer=peer,
        name=client,
        messages=outcome.get("messages") if change.resource == "queue" else None,
        resource=change.resource,
        target=target,
    )
