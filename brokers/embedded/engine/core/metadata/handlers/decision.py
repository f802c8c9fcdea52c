"""The results of ``decide``: the next step that a node takes for an AMQP method."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Literal

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.methods import Method
from brokers.embedded.engine.core.metadata.authorization import Principal
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.state_machine import Result
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.queue.empty_check import EmptyCheck


@dataclass(frozen=True, slots=True)
class Context:
    """The client on whose behalf an AMQP method runs. A ``user`` of None is an operator, with all permissions.

    ``new_name(prefix)`` generates a unique name for a server-named queue. ``placement_nodes()`` returns the nodes
    that can host new replicas. ``last_queue`` is the queue last declared on the channel, if
    any, which an empty queue name refers to. ``default_queue_type`` is the node's default, for vhosts that have
    none. ``is_event_exchange_enabled`` lets users without a monitoring tag bind to the event exchange.
    ``is_forced`` lets an operator delete a queue that has no leader, and whose messages are therefore unknown.
    """

    vhost: str
    user: Principal | None
    connection: str
    node: int
    new_name: Callable[[str], str]
    placement_nodes: Callable[[], Collection[int]]
    last_queue: str = ""
    default_queue_type: str = "classic"
    is_event_exchange_enabled: bool = False
    is_forced: bool = False


@dataclass(frozen=True, slots=True)
class QueueRequest:
    """A decision to send a request to the queue's leader, and then continue with ``then(messages, consumers)``.

    ``count`` returns the counts, ``purge`` drops the ready messages, and ``close`` stops accepting messages
    before a deletion, subject to ``if_unused`` and ``if_empty``. ``messages`` is the number of ready or
    purged messages.

    If ``required`` is false and the leader is unavailable, ``then`` gets an estimate. If the queue is deleted
    before it responds, the method is decided again.

    A request to an unavailable transient queue never waits. It is refused if it is ``required``, unless it
    ``may_skip_home``.
    """

    info: QueueInfo
    action: Literal["count", "purge", "close"]
    then: Callable[[int, int], Decision]
    required: bool = True
    if_unused: bool = False
    if_empty: EmptyCheck = EmptyCheck.NONE
    may_skip_home: bool = False
    is_declaration: bool = False
    """True if the request would have created the queue, had it not existed."""


@dataclass(frozen=True, slots=True)
class Commit:
    """A decision to commit ``command`` to the metadata group, and then continue with ``then(result)``."""

    command: Command
    then: Callable[[Result], Decision]


Decision = Method | AmqpError | QueueRequest | Commit | None
"""The next step for an AMQP method: a reply, an error, a request or commit to perform first, or None (nowait)."""


def reply_after_commit(reply: Method | None) -> Callable[[Result], Decision]:
    """Build a ``Commit.then`` callback that returns ``reply``, or the error if the command was rejected."""

    def then(result: Result) -> Decision:
        return result.error if result.error is not None else reply

    return then
