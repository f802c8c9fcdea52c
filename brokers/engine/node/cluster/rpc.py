"""Dispatches control API calls on this node and forwards them to peers.

The method ``do_NAME`` of an ``Api`` subclass handles the call NAME. A method decorated with ``at_leader``
runs on the node that leads the queue, regardless of which node received the call.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from brokers.engine.control import protocol
from brokers.engine.control.client import IDEMPOTENT_METHODS
from brokers.engine.control.params import Params, text
from brokers.engine.control.protocol import (
    ControlError,
    bad_params,
    no_quorum,
    not_found,
    outcome_unknown,
    timed_out,
)
from brokers.engine.control.text_codes import TextCode, coded_text
from brokers.engine.core.amqp.errors import AmqpError
from brokers.engine.core.metadata.commands import Command, performed_by
from brokers.engine.core.metadata.state import MetadataState
from brokers.engine.core.metadata.state_machine import Metadata, Result
from brokers.engine.core.metadata.topology import QueueInfo
from brokers.engine.core.metadata.vhost import VHost
from brokers.engine.core.raft.records import UnreadableRecord
from brokers.engine.core.session.leader import QueueLeader
from brokers.engine.node.cluster.internal_vhost import check_call
from brokers.engine.node.cluster.peers import JSON, Peers
from brokers.engine.node.listeners.requests import OutcomeUnknownError, Request

if TYPE_CHECKING:
    from brokers.engine.core.lease import TopologyLease
    from brokers.engine.node.cluster.directory import Directory
    from brokers.engine.node.listeners.broker import NodeBroker
    from brokers.engine.node.local_node import LocalNode
    from brokers.engine.node.queues.manager import Queues
    from brokers.engine.node.queues.replicas import QueueReplica
    from brokers.engine.node.scheduler import Scheduler

QUEUE, DELAYED = "queue", "delayed"
"""The kinds of message store: a queue, or the internal queue of a delayed exchange."""
CALL_TIMEOUT_S: Final = 20.0
"""Timeout of a call to a peer, equal to the longest client timeout. A hung peer loses its link much earlier."""
BROADCAST_TIMEOUT_S: Final = 4.0
"""Timeout of a call to all nodes.

It is short, so that the client is still waiting when a partial result is ready.
"""
NEW_LEADER_TIMEOUT_S: Final = 3.0
"""How long to wait for a new leader when the leader is lost during a call."""
POLL_INTERVAL_S: Final = 0.02
MAX_CALL_AGE_S: Final = 5.0
"""A call that can change state is rejected if it may have been in transit for longer."""

Method = Callable[[Params], Awaitable[object]]

calling_user: ContextVar[str] = ContextVar("calling_user", default="")
"""The broker user for whom the current task executes a control API call, or empty if the caller names none."""

_log = logging.getLogger(__name__)


class Calls:
    """The registry of control API ``methods``, and the RPC client and server for calls between nodes."""

    def __init__(
        self,
        metadata: Metadata,
        local: LocalNode,
        directory: Directory,
        peers: Peers,
        lease: TopologyLease,
        fence: Callable[[str, Params, Method], Awaitable[object]],
    ) -> None:
        self._fence = fence
        self._metadata = metadata
        self._local = local
        self._directory = directory
        self._peers = peers
        self._lease = lease
        self.methods: dict[str, Method] = {}
        self._pending: dict[int, tuple[int, asyncio.Future[object]]] = {}
        """The peer and the result future of each unanswered call, by call ID."""
        self._last_call_id = self._local.boot << 32
        """Starts from the boot ID, so that a late reply to a previous process never matches a new call."""
        self._handler_tasks: set[asyncio.Task[None]] = set()

    async def call(self, method: str, params: Params) -> object:
        """Execute a control API method on this node. See ``control.server.ControlApi``."""
        handler = self.methods.get(method)
        if handler is None:
            available = ", ".join(sorted(self.methods))
            raise ControlError(
                protocol.UNKNOWN_METHOD, f"unknown method {method!r}; available methods: {available}"
            )
        check_call(self._metadata.state, method, params)
        actor = params.get("actor")
        user = actor.get("user") if isinstance(actor, dict) else None
        calling_user.set(user if isinstance(user, str) else "")
        try:
            if protocol.CONSOLE_TOKEN in params:
                return await self._fence(method, params, handler)
            return await handler(params)
        except AmqpError as error:
            raise to_control_error(error, protocol.BAD_PARAMS) from error
        except UnreadableRecord as error:
            raise protocol.conflict(str(error)) from error

    async def call_node(
        self, node: int, method: str, params: Params, timeout_s: float = CALL_TIMEOUT_S
    ) -> object:
        """Call ``method`` on ``node``, which may be this node, and return the result.

        Raises:
            ControlError: The node's own error, ``timeout`` if the call had no effect, or ``outcome-unknown``.
        """
        if node == self._local.me.id:
            return await self.call(method, params)
        self._last_call_id += 1
        call_id = self._last_call_id
        answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._pending[call_id] = node, answer
        name = self._directory.node_name(node)
        message = {
            "call": call_id,
            "method": method,
            "params": params,
            "clock": self._lease.peer_clock(node),
        }
        make_error = timed_out if method in IDEMPOTENT_METHODS else outcome_unknown
        try:
            if not self._send(node, message):
                raise timed_out(f"{name} is unreachable")
            async with asyncio.timeout(timeout_s):
                return await answer
        except TimeoutError:
            raise make_error(f"{name} did not answer {method!r} in time") from None
        except ConnectionResetError:
            raise make_error(f"the connection to {name} was lost before it answered") from None
        finally:
            del self._pending[call_id]

    async def call_all(self, method: str, params: Params) -> tuple[dict[int, Any], list[str]]:
        """Call all reachable nodes. Return the results by node ID and the names of the peers that failed."""
        nodes = [self._local.me.id, *sorted(self._peers.links)]
        answers = await asyncio.gather(
            *(self.call_node(node, method, params, BROADCAST_TIMEOUT_S) for node in nodes),
            return_exceptions=True,
        )
        results: dict[int, Any] = {}
        unresponsive = []
        for node, answer in zip(nodes, answers, strict=True):
            if isinstance(answer, ControlError) and node != self._local.me.id:
                unresponsive.append(self._directory.node_name(node))
            elif isinstance(answer, BaseException):
                raise answer
            else:
                results[node] = answer
        return results, unresponsive

    def receive(self, node: int, message: dict[str, Any]) -> bool:
        """Handle a call or a reply from a peer. Return False if the message is neither."""
        if "call" in message:
            task = asyncio.get_running_loop().create_task(self._handle_call(node, message))
            self._handler_tasks.add(task)
            task.add_done_callback(self._handler_tasks.discard)
            return True
        if "reply" not in message:
            return False
        _, future = self._pending.get(message["reply"], (0, None))
        if future is not None and not future.done():
            if "error" in message:
                future.set_exception(ControlError.from_wire(message["error"]))
            else:
                future.set_result(message["result"])
        return True

    def peer_down(self, node: int) -> None:
        """Fail the pending calls to a disconnected peer."""
        for peer, answer in self._pending.values():
            if peer == node and not answer.done():
                answer.set_exception(ConnectionResetError())

    async def _handle_call(self, node: int, message: dict[str, Any]) -> None:
        reply: dict[str, Any] = {"reply": message["call"]}
        try:
            self._check_age(message)
            reply["result"] = await self.call(message["method"], message["params"])
        except ControlError as error:
            reply["error"] = error.as_dict()
        except Exception as error:
            _log.exception(
                "remote call %r from node %d failed with an unexpected exception", message["method"], node
            )
            reply["error"] = ControlError.from_exception(message["method"], error).as_dict()
        self._send(node, reply)

    def _check_age(self, message: dict[str, Any]) -> None:
        """Raise ControlError ``timeout`` for a delayed call: its caller may have reported a failure by now."""
        echoed_clock = message.get("clock")
        if echoed_clock is None or message["method"] in IDEMPOTENT_METHODS:
            return
        if (age := self._lease.age_of(echoed_clock)) > MAX_CALL_AGE_S:
            raise timed_out(
                f"the call {message['method']!r} reached {self._local.me.name} after {age:.1f} s, too "
                "late to be run safely; try again"
            )

    def _send(self, node: int, message: dict[str, Any]) -> bool:
        # One lane per call, so that a large reply does not delay other calls.
        lane = message.get("call", message.get("reply"))
        sent = self._peers.send(node, JSON, [json.dumps(message).encode()], ("call", lane))
        self._peers.flush()
        return sent


def to_control_error(error: AmqpError, default_code: str = protocol.CONFLICT) -> ControlError:
    """Convert an AMQP error to the corresponding control API error."""
    if isinstance(error, OutcomeUnknownError):
        return outcome_unknown(error.text)
    codes = {404: protocol.NOT_FOUND, 530: protocol.NOT_FOUND, 541: protocol.NO_QUORUM}
    return ControlError(codes.get(error.code, default_code), error.text)


class Api:
    """Base class for a group of control API methods."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata

    @property
    def methods(self) -> dict[str, Method]:
        """The ``do_*`` handlers, by method name."""
        return {name.removeprefix("do_"): getattr(self, name) for name in dir(self) if name.startswith("do_")}

    @property
    def _state(self) -> MetadataState:
        return self._metadata.state

    def _vhost(self, params: Params, key: str = "vhost") -> VHost:
        """Return the virtual host named in ``params``. Raise ControlError ``not-found`` if it is unknown."""
        name = text(params, key, "/")
        vhost = self._state.vhosts.get(name)
        if vhost is None:
            raise not_found(coded_text(TextCode.VHOST_NOT_FOUND, name=repr(name)))
        return vhost


class Committer:
    """Commits metadata commands for control API methods and waits for the result."""

    def __init__(self, scheduler: Scheduler, broker: NodeBroker) -> None:
        self._scheduler = scheduler
        self._broker = broker

    async def commit(self, command: Command) -> dict[str, Any]:
        """Commit ``command`` and return its result value. Raise ControlError if it is rejected."""
        command = performed_by(command, calling_user.get())
        result: Result = await self.await_result(lambda done: self._broker.submit(command, done))
        if result.error is not None:
            raise to_control_error(result.error)
        return result.value if isinstance(result.value, dict) else {}

    async def await_result(self, begin: Callable[[Callable[[Any], None]], Request]) -> Any:
        """Start a broker request with ``begin(done)``, and return the value passed to ``done``.

        Raise ControlError if that value is an AMQP error.
        """
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        request = begin(lambda value: None if answer.done() else answer.set_result(value))
        self._scheduler.wake()
        try:
            value = await answer
        except asyncio.CancelledError:
            request.cancel()  # The caller has disconnected.
            raise
        if isinstance(value, AmqpError):
            raise to_control_error(value)
        return value


def check_exists(vhost: VHost, queue: str | None = None, exchange: str | None = None) -> None:
    """Raise ControlError ``not-found`` if the virtual host lacks the given queue or exchange.

    The default exchange is not a declared exchange. Pass ``exchange or None`` to accept it.
    """
    for code, name, existing in (
        (TextCode.QUEUE_NOT_FOUND, queue, vhost.queues),
        (TextCode.EXCHANGE_NOT_FOUND, exchange, vhost.exchanges),
    ):
        if name is not None and name not in existing:
            raise not_found(coded_text(code, name=repr(name), vhost=repr(vhost.name)))


# -- queues -------------------------------------------------------------------------------------------


def queue_from_params(state: MetadataState, params: Params) -> QueueInfo:
    """Return the queue named by ``vhost``, ``name`` and the optional ``kind``, or raise ``not-found``."""
    return find_queue(state, text(params, "vhost", "/"), text(params, "name"), text(params, "kind", QUEUE))


def find_queue(state: MetadataState, vhost: str, name: str, kind: str = QUEUE) -> QueueInfo:
    """Return a queue or the internal queue of a delayed exchange, or raise ControlError ``not-found``."""
    if kind not in (QUEUE, DELAYED):
        raise bad_params(f"'kind' must be {QUEUE!r} or {DELAYED!r}, not {kind!r:.80}")
    virtual_host = state.vhosts.get(vhost)
    table = (
        None if virtual_host is None else virtual_host.queues if kind == QUEUE else virtual_host.delay_queues
    )
    info = None if table is None else table.get(name)
    if info is None:
        code = TextCode.QUEUE_NOT_FOUND if kind == QUEUE else TextCode.DELAYED_EXCHANGE_NOT_FOUND
        raise not_found(coded_text(code, name=repr(name), vhost=repr(vhost)))
    return info


class LeaderQueue(NamedTuple):
    """A queue, or the internal queue of a delayed exchange, that this node leads."""

    info: QueueInfo
    replica: QueueReplica
    leader: QueueLeader


class LeaderRouter:
    """Routes a call about a queue to the node that leads the queue."""

    def __init__(
        self, metadata: Metadata, scheduler: Scheduler, peers: Peers, calls: Calls, queues: Queues
    ) -> None:
        self._metadata = metadata
        self._scheduler = scheduler
        self._peers = peers
        self._calls = calls
        self._queues = queues

    async def route(
        self, method: str, params: Params, answer: Callable[[LeaderQueue], Awaitable[object]]
    ) -> object:
        """Call ``answer`` if this node is the leader, and otherwise forward the call to the leader."""
        deadline = 0.0
        while True:
            info = queue_from_params(self._metadata.state, params)
            replica = self._queues.replicas.get(info.group)
            if replica is not None and replica.leader is not None:
                return await answer(LeaderQueue(info, replica, replica.leader))
            leader = self._queues.leader_of(info.group)
            if leader in self._peers.links:
                try:
                    return await self._calls.call_node(leader, method, params)
                except ControlError:
                    if leader in self._peers.links or method not in IDEMPOTENT_METHODS:
                        raise
                    deadline = deadline or self._scheduler.now() + NEW_LEADER_TIMEOUT_S
            if self._scheduler.now() >= deadline:
                raise no_quorum(coded_text(TextCode.NO_LEADER, name=repr(info.name)))
            await asyncio.sleep(POLL_INTERVAL_S)


class LeaderApi(Api):
    """Base class for an ``Api`` that has ``at_leader`` methods."""

    def __init__(self, metadata: Metadata, router: LeaderRouter) -> None:
        super().__init__(metadata)
        self._router = router


LeaderHandler = Callable[[Any, Params, LeaderQueue], Awaitable[object]]


def at_leader(answer: LeaderHandler, kind: str | None = None) -> Callable[[Any, Params], Awaitable[object]]:
    """Decorate a ``LeaderApi`` method so that it runs on the node that leads the queue.

    A read-only call is retried on the next leader if the leader is lost before it replies. If given, ``kind``
    overrides the parameter of that name.
    """

    @wraps(answer)
    async def call(api: LeaderApi, params: Params) -> object:
        params = params if kind is None else {**params, "kind": kind}
        method = answer.__name__.removeprefix("do_")
        return await api._router.route(method, params, partial(answer, api, params))

    return call
