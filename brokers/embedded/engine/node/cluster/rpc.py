"""Dispatches control API calls on this node and forwards them to peers.

The method ``do_NAME`` of an ``Api`` subclass handles the command NAME, which ``control.api`` declares.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct, convert, structs

from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.protocol import (
    ControlError,
    Params,
    bad_params,
    not_found,
    outcome_unknown,
    timed_out,
    validate,
)
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.formats import FormatTooOld
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS
from brokers.embedded.engine.core.metadata.site_pair import TransitionRefused
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.raft.records import UnreadableRecord
from brokers.embedded.engine.node.cluster.internal_vhost import check_call
from brokers.embedded.engine.node.cluster.peers import JSON, Peers
from brokers.embedded.engine.node.listeners.requests import OutcomeUnknownError, Request
from brokers.embedded.engine.node.pacing import Lane, current_lane

if TYPE_CHECKING:
    from brokers.embedded.engine.core.lease import TopologyLease
    from brokers.embedded.engine.node.cluster.directory import ClusterDirectory
    from brokers.embedded.engine.node.listeners.topology_requests import TopologyRequests
    from brokers.embedded.engine.node.local_node import LocalNode
    from brokers.embedded.engine.node.scheduler import Scheduler

QUEUE = "queue"
DELAYED = "delayed"
"""The values of ``api.StoreKind``."""
CALL_TIMEOUT_S: Final = 20.0
"""Timeout of a call to a peer, equal to the longest client timeout. A hung peer is disconnected much earlier."""
BROADCAST_TIMEOUT_S: Final = 4.0
"""Timeout of a call to all nodes.

It is short, so that the client is still waiting when a partial result is ready.
"""
MAX_CALL_AGE_S: Final = 5.0
"""A call that can change state is rejected if it may have been in transit for longer."""

Method = Callable[[Params], Awaitable[object]]
"""Takes the parameters of a call, and returns its result, both as plain JSON."""
Handler = Callable[..., Awaitable[Any]]

calling_user: ContextVar[str] = ContextVar("calling_user", default="")
"""The broker user for whom the current task executes a control API call, or empty if the caller names none."""

_log = logging.getLogger(__name__)


class Call(Struct):
    call: int
    method: str
    params: Params
    clock: int | None = None
    """The last clock value that the receiver has sent to the caller."""


class Reply(Struct):
    reply: int
    result: Any = None
    error: dict[str, Any] | None = None


class RpcDispatcher:
    """The registry of control API ``methods``, and the RPC client and server for calls between nodes."""

    def __init__(
        self,
        metadata: Metadata,
        local: LocalNode,
        directory: ClusterDirectory,
        peers: Peers,
        lease: TopologyLease,
        scheduler: Scheduler,
        run_with_token: Callable[[str, Params, Method], Awaitable[object]],
    ) -> None:
        self._scheduler = scheduler
        self._run_with_token = run_with_token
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
        if protocol.REQUIRED_FORMAT in params:
            required = validate(params[protocol.REQUIRED_FORMAT], int, protocol.REQUIRED_FORMAT)
            if required > self._peers.format:
                refusal = FormatTooOld(f"this use of {method!r:.80}", required, self._peers.format)
                raise ControlError(protocol.VERSION_MISMATCH, str(refusal))
        handler = self.methods.get(method)
        if handler is None:
            available = ", ".join(sorted(self.methods))
            raise ControlError(
                protocol.UNKNOWN_METHOD, f"unknown method {method!r}; available methods: {available}"
            )
        check_call(self._metadata.state, method, params)
        self._check_writable(api.COMMANDS[method], params)
        actor = params.get("actor")
        user = actor.get("user") if isinstance(actor, dict) else None
        calling_user.set(user if isinstance(user, str) else "")
        vhost = params.get("vhost")
        outer_lane = current_lane.get()
        current_lane.set(
            Lane(
                self._scheduler, (RpcDispatcher, calling_user.get()), vhost if isinstance(vhost, str) else ""
            )
        )
        try:
            if protocol.CONSOLE_TOKEN in params:
                return await self._run_with_token(method, params, handler)
            return await handler(params)
        except AmqpError as error:
            raise to_control_error(error, protocol.BAD_PARAMS) from error
        except FormatTooOld as error:
            raise ControlError(protocol.VERSION_MISMATCH, str(error)) from error
        except (UnreadableRecord, TransitionRefused) as error:
            raise protocol.conflict(str(error)) from error
        finally:
            current_lane.set(outer_lane)

    def _check_writable(self, command: type[api.Command[Any]], params: Params) -> None:
        """Raise ControlError ``conflict`` for a change in a virtual host that only the other site may change."""
        site = self._metadata.state.site
        # The commands that work in the console's virtual host only move and repair replicas.
        is_change = (
            command.effect != "read"
            and issubclass(command, api.VhostCommand | api.EntityCommand)
            and not command.allows_console_vhost
        )
        if is_change and not site.is_writable and str(params.get("vhost")) not in LOCAL_VHOSTS:
            raise protocol.conflict(site.refusal())

    async def call_node[Result](
        self, node: int, command: api.Command[Result], timeout_s: float = CALL_TIMEOUT_S
    ) -> Result:
        """Run ``command`` on ``node``, which may be this node. Raises the errors of ``forward``."""
        return command.parse_result(await self.forward(node, command.method, command.to_params(), timeout_s))

    async def forward(
        self, node: int, method: str, params: Params, timeout_s: float = CALL_TIMEOUT_S
    ) -> object:
        """Call ``method`` on ``node``, and return the result as plain JSON.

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
        make_error = timed_out if api.is_retryable(method) else outcome_unknown
        try:
            if not self._send(node, call_id, Call(call_id, method, params, self._lease.peer_clock(node))):
                raise timed_out(f"{name} is unreachable")
            async with asyncio.timeout(timeout_s):
                return await answer
        except TimeoutError:
            raise make_error(f"{name} did not answer {method!r} in time") from None
        except ConnectionResetError:
            raise make_error(f"the connection to {name} was lost before it answered") from None
        finally:
            del self._pending[call_id]
            answer.cancel()  # Otherwise, asyncio logs a failure that arrived as the call was abandoned.

    async def call_all[Result](
        self, command: api.Command[Result], timeout_s: float = BROADCAST_TIMEOUT_S
    ) -> tuple[dict[int, Result], list[str]]:
        """Call all reachable nodes. Return the results by node ID and the names of the peers that failed."""
        nodes = [self._local.me.id, *sorted(self._peers.connections)]
        answers = await asyncio.gather(
            *(self.call_node(node, command, timeout_s) for node in nodes),
            return_exceptions=True,
        )
        results: dict[int, Result] = {}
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
            task = asyncio.get_running_loop().create_task(self._handle_call(node, convert(message, Call)))
            self._handler_tasks.add(task)
            task.add_done_callback(self._handler_tasks.discard)
            return True
        if "reply" not in message:
            return False
        reply = convert(message, Reply)
        _, future = self._pending.get(reply.reply, (0, None))
        if future is not None and not future.done():
            if reply.error is not None:
                future.set_exception(ControlError.from_wire(reply.error))
            else:
                future.set_result(reply.result)
        return True

    def peer_down(self, node: int) -> None:
        """Fail the pending calls to a disconnected peer."""
        for peer, answer in self._pending.values():
            if peer == node and not answer.done():
                answer.set_exception(ConnectionResetError())

    async def _handle_call(self, node: int, call: Call) -> None:
        reply = Reply(call.call)
        try:
            self._check_age(call)
            reply.result = await self.call(call.method, call.params)
        except ControlError as error:
            reply.error = error.as_dict()
        except Exception as error:
            _log.exception(
                "remote call %r from node %d failed with an unexpected exception", call.method, node
            )
            reply.error = ControlError.from_exception(call.method, error).as_dict()
        self._send(node, call.call, reply)

    def _check_age(self, call: Call) -> None:
        """Raise ControlError ``timeout`` for a delayed call: its caller may have reported a failure by now."""
        if call.clock is None or api.is_retryable(call.method):
            return
        if (age := self._lease.age_of(call.clock)) > MAX_CALL_AGE_S:
            raise timed_out(
                f"the call {call.method!r} reached {self._local.me.name} after {age:.1f} s, too "
                "late to be run safely; try again"
            )

    def _send(self, node: int, call_id: int, envelope: Call | Reply) -> bool:
        message, data = protocol.split_data(structs.asdict(envelope))
        # One lane per call, so that a large reply does not delay other calls.
        sent = self._peers.send(node, JSON, [json.dumps(message).encode() + b"\n", data], ("call", call_id))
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
        names = [name.removeprefix("do_") for name in dir(self) if name.startswith("do_")]
        return {name: partial(self._run, api.COMMANDS[name], getattr(self, f"do_{name}")) for name in names}

    async def _run(self, command_type: type[api.Command[Any]], handler: Handler, params: Params) -> object:
        return await self._dispatch(command_type.from_params(params), params, handler)

    async def _dispatch(self, command: api.Command[Any], params: Params, handler: Handler) -> object:
        """Handle the validated ``command``, and return its result as plain JSON."""
        return command.encode_result(await handler(command))

    @property
    def _state(self) -> MetadataState:
        return self._metadata.state

    def _vhost(self, name: str) -> VHost:
        """Return a virtual host. Raise ControlError ``not-found`` if it is unknown."""
        vhost = self._state.vhosts.get(name)
        if vhost is None:
            raise not_found(coded_text(TextCode.VHOST_NOT_FOUND, name=repr(name)))
        return vhost


class Committer:
    """Commits metadata commands for control API methods and waits for the result."""

    def __init__(self, scheduler: Scheduler, topology: TopologyRequests) -> None:
        self._scheduler = scheduler
        self._topology = topology

    async def commit(self, command: Command) -> dict[str, Any]:
        """Commit ``command`` and return its result value. Raise ControlError if it is rejected."""
        with protocol.as_bad_params():
            command.validate()
        user = calling_user.get()
        result: Result = await self.await_result(lambda done: self._topology.submit(command, done, user))
        if result.error is not None:
            raise to_control_error(result.error)
        return result.value if isinstance(result.value, dict) else {}

    async def await_current_metadata(self) -> None:
        await self.await_result(self._topology.await_lease)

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


def parse_report_time(report: api.Table) -> int:
    """Return the time that identifies an audit report. Raises ControlError ``bad-params``."""
    return validate(report.get("at"), api.Natural, "at")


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


def queue_of(state: MetadataState, command: api.QueueCommand[Any]) -> QueueInfo:
    return find_queue(state, command.vhost, command.name, command.kind)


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
