"""The part of a queue proxy that asks the leader to count, purge or close the queue."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.queue.empty_check import EmptyCheck
from brokers.embedded.engine.core.queue_protocol import messages as m

if TYPE_CHECKING:
    from brokers.embedded.engine.core.queue_protocol.proxy import QueueProxy


@dataclass(slots=True)
class _PendingRequest:
    message: m.Query | m.Close
    done: Callable[[int | None, int], None]
    end: int = m.ALL_POSITIONS
    """The queue position below which a purge removes messages (see ``messages.Prepare``)."""
    was_sent: bool = False
    """True if a purge or ``Close`` has been sent to a leader, which may have executed it."""

    @property
    def changes_state(self) -> bool:
        return isinstance(self.message, m.Close) or self.message.purge


class ProxyRequests:
    """Retains a node's requests to one queue until a leader has answered them."""

    def __init__(self, proxy: QueueProxy) -> None:
        self._proxy = proxy
        self._next_request = 0
        self.owes_dead_letters = False
        """True if the leader has closed the queue, but could not forward all of its dead letters in time."""
        self.pending: dict[int, _PendingRequest] = {}
        self.round_trips: dict[int, Callable[[], None]] = {}
        """The callbacks of ``await_round_trip``, by request number."""

    def count_or_purge(self, purge: bool, done: Callable[[int | None, int], None]) -> int:
        """Count or purge the ready messages. Return a request number for ``withdraw``.

        Calls ``done(ready or purged, consumers)``, or ``done(None, 0)`` if the queue is deleted first.
        """
        return self._request(m.Query(self._proxy.group, self._next_request, purge), done)

    def close(self, if_unused: bool, if_empty: EmptyCheck, done: Callable[[int | None, int], None]) -> int:
        """Close the queue for deletion if the conditions hold. Return a request number for ``withdraw``.

        Calls ``done(ready, consumers)`` (see ``messages.QueryResponse``), or ``done(None, 0)`` if the queue
        is deleted before the request was sent.
        """
        return self._request(m.Close(self._proxy.group, self._next_request, if_unused, if_empty), done)

    def await_round_trip(self, on_done: Callable[[], None]) -> None:
        """Call ``on_done`` once the leader has handled all that was sent to it so far, or is lost.

        The deliveries that the leader has sent until then arrive first.
        """
        self.round_trips[self._next_request] = on_done
        if self._proxy.is_unavailable:
            self._proxy.schedule_flush()
        self._proxy.send_to_leader(m.Query(self._proxy.group, self._next_request, False))
        self._next_request += 1

    def withdraw(self, number: int) -> bool:
        """Drop a request, so that no later leader receives it. Return whether it may still take effect."""
        request = self.pending.pop(number, None)
        if request is None:
            return False
        if request.changes_state and self._proxy.leader is not None:
            self._proxy.send(self._proxy.leader, m.Withdraw(self._proxy.group, number))
        return request.was_sent

    def _request(self, message: m.Query | m.Close, done: Callable[[int | None, int], None]) -> int:
        request = self.pending[message.request] = _PendingRequest(message, done)
        self._next_request += 1
        self._proxy.send_buffered()
        self._send_request(request)
        return message.request

    def _send_request(self, request: _PendingRequest) -> None:
        if request.changes_state:
            self._proxy.send_to_leader(m.Prepare(self._proxy.group, request.message.request, request.end))
        else:
            self._proxy.send_to_leader(request.message)

    def resend(self) -> None:
        """Send all unanswered requests to a new leader."""
        for request in self.pending.values():
            self._send_request(request)

    def on_prepared(self, node: int, message: m.Prepared) -> None:
        request = self.pending.get(message.request)
        if request is not None and node == self._proxy.leader:
            request.end = message.end
            request.was_sent = True
            self._proxy.send(node, request.message)

    def on_query_response(self, node: int, message: m.QueryResponse) -> None:
        self.owes_dead_letters |= message.owes_dead_letters
        if message.request in self.pending:
            self.pending.pop(message.request).done(message.ready, message.consumers)
        elif message.request in self.round_trips:
            self.round_trips.pop(message.request)()

    def complete_round_trips(self) -> None:
        """Complete the round trips that a lost leader will not answer.

        The next leader gets any new prefetch limits.
        """
        callbacks = self.round_trips
        self.round_trips = {}
        for on_done in callbacks.values():
            on_done()

    def on_queue_closed(self) -> None:
        """Complete all pending requests without the leader, because the queue is deleted or has crashed."""
        requests, self.pending = self.pending, {}
        for request in requests.values():
            # A ``Close`` that was sent may be what deleted the queue, so it must not be repeated on a successor.
            request.done(0 if isinstance(request.message, m.Close) and request.was_sent else None, 0)
