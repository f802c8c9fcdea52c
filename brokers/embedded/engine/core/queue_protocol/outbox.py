"""Messages that a queue leader has yet to send, and requests that it has yet to serve."""

from __future__ import annotations

from collections.abc import Callable

from brokers.embedded.engine.core.queue_protocol import messages as m

Command = m.Query | m.Close | m.Prepare
Request = m.Get | Command
"""A message to the queue leader that expects a response."""
_RequestKey = tuple[int, bool, int]
"""The sender, whether the request is a ``Get``, and its consumer's number or else its own."""


def _key_of(node: int, request: Request) -> _RequestKey:
    return (node, True, request.consumer) if isinstance(request, m.Get) else (node, False, request.request)


class Outbox:
    """Outgoing messages as ``(node, message)`` pairs, grouped by when they may be sent."""

    def __init__(self) -> None:
        self.messages: list[tuple[int, m.Message]] = []
        """Messages that are ready to send, in order."""
        self.after_settlement: list[tuple[int, m.Message]] = []
        """Replies that wait until all pending settlements are committed."""
        self.settled_to: dict[int, m.SettledTo] = {}
        """The reply to each node's latest settlement, which also covers its earlier ones.

        Like ``after_settlement``, it waits until the pending settlements are committed.
        """
        self.on_commit: dict[int, list[tuple[int, m.Message]]] = {}
        """Replies to send and requests to serve once the entry at a log index is committed."""
        self.last_index = 0
        """Log index of the last proposed entry."""

    def schedule_settlement_replies(
        self,
        proposals: list[tuple[bytes, list[tuple[int, m.Message]]]],
        applied: int,
        *,
        has_pending_requeues: bool,
    ) -> None:
        """Hold the replies to acks and rejects until the last pending log entry, if any, is committed."""
        if not has_pending_requeues:  # ``SettledTo`` covers requeues too.
            self.after_settlement[:0] = self.settled_to.items()
            self.settled_to.clear()
        if proposals:
            proposals[-1][1].extend(self.after_settlement)
        elif self.last_index > applied and self.after_settlement:
            self.on_commit.setdefault(self.last_index, []).extend(self.after_settlement)
        else:
            self.messages.extend(self.after_settlement)
        self.after_settlement = []

    def take(self) -> list[tuple[int, m.Message]]:
        """Remove and return the ``(node, message)`` pairs that are ready to send."""
        messages, self.messages = self.messages, []
        return messages

    def drop_node(self, node: int) -> None:
        """Drop the deferred replies for ``node``."""
        self.settled_to.pop(node, None)
        self.after_settlement = [reply for reply in self.after_settlement if reply[0] != node]
        for index, replies in self.on_commit.items():
            self.on_commit[index] = [reply for reply in replies if reply[0] != node]


class PendingRequests:
    """Requests to the queue leader that have not been served yet, as ``(node, request)`` pairs."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self.gets: list[tuple[int, m.Get]] = []
        self.commands: list[tuple[int, Command]] = []
        self.after_publishes: list[tuple[int, Request]] = []
        """Requests that arrived after uncommitted publishes. Their responses must reflect those publishes."""
        self.after_settlements: list[tuple[int, m.Get]] = []
        """Gets that arrived after uncommitted settlements, which may release the next message of a group."""
        self._canceled: set[_RequestKey] = set()
        """The requests that ``drop_canceled`` has yet to drop. A search for each one would take quadratic time."""

    def cancel_gets(self, node: int, consumer: int) -> None:
        self._canceled.add((node, True, consumer))

    def cancel_command(self, node: int, number: int) -> None:
        self._canceled.add((node, False, number))

    def drop_canceled(self) -> None:
        """Drop the canceled requests in one search. Call this before serving any request."""
        if canceled := self._canceled:
            self._canceled = set()
            self.drop(lambda node, request: _key_of(node, request) in canceled)

    def prepare_for(self, node: int, request: Request) -> None:
        """Ensure that no earlier cancellation applies to ``request``. Call this before adding it."""
        if self._canceled and _key_of(node, request) in self._canceled:
            self.drop_canceled()

    def drop(self, should_drop: Callable[[int, Request], bool]) -> None:
        """Drop all requests that match ``should_drop``, including those that wait for a commit."""

        def is_wanted(entry: tuple[int, m.Message]) -> bool:
            node, message = entry
            return not (isinstance(message, Request) and should_drop(node, message))

        self.gets = list(filter(is_wanted, self.gets))
        self.commands = list(filter(is_wanted, self.commands))
        self.after_publishes = list(filter(is_wanted, self.after_publishes))
        self.after_settlements = list(filter(is_wanted, self.after_settlements))
        for index, messages in self._outbox.on_commit.items():
            self._outbox.on_commit[index] = list(filter(is_wanted, messages))

    def release(self, messages: list[tuple[int, m.Message]]) -> None:
        """Release deferred messages: send the replies, and queue the requests to be served next."""
        for node, message in messages:
            if isinstance(message, m.Get):
                self.gets.append((node, message))
            elif isinstance(message, Command):
                self.commands.append((node, message))
            else:
                self._outbox.messages.append((node, message))

    def snapshot(self) -> dict[int, Request]:
        """Return the requests that are ready to be served, by identity, because successive ones can be equal."""
        waiting: list[tuple[int, Request]] = [*self.gets, *self.commands]
        return {id(request): request for _, request in waiting}

    def take_newer(self, snapshot: dict[int, Request]) -> list[tuple[int, m.Message]]:
        """Remove and return the requests that have become ready since ``snapshot``. ``release`` restores them."""
        waiting: list[tuple[int, m.Message]] = [*self.gets, *self.commands]
        self.gets = []
        self.commands = []
        self.release([entry for entry in waiting if id(entry[1]) in snapshot])
        return [entry for entry in waiting if id(entry[1]) not in snapshot]

    def release_after_settlements(self) -> None:
        """Release the ``basic.get`` requests that waited for earlier acks and rejects, to be served next."""
        self.gets += self.after_settlements
        self.after_settlements = []

    def defer_until_settled(self, replies: list[tuple[int, m.Message]]) -> None:
        """Hold ``basic.get`` requests until earlier settlements commit, in that log entry's ``replies``."""
        replies.extend(self.after_settlements)
        self.after_settlements = []

    def defer_until_committed(self, proposals: list[tuple[bytes, list[tuple[int, m.Message]]]]) -> None:
        """Hold the requests that followed uncommitted publishes until the last proposed log entry is committed."""
        # Read-your-writes: a client that publishes and then queries the queue must see its own messages.
        waiting = (
            proposals[-1][1] if proposals else self._outbox.on_commit.setdefault(self._outbox.last_index, [])
        )
        waiting.extend(self.after_publishes)
        self.after_publishes = []
