"""The base classes of the control API handlers and of the statistics collectors."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import (
    NOT_FOUND,
    ControlError,
    Params,
    access_refused,
    bad_params,
    no_quorum,
    not_found,
)
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.embedded.engine.core.amqp.errors import AmqpError, AuthorizationPending
from brokers.embedded.engine.core.metadata.accounts import Account
from brokers.embedded.engine.core.queue.term_history import TermHistory
from brokers.embedded.engine.node.cluster.rpc import Api, Handler, queue_of

if TYPE_CHECKING:
    from brokers.embedded.engine.core.metadata.topology import QueueInfo
    from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
    from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
    from brokers.embedded.engine.node.queues.replicas import QueueReplica

NEW_LEADER_TIMEOUT_S: Final = 3.0
"""The timeout for the election of a new leader after the leader is lost during a call."""
POLL_INTERVAL_S: Final = 0.02

waiting_since: ContextVar[float] = ContextVar("waiting_since")
"""The loop time at which the current task's command began to wait for current metadata."""


class Component:
    """Base class that stores the commonly used components of a node as attributes."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        self._local = cluster.local
        self._scheduler = cluster.scheduler
        self._clock = cluster.clock
        self._metadata = cluster.metadata
        self._replication = cluster.replication
        self._peers = cluster.peers
        self._directory = cluster.directory
        self._lease = cluster.lease
        self._calls = cluster.calls
        self._guard = cluster.guard
        self._listener_config = messaging.listener_config
        self._sockets = messaging.sockets
        self._broker = messaging.broker
        self._alarms = messaging.alarms
        self._queues = messaging.queues
        self._committer = messaging.committer


class LeaderQueue(NamedTuple):
    """A queue, or the internal queue of a delayed exchange, that this node leads."""

    info: QueueInfo
    replica: QueueReplica
    leader: QueueLeader


def check_cursor(name: str, cursor: str, history: TermHistory) -> None:
    """Raise ControlError ``not-found`` if the positions of ``cursor`` may mean other messages by now."""
    try:
        stored = TermHistory.from_cursor(cursor)
    except ValueError as error:
        raise bad_params(str(error)) from error
    if (shared_end := stored.shared_end(history)) < stored.end:
        raise not_found(
            f"queue {name!r} was replaced or rolled back after the messages were selected, so the "
            f"positions from {shared_end} on may mean other messages; select the messages again"
        )


class ManagementApi(Component, Api):
    """Base class of control API handlers. If a command requires it, awaits current metadata or calls the leader.

    The handler of a command that runs on the ``queue leader`` also receives the ``LeaderQueue``.
    """

    async def _dispatch(self, command: api.Command[Any], params: Params, handler: Handler) -> object:
        if command.effect == "read" and not command.works_in_minority:
            await self._await_majority(type(command))
        elif command.needs_topology_lease:
            waiting_since.set(self._scheduler.now())
            await self._committer.await_current_metadata()
        elif isinstance(command, api.VhostCommand) and not self._lease.is_current():
            try:
                return await self._route(command, params, handler)
            except ControlError as error:
                if error.code != NOT_FOUND:
                    raise
            # Only current metadata proves that an object does not exist.
            await self._await_majority(type(command))
        return await self._route(command, params, handler)

    async def _await_majority(self, command: type[api.Command[Any]]) -> None:
        """Wait until a majority has confirmed this node's metadata. Raises ControlError ``no-quorum``."""
        deadline = self._scheduler.now() + command.MAJORITY_TIMEOUT_S
        while not (self._lease.is_valid() if command.needs_topology_lease else self._lease.is_current()):
            if self._scheduler.now() >= deadline:
                raise no_quorum(coded_text(TextCode.NO_MAJORITY, node=self._local.me.name))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _route(self, command: api.Command[Any], params: Params, handler: Handler) -> object:
        if command.runs_on == "queue leader" and isinstance(command, api.QueueCommand):
            return await self._run_at_leader(command, params, handler)
        return await super()._dispatch(command, params, handler)

    async def _run_at_leader(
        self, command: api.QueueCommand[Any], params: Params, handler: Handler
    ) -> object:
        """Call ``handler`` if this node is the leader, and otherwise forward the call to the leader.

        A retryable call is sent to the next leader if the leader is lost before it replies.
        """
        deadline = 0.0
        while True:
            info = queue_of(self._state, command)
            replica = self._queues.replicas.get(info.group)
            if replica is not None and replica.leader is not None:
                if command.cursor:
                    check_cursor(command.name, command.cursor, replica.state.term_history)
                return command.encode_result(
                    await handler(command, LeaderQueue(info, replica, replica.leader))
                )
            leader = self._queues.leader_of(info.group)
            if leader in self._peers.connections:
                try:
                    # Unparsed, because the caller and the leader may know fields that this node does not.
                    return await self._calls.forward(leader, command.method, params)
                except ControlError:
                    if leader in self._peers.connections or not api.is_retryable(command.method):
                        raise
                    deadline = deadline or self._scheduler.now() + NEW_LEADER_TIMEOUT_S
            elif leader == self._local.me.id:  # This node is transferring the leadership, or has lost it.
                deadline = deadline or self._scheduler.now() + NEW_LEADER_TIMEOUT_S
            if self._scheduler.now() >= deadline:
                raise no_quorum(coded_text(TextCode.NO_LEADER, name=repr(info.name)))
            await asyncio.sleep(POLL_INTERVAL_S)

    def _readable_replica(self, group: int) -> QueueReplica:
        """Return this node's replica. A fenced one is refused, because its state may be half changed."""
        replica = self._queues.replicas.get(group)
        if replica is None or group in self._queues.fences.local:
            raise not_found(f"{self._local.me.name} has no readable replica of Raft group {group}")
        return replica

    def _principal(self, actor: api.Actor, login: api.RequiredLogin | None) -> Account | str:
        """Return the identity whose permissions apply to a command. Raises ControlError ``access-refused``."""
        if login is None or login.backend == "internal":
            return actor.user
        chain = self._broker.logins.chain
        account = chain.create_account(actor.user, login.backend, login.tags, actor.peer) if chain else None
        if account is None:
            raise access_refused(f"the login of {actor.user!r} through {login.backend} is no longer valid")
        return account

    async def _check_open(self, user: Account | str, vhost: str) -> None:
        """Raise ``AmqpError`` 530 unless ``user`` may open ``vhost``."""
        results: asyncio.Queue[AmqpError | None] = asyncio.Queue()

        def check() -> None:
            try:
                self._metadata.check_open(user, vhost)
            except AuthorizationPending as pending:
                pending.wait(check)
            except AmqpError as error:
                results.put_nowait(error)
            else:
                results.put_nowait(None)

        check()
        if (refusal := await results.get()) is not None:
            raise refusal
