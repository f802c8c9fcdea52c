"""Submits metadata commands to the metadata leader, and applies the committed ones.

Commands carry the ID of the node's process and a serial number, so a command that is resent after a leader change
is applied only once. ``core.lease`` ensures that no other node acts on the previous state after a client has been
answered.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from brokers.embedded.engine.core.metadata.commands import (
    Command,
    decode_command,
    encode_command,
    with_request_id,
)
from brokers.embedded.engine.core.metadata.events import Event
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result

_log = logging.getLogger(__name__)

RESEND_INTERVAL_S = 1.0
"""An unanswered command is resent at this interval, because its leader may have been deposed."""

ResultCallback = Callable[[Result], None]


@dataclass(slots=True)
class _PendingCommand:
    payload: bytes
    on_applied: ResultCallback
    resend_at: float = 0.0
    was_sent: bool = False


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
        on_own_change: Callable[[Command, Result], None] = lambda command, result: None,
    ) -> None:
        self.metadata = metadata
        self._boot = boot
        self._forward = forward
        self._on_event = on_event
        self._on_own_change = on_own_change
        self._serial = 0
        self._pending: dict[int, _PendingCommand] = {}
        """The pending commands by serial number, ascending."""

    def submit(self, command: Command, on_applied: ResultCallback, now: float) -> int:
        """Send a metadata command to the leader until it is applied or withdrawn. Return its serial number.

        ``on_applied`` is called when this node has applied it.
        """
        self._serial += 1
        lowest_pending = next(iter(self._pending), self._serial)
        payload = encode_command(with_request_id(command, self._boot, self._serial, lowest_pending))
        pending = self._pending[self._serial] = _PendingCommand(payload, on_applied)
        self._send(pending, now)
        return self._serial

    def withdraw(self, serial: int) -> bool:
        """Stop sending a command. Return whether it has left this node, and so may still be applied."""
        pending = self._pending.pop(serial, None)
        return pending is None or pending.was_sent

    def leader_changed(self, now: float) -> None:
        """Send all pending commands again: the new leader may not have them."""
        for pending in self._pending.values():
            self._send(pending, now)

    def tick(self, now: float) -> None:
        """Send commands again that have not been applied in time."""
        for pending in self._pending.values():
            if pending.resend_at <= now:
                self._send(pending, now)

    def _send(self, pending: _PendingCommand, now: float) -> None:
        pending.resend_at = now + RESEND_INTERVAL_S
        pending.was_sent |= self._forward(pending.payload)

    def apply(self, payload: bytes) -> int | None:
        """Apply a committed command from any node. Return the submitter's boot ID if it is another process."""
        command = decode_command(payload)
        result = self.metadata.apply(command)
        if result.error is not None and result.error.__cause__ is not None:
            _log.error("%s: %s", command.get("op"), result.error, exc_info=result.error.__cause__)
        for event in result.events:
            self._on_event(event)
        match command.get("id"):
            case [self._boot, int(serial)]:
                if result.error is None and not result.is_duplicate:
                    self._on_own_change(command, result)
                if serial in self._pending:
                    self._pending.pop(serial).on_applied(result)
            case [int(boot), _]:
                return boot
        return None
