"""Describes the changes that users make through the HTTP API, for the console's event timeline.

A control call is such a change if it has the parameter ``actor``. Its command declares the ``Event``.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import structs

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import Params
from brokers.embedded.engine.control.rows import ClientAction
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import DEFAULT_VHOST, QueueInfo
from brokers.embedded.engine.node.cluster.rpc import RpcDispatcher
from brokers.embedded.engine.node.listeners.client_activity import MAX_NAME_CHARS, ClientActivity
from brokers.embedded.engine.node.observers import observer

API_CLIENT_NAME: Final = "HTTP API"
TOOL_CLIENT_NAME: Final = "CLI"


class RecordedCalls:
    """Executes the calls of control API clients, and records the successful ones that have an ``actor``.

    Calls between nodes do not pass through this class, so a forwarded call is recorded once.
    """

    def __init__(self, metadata: Metadata, calls: RpcDispatcher, activity: ClientActivity) -> None:
        self._metadata = metadata
        self._calls = calls
        self._activity = activity

    async def call(self, method: str, params: Params) -> object:
        event = api.COMMANDS[method].event if method in api.COMMANDS else None
        if params.get("actor") is None or event is None:
            return await self._calls.call(method, params)
        command = api.COMMANDS[method].from_params(params)
        generation = self._metadata.generation
        queue = self._find_queue_to_delete(command)
        result = await self._calls.call(method, params)
        # Provisioning tools repeat their requests. A request that changed nothing is not an event.
        if command.actor and (not event.is_metadata or self._metadata.generation != generation):
            self._record(event, command, result, command.actor, queue)
        return result

    def _find_queue_to_delete(self, command: api.Command[Any]) -> QueueInfo | None:
        if not isinstance(command, api.DeleteQueue):
            return None
        vhost = self._metadata.state.vhosts.get(command.vhost)
        return None if vhost is None else vhost.queues.get(command.name)

    @observer
    def _record(
        self,
        change: api.Event,
        command: api.Command[Any],
        result: object,
        actor: api.Actor,
        queue: QueueInfo | None,
    ) -> None:
        self._activity.record_api_change(_describe(change, command, result, actor), queue)


def _describe(change: api.Event, command: api.Command[Any], result: object, actor: api.Actor) -> ClientAction:
    params = command.to_params() if isinstance(command, api.EntityCommand) else structs.asdict(command)
    outcome = result if isinstance(result, dict) else {}
    if change is api.OTHER_CALL:
        names = (str(params[key])[:MAX_NAME_CHARS] for key in ("vhost", "name", "node") if params.get(key))
        target = f"{command.method}({', '.join(names)})"
    elif change.resource == "definitions":
        target = ", ".join(f"{section}: {count}" for section, count in outcome["created"].items())
    else:
        # The result has the name of a server-named queue.
        target = " → ".join(
            str(params.get(key) or outcome.get(key, ""))[:MAX_NAME_CHARS] for key in change.name_params
        )
    return ClientAction(
        at=0.0,
        act="created" if change.action == "changed" and outcome.get("created") else change.action,
        vhost=(params.get("vhost") or DEFAULT_VHOST)[:MAX_NAME_CHARS],
        queue=target if change.resource == "queue" else "",
        user=actor.user[:MAX_NAME_CHARS],
        peer=actor.peer,
        name=TOOL_CLIENT_NAME if actor.is_tool else API_CLIENT_NAME,
        messages=outcome.get("messages") if change.resource == "queue" else None,
        resource=change.resource,
        target=target,
    )
