"""The leader of a queue that only the replication from the other site may change, and its promotion."""

from __future__ import annotations

from collections.abc import Callable

from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST, Site, is_replicated
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.queue.entries import encode_jump, encode_watermark
from brokers.embedded.engine.core.queue.gate import Gate
from brokers.embedded.engine.core.queue.source_entries import encode_promote
from brokers.embedded.engine.core.queue.state import QueueState, Rewritten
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


def prepare_leader(
    site: Site, clock: Callable[[], int], info: QueueInfo | None, state: QueueState
) -> tuple[type[QueueLeader], list[bytes]]:
    """Select a queue's leader by the role of its site. See ``LeaderFactory``."""
    is_read_only = not site.is_writable if info is None else site.is_read_only(info)
    if is_read_only:
        return StandbyLeader, []
    payloads: list[bytes] = []
    is_forced = False
    if info is not None and _needs_promotion(site, info, state):
        is_forced = not site.switchover
        is_rolled_back = info.vhost == ROLLBACK_VHOST
        payloads.append(encode_promote(site.epoch, is_forced=is_forced, is_rolled_back=is_rolled_back))
    if is_forced or state.is_jump_due:
        payloads.append(encode_jump(clock()))
    return QueueLeader, payloads


def _needs_promotion(site: Site, info: QueueInfo, state: QueueState) -> bool:
    """Return whether a writable queue has yet to record that its site was promoted.

    A queue without a source needs that too: the other site may have delivered the messages of a former primary.
    """
    if state.source is not None:
        return True
    is_inherited = info.group < site.first_own_group and is_replicated(info)
    return is_inherited and (state.promotion is None or state.promotion.epoch < site.epoch)
