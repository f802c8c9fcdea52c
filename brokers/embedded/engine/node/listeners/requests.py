"""Client requests that wait for the cluster: timeouts, withdrawal, and how a failure is reported.

A request that is refused never takes effect. Once a step that changes state has left this node, the request can no
longer be refused: it fails with ``OutcomeUnknownError``, and only after that step can no longer remove anything
that is confirmed later.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from math import inf
from typing import NamedTuple

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import ClientChannel
from brokers.embedded.engine.core.lease import MAX_EFFECT_DELAY_S
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy

NO_LEADER_TIMEOUT_S = 15.0
"""The time that a request waits for a queue or cluster that has no leader."""
LEADER_TIMEOUT_S = 60.0
"""The time that a request waits for a leader, whose disks may be slow."""
NOWAIT_GRACE_S = 1.0
"""The time that a ``nowait`` request continues after its client has left. Such clients close without waiting."""
TIMEOUT_CHECK_INTERVAL_S = 0.2
RESUME_BATCH_SIZE = 256
"""Maximum number of deferred requests that resume in one tick."""

_log = logging.getLogger(__name__)


class OutcomeUnknownError(AmqpError):
    """The request was not answered in time, and it may have taken effect."""


class Dependency(NamedTuple):
    """The queue or cluster that a client request is waiting for, and the error to report if it times out."""

    name: str
    make_error: Callable[[str], AmqpError]
    has_leader: Callable[[], bool]
    needs_topology: bool = False
    """The request is waiting for this node's topology to be current."""

    def awaiting_topology(self) -> Dependency:
        return self._replace(has_leader=lambda: False, needs_topology=True)


CLUSTER = Dependency("the cluster", errors.internal_error, lambda: False)


def queue_dependency(info: QueueInfo, proxy: QueueProxy | None = None) -> Dependency:
    """Return the dependency on a queue's leader. It fails with 541, as RabbitMQ's quorum queues do.

    It must not fail with 404: clients take that for a missing queue, and some then delete and declare it.
    """
    name = f"queue '{info.name}' in vhost '{info.vhost}'"
    return Dependency(name, errors.internal_error, lambda: proxy is not None and proxy.leader is not None)


def fenced_error(info: QueueInfo, *, is_deletion: bool = False) -> AmqpError:
    """Return the error for a request that needs the leader of a queue whose replicas are all fenced."""
    kind = "exchange" if info.type == DELAY_QUEUE else "queue"
    state = f"{errors.resource(kind, info.name, info.vhost)} is fenced after a fault"
    if is_deletion:
        return errors.precondition_failed(
            f"{state} and may hold messages; an operator can force the deletion"
        )
    return errors.internal_error(f"{state}; it keeps its messages until an operator has repaired it")


Withdraw = Callable[[], float | None]
"""Stops a step from being sent again. Returns the current time if it may still change state, otherwise None."""


def _nothing_to_withdraw() -> None:
    """Do nothing. This is the ``Withdraw`` callback of a request that has sent nothing to another node."""


class Request:
    """A client request that needs the cluster, such as a declare, from its arrival to its answer.

    It waits for one step at a time, for example a metadata commit or the reply of a queue's leader.
    """

    __slots__ = (
        "_done",
        "_requests",
        "_withdraw",
        "deadline",
        "dependency",
        "failure",
        "fall_back",
        "grace_s",
        "is_from_application",
        "is_nowait",
        "last_sent_at",
        "on_end",
        "owner",
        "started_at",
        "subject",
        "user",
    )

    def __init__(
        self, requests: Requests, owner: Hashable, done: Callable[..., None], now: float, *, is_nowait: bool
    ) -> None:
        self._requests = requests
        self._done: Callable[..., None] | None = done
        self._withdraw: Withdraw = _nothing_to_withdraw
        self.on_end: Callable[[], None] | None = None
        self.owner = owner
        self.user = ""
        """The user to whom the event exchange attributes the request's changes."""
        self.subject: tuple[str, str] | None = None
        """The vhost and name of the queue or exchange that the request declares or binds, if it exists."""
        self.is_nowait = is_nowait
        self.is_from_application = False
        """False for the requests of operators, of the management API and of the broker itself."""
        self.started_at = now
        self.grace_s = 0.0
        """The additional time that the request waits without a leader."""
        self.deadline = inf
        self.dependency: Dependency | None = None
        self.fall_back: Callable[[float], None] | None = None
        """Called regularly with the seconds waited. It may complete the current step without its dependency."""
        self.last_sent_at: float | None = None
        """When a step that can change state last left this node."""
        self.failure: AmqpError | None = None
        """The timeout error. It is reported only once the request can no longer take effect unexpectedly."""

    def wait_for(self, dependency: Dependency, withdraw: Withdraw = _nothing_to_withdraw) -> None:
        """Record what the request waits for next, and the callback that stops that step from being resent."""
        self.dependency = dependency
        self._withdraw = withdraw
        self.fall_back = None

    def if_unavailable(self, proxy: QueueProxy, proceed: Callable[[], None]) -> None:
        """Call ``proceed``, possibly at once, if the current step waits for an unavailable transient queue."""
        previous = self.fall_back

        def fall_back(waited_s: float) -> None:
            if proxy.is_unavailable:
                self.fall_back = None
                proceed()
            elif previous is not None:
                previous(waited_s)

        self.fall_back = fall_back
        if proxy.is_unavailable:
            self.step(fall_back)(0.0)

    def give_up(self, make_error: Callable[[str], AmqpError], reason: str) -> None:
        """Fail the request: at once, or if it may have taken effect, once it can no longer do so unexpectedly."""
        self.withdraw()
        if self.last_sent_at is None:
            self.finish(make_error(reason))
        else:
            # First in the text, which AMQP truncates to 255 bytes.
            error = make_error(f"the outcome is unknown: {reason}")
            self.failure = OutcomeUnknownError(error.code, error.text)

    def step(self, callback: Callable[..., None]) -> Callable[..., None]:
        """Wrap ``callback`` to run only while the request is pending. An exception in it fails the request."""

        def run(*values: object) -> None:
            if self._done is None or self.failure is not None:
                return
            try:
                callback(*values)
            except Exception:
                _log.exception("An AMQP client request failed with an unexpected exception")
                self.withdraw()
                self.finish(errors.internal_error("see the node's log"))

        return run

    def refuse(self, error: AmqpError, retry: Callable[[], None]) -> None:
        """Finish with ``error``. If it is only a pending authorization, call ``retry`` after the decision."""
        if isinstance(error, errors.AuthorizationPending):
            self.dependency = None  # The backend's own timeout applies.
            error.wait(self.step(retry))
        else:
            self.finish(error)

    def mark_state_changed(self) -> None:
        """Record that the request has changed state, so that a later timeout is reported as an unknown outcome."""
        if self.last_sent_at is None:
            self.last_sent_at = -inf

    def withdraw(self) -> None:
        """Stop resending the request's current step, and record whether it may still take effect."""
        withdraw, self._withdraw = self._withdraw, _nothing_to_withdraw
        sent_at = withdraw()
        if sent_at is not None:
            self.last_sent_at = sent_at

    def finish(self, *answer: object) -> None:
        """Pass ``answer`` to the requester, unless the request has already ended."""
        done = self._done
        self._end()
        if done is not None:
            done(*answer)

    def cancel(self) -> None:
        """Withdraw the request without an answer, because the requester is gone."""
        self.withdraw()
        self._end()

    def _end(self) -> None:
        self._done = None
        self._withdraw = _nothing_to_withdraw
        self.fall_back = None
        self._requests.remove(self)
        on_end, self.on_end = self.on_end, None
        if on_end is not None:
            on_end()


class Requests:
    """The pending requests of a node.

    ``clock()`` excludes time during which the process was paused. ``is_isolated(grace_s)`` means that the node has
    had no majority for so long that requests should fail without waiting for their timeout.

    A timeout closes an application's connection, so its requests wait ``grace_s`` longer than those of operators.
    They then outlast any node that is only paused.
    """

    def __init__(
        self, clock: Callable[[], float], is_isolated: Callable[[float], bool], grace_s: float = 0.0
    ) -> None:
        self._grace_s = grace_s
        self._clock = clock
        self._is_isolated = is_isolated
        self._pending: dict[Request, None] = {}
        self._by_owner: dict[Hashable, Request] = {}
        self._deferred: dict[Request, tuple[Callable[[], bool], Callable[[], None]]] = {}
        self._check_at = 0.0
        self.reschedule: Callable[[], None] = lambda: None
        """Called when ``has_deferred`` becomes true."""

    def start(
        self, done: Callable[..., None], owner: ClientChannel | None = None, *, is_nowait: bool = False
    ) -> Request:
        """Register a request. ``owner`` is its channel, which has at most one request at a time."""
        request = Request(self, owner, done, self._clock(), is_nowait=is_nowait)
        self._pending[request] = None
        if owner is not None:
            self._by_owner[owner] = request
            request.is_from_application = not owner.connection.is_direct
            request.grace_s = self._grace_s if request.is_from_application else 0.0
        return request

    def remove(self, request: Request) -> None:
        self._pending.pop(request, None)
        self._deferred.pop(request, None)
        if self._by_owner.get(request.owner) is request:
            del self._by_owner[request.owner]

    def defer(self, request: Request, condition: Callable[[], bool], resume: Callable[[], None]) -> None:
        """Call ``resume`` in a later tick in which ``condition()`` is true, unless the request ends first."""
        self._deferred[request] = condition, resume
        self.reschedule()

    def abandon(self, owner: Hashable) -> None:
        """Withdraw the request of a channel that has closed."""
        request = self._by_owner.pop(owner, None)
        if request is None:
            return
        if request.is_nowait and request.dependency is not None and request.dependency.has_leader():
            request.deadline = self._clock() + NOWAIT_GRACE_S
        else:
            request.cancel()

    def has_deferred(self) -> bool:
        return bool(self._deferred)

    def tick(self) -> None:
        """Resume deferred requests and fail those that have timed out."""
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + TIMEOUT_CHECK_INTERVAL_S
            for request in list(self._pending):
                self._check_timeout(request, now, is_isolated=self._is_isolated(request.grace_s))
        self.resume()

    def resume(self) -> None:
        """Resume the deferred requests whose condition is true."""
        budget = RESUME_BATCH_SIZE
        for request, (condition, resume) in list(self._deferred.items()):
            if budget and request in self._deferred and condition():
                budget -= 1
                del self._deferred[request]
                request.step(resume)()

    def _check_timeout(self, request: Request, now: float, *, is_isolated: bool) -> None:
        if now >= request.deadline:
            request.cancel()
            return
        if request.fall_back is not None:
            request.step(request.fall_back)(now - request.started_at)
        if request.failure is None and request.dependency is not None:
            reason = _timeout_reason(
                request.dependency, now - request.started_at, request.grace_s, is_isolated=is_isolated
            )
            if reason:
                request.give_up(request.dependency.make_error, reason)
        sent_at = request.last_sent_at
        if request.failure is not None and sent_at is not None and now >= sent_at + MAX_EFFECT_DELAY_S:
            request.finish(request.failure)


class PendingCleanups:
    """Counts the unfinished cleanups of each connection.

    A cleanup deletes the connection's exclusive queues, or an auto-delete queue that lost its last consumer.
    The close-ok or cancel-ok waits for it, so that the client can reuse the queue names immediately.
    """

    def __init__(self, requests: Requests) -> None:
        self._requests = requests
        self._pending: dict[Hashable, int] = {}
        self._waiting: dict[Hashable, list[Callable[[], None]]] = {}

    def begin(self, connection: Hashable) -> Request:
        """Delay the connection's next close-ok or cancel-ok until the returned request ends or times out."""
        self._pending[connection] = self._pending.get(connection, 0) + 1

        def finish(*answer: object) -> None:
            remaining = self._pending[connection] = self._pending[connection] - 1
            if not remaining:
                del self._pending[connection]
                for done in self._waiting.pop(connection, ()):
                    done()

        request = self._requests.start(finish)
        request.wait_for(CLUSTER)
        return request

    def wait(self, connection: Hashable, done: Callable[[], None]) -> None:
        """Call ``done`` when the connection has no unfinished cleanup, which may be immediately."""
        if connection in self._pending:
            self._waiting.setdefault(connection, []).append(done)
        else:
            done()


def _timeout_reason(
    dependency: Dependency, waited_s: float, grace_s: float, *, is_isolated: bool
) -> str | None:
    """Return why a request fails now, or None if it may wait longer."""
    name = dependency.name
    timeout_s = NO_LEADER_TIMEOUT_S + grace_s
    if dependency.has_leader():
        if waited_s >= LEADER_TIMEOUT_S:
            return f"{name} has a leader, which has not answered for {LEADER_TIMEOUT_S:g} s; check the nodes' disks"
    elif is_isolated:
        return f"{name} is unavailable: this node cannot reach a majority of the cluster; try another node"
    elif waited_s >= timeout_s and dependency.needs_topology:
        return (
            f"{name} is unavailable: no majority has confirmed the topology for {timeout_s:g} s; "
            "check the network and the nodes' disks"
        )
    elif waited_s >= timeout_s:
        return f"{name} has had no leader for {timeout_s:g} s: a majority of its replicas is unreachable"
    return None
