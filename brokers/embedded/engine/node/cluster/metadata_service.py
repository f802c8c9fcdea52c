"""Submits metadata commands to the metadata leader, and applies the committed ones.

Commands carry the ID of the node's process and a serial number, so a command that is resent after a leader change
is applied only once. ``core.lease`` ensures that no other node acts on the previous state after a client has been
answered.
"""

from __future__ import annotations

import logging
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, replace

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import budget
from brokers.embedded.engine.core.metadata.commands import (
    Command,
    Proposal,
    decode_proposal,
    encode_proposal,
    get_vhost,
)
from brokers.embedded.engine.core.metadata.events import Event
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.pacing import FairQueue

_log = logging.getLogger(__name__)

RESEND_INTERVAL_S = 1.0
"""An unanswered command is resent at this interval, because its leader may have been deposed."""
MAX_IN_FLIGHT = 64
"""Maximum metadata commands in flight per virtual host, so that one virtual host cannot delay all others."""

ResultCallback = Callable[[Result], None]


@dataclass(slots=True, eq=False)
class PendingCommand:
    command: Command
    on_applied: ResultCallback
    lane: str
    """The key that keeps commands in order: the command's virtual host, or else its operation."""
    performed_by: str
    serial: int = 0
    payload: bytes = b""
    events: tuple[Event, ...] = ()
    """The events of the parts that were applied so far."""
    has_begun: bool = False
    resend_at: float = 0.0
    was_sent: bool = False


def _ignore(result: Result) -> None:
    """Stand in for the callback of a command whose submitter no longer waits."""


class MetadataService:
    """Tracks this node's pending commands.

    ``forward(payload)`` sends a command to the metadata leader, and returns False if no leader is known.
    ``on_own_change`` is called once for each successful command of this process, even if it was withdrawn.
    """

    def __init__(
        self,
        metadata: Metadata,
        boot: int,
        *,
        forward: Callable[[bytes], bool],
        on_event: Callable[[Event], None],
        on_own_change: Callable[[Proposal, Result], None] = lambda proposal, result: None,
    ) -> None:
        self.metadata = metadata
        self._boot = boot
        self._forward = forward
        self._on_event = on_event
        self._on_own_change = on_own_change
        self.on_change: Callable[[Proposal, Result], None] = lambda proposal, result: None
        """Called for each successful command of any node, before its events affect clients."""
        self.reschedule: Callable[[], None] = lambda: None
        """Called when ``needs_tick`` may have become true."""
        self._serial = 0
        self._pending: dict[int, PendingCommand] = {}
        """The commands in flight by serial number, ascending."""
        self._in_flight: Counter[str] = Counter()
        self._waiting: dict[str, OrderedDict[PendingCommand, None]] = {}
        self._unfinished: FairQueue[PendingCommand] = FairQueue()
        self._refused: list[tuple[PendingCommand, AmqpError]] = []
        """The commands that cannot be proposed. ``tick`` reports them, because ``submit`` must return first."""
        self._now = 0.0

    def submit(
        self, command: Command, on_applied: ResultCallback, now: float, performed_by: str = ""
    ) -> PendingCommand:
        """Send a metadata command to the leader until it is applied or withdrawn.

        ``on_applied`` is called when this node has applied it completely, or with an error if the cluster
        cannot accept it (see ``encode_proposal``).
        """
        self._now = now
        pending = PendingCommand(command, on_applied, get_vhost(command) or command.op, performed_by)
        self._enqueue(pending)
        return pending

    def _enqueue(self, pending: PendingCommand) -> None:
        self._waiting.setdefault(pending.lane, OrderedDict())[pending] = None
        self._start_waiting(pending.lane)
        self.reschedule()

    def _start_waiting(self, lane: str) -> None:
        while self._waiting.get(lane) and self._in_flight[lane] < MAX_IN_FLIGHT:
            pending = self._waiting[lane].popitem(last=False)[0]
            pending.serial = self._serial = self._serial + 1
            lowest_pending = next(iter(self._pending), self._serial)
            request_id = self._boot, self._serial, lowest_pending
            proposal = Proposal(pending.command, *request_id, pending.performed_by, budget.MAX_REMOVED_BYTES)
            try:
                pending.payload = encode_proposal(proposal, self.metadata.state.format)
            except AmqpError as error:
                self._refused.append((pending, error))
                continue
            self._pending[self._serial] = pending
            self._in_flight[lane] += 1
            self._send(pending, self._now)
        if not self._waiting.get(lane):
            self._waiting.pop(lane, None)

    def _remove(self, pending: PendingCommand) -> None:
        self._waiting.get(pending.lane, OrderedDict()).pop(pending, None)
        if self._pending.pop(pending.serial, None) is not None:
            self._in_flight[pending.lane] -= 1
            if not self._in_flight[pending.lane]:
                del self._in_flight[pending.lane]

    def withdraw(self, pending: PendingCommand) -> bool:
        """Stop sending a command, and never report its result. Return whether it has ever left this node.

        A removal that has begun is still completed.
        """
        pending.on_applied = _ignore
        if not pending.has_begun:
            self._remove(pending)
        return pending.was_sent

    def _on_applied(self, pending: PendingCommand, result: Result) -> None:
        self._remove(pending)
        self._start_waiting(pending.lane)
        self.reschedule()
        pending.events += result.events
        if result.value == budget.UNFINISHED:
            pending.has_begun = True
            self._unfinished.append(pending, pending.lane)
        else:
            pending.on_applied(replace(result, events=pending.events))

    def leader_changed(self, now: float) -> None:
        """Send all pending commands again: the new leader may not have them."""
        for pending in self._pending.values():
            self._send(pending, now)

    def needs_tick(self) -> bool:
        return bool(self._refused or self._unfinished.count or self._waiting)

    def tick(self, now: float) -> None:
        """Send commands again that have not been applied in time, and continue one unfinished command.

        A faster pace would leave the busy nodes behind, which then lose their topology lease.
        """
        self._now = now
        refused, self._refused = self._refused, []
        for pending, error in refused:
            _log.warning("%.500s", error.text)
            pending.on_applied(Result(error))
        if self._unfinished.count:
            self._enqueue(self._unfinished.pop())
        for lane in list(self._waiting):
            self._start_waiting(lane)
        for pending in self._pending.values():
            if pending.resend_at <= now:
                self._send(pending, now)

    def _send(self, pending: PendingCommand, now: float) -> None:
        pending.resend_at = now + RESEND_INTERVAL_S
        pending.was_sent |= self._forward(pending.payload)

    def apply(self, payload: bytes) -> int | None:
        """Apply a committed command from any node. Return the submitter's boot ID if it is another process."""
        proposal = decode_proposal(payload)
        result = self.metadata.apply(proposal)
        if result.error is not None and result.error.__cause__ is not None:
            _log.error("%s: %s", proposal.command.op, result.error, exc_info=result.error.__cause__)
        if result.error is None and not result.is_duplicate:
            self.on_change(proposal, result)
        for event in result.events:
            self._on_event(event)
        if proposal.boot != self._boot or not proposal.serial:
            return proposal.boot if proposal.serial else None
        if result.error is None and not result.is_duplicate:
            self._on_own_change(proposal, result)
        if proposal.serial in self._pending:
            self._on_applied(self._pending[proposal.serial], result)
        elif result.value == budget.UNFINISHED and not result.is_duplicate:  # Withdrawn too late.
            self.submit(proposal.command, _ignore, self._now, proposal.performed_by)
        return None
