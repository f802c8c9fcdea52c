"""The leader of a queue that only the replication from the other site may change."""

from __future__ import annotations

from brokers.embedded.engine.core.queue.entries import encode_watermark
from brokers.embedded.engine.core.queue.gate import Gate
from brokers.embedded.engine.core.queue.state import Rewritten
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.expiry_and_limits import NEVER
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader


class StandbyLeader(QueueLeader):
    """Serves statistics and reads, and compacts the log. It accepts, delivers, expires and drops nothing."""

    is_read_only = True

    def _dispatch(self, node: int, message: m.Message) -> None:
        if isinstance(message, m.Resuming | m.Resumed):
            super()._dispatch(node, message)

    def pump(self, now: int = 0, suspicion_count: int = 0) -> bool:
        return self._process_backlog()

    def take_proposals(self, now: int) -> list[tuple[bytes, list[tuple[int, m.Message]]]]:
        payloads = list(self.compactor.take_entries()) if self.compactor.is_active else []
        if self.leadership.needs_entry and not payloads:
            payloads.append(encode_watermark(0))
        return [(payload, []) for payload in payloads]

    def applied(self, index: int, result: object) -> None:
        self.leadership.applied(index)
        if isinstance(result, Rewritten):
            self.compactor.applied(result)
        elif self.gate.record != self.state.gate:
            self.gate = Gate(self.state.gate)  # Only for the statistics.

    @property
    def due(self) -> int:
        return NEVER
