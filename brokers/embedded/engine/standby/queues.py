"""Reads and appends to the read-only queues of a site, each on its leader."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.queue.gate_record import OPEN_GATE
from brokers.embedded.engine.core.queue.intervals import count_positions
from brokers.embedded.engine.core.queue.term_history import TermHistory
from brokers.embedded.engine.core.queue_protocol.leader import QueueLeader
from brokers.embedded.engine.management.confirmed_reads import iter_yielding
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from brokers.embedded.engine.standby.base import SiteComponent

COMMIT_TIMEOUT_S: Final = 3.0
"""A queue that takes longer to commit counts as having no leader, so that the others continue."""
COMMIT_POLL_INTERVAL_S: Final = 0.004
PAYLOADS_PER_TURN: Final = 1000

_log = logging.getLogger(__name__)


class Append(NamedTuple):
    """Log entries for the queue ``group``. See ``api.StandbyAppend``."""

    group: int
    expected: api.StandbyPosition | None = None
    payloads: Sequence[bytes] = ()
    digest: str = ""


class StandbyQueues(SiteComponent):
    async def append(self, appends: Iterable[Append]) -> dict[int, api.StandbyPosition]:
        """Commit the entries, and return the queues' positions by group. A queue without a leader has none.

        A queue that is not at the expected position is left unchanged, so the caller must check the new one.
        """
        by_node: defaultdict[int, list[Append]] = defaultdict(list)
        for append in appends:
            by_node[self._queues.leader_of(append.group)].append(append)
        by_node.pop(0, None)
        results = await asyncio.gather(*(self._append_on(node, batch) for node, batch in by_node.items()))
        return {position.group: position for positions in results for position in positions}

    async def _append_on(self, node: int, appends: Sequence[Append]) -> list[api.StandbyPosition]:
        headers = [
            api.StandbyAppend(group, expected, [*map(len, payloads)], digest)
            for group, expected, payloads, digest in appends
        ]
        data = b"".join(payload for append in appends for payload in append.payloads)
        try:
            return await self._calls.call_node(node, api.SiteAppendHere(headers, data))
        except ControlError as error:
            _log.debug("cannot append to the standby's queues on node %d: %s", node, error)
            return []  # The caller reports these queues as behind.

    async def do_site_append_here(self, command: api.SiteAppendHere) -> list[api.StandbyPosition]:
        offset = count = 0
        pending: list[tuple[QueueReplica, QueueLeader]] = []
        async for append in iter_yielding(command.appends):
            payloads = []
            for size in append.sizes:
                payloads.append(command.data[offset : offset + size])
                offset += size
            replica = self._queues.replicas.get(append.group)
            if replica is None or replica.leader is None or not replica.leader.is_read_only:
                continue
            pending.append((replica, replica.leader))
            if payloads and self._is_expected(replica, replica.leader, append):
                self._propose(replica, replica.leader, payloads)
            if (count := count + len(payloads)) >= PAYLOADS_PER_TURN:
                count = 0
                await asyncio.sleep(0)
        positions = []
        deadline = self._scheduler.now() + COMMIT_TIMEOUT_S
        while True:
            pending = [(replica, leader) for replica, leader in pending if replica.leader is leader]
            positions += [
                _position(replica)
                async for replica, leader in iter_yielding(pending)
                if _is_idle(replica, leader)
            ]
            reported = {position.group for position in positions}
            pending = [(replica, leader) for replica, leader in pending if replica.group not in reported]
            if not pending or self._scheduler.now() >= deadline:
                return positions
            await asyncio.sleep(COMMIT_POLL_INTERVAL_S)

    def _is_expected(self, replica: QueueReplica, leader: QueueLeader, append: api.StandbyAppend) -> bool:
        """Return whether the entries follow the queue's last one. A retry or a deposed sender may not match."""
        if append.expected is None or not _is_idle(replica, leader):
            return False
        position = _position(replica)
        expected = append.expected
        is_same = (position.cursor, position.term_history.end) == (expected.cursor, expected.term_history.end)
        return is_same and (not append.digest or append.digest == replica.state.digest())

    def _propose(self, replica: QueueReplica, leader: QueueLeader, payloads: Iterable[bytes]) -> None:
        for payload in payloads:
            if (index := replica.propose(payload)) is None:
                break  # Leadership is being transferred.
            leader.proposed(index, [])
        self._scheduler.wake()

    # -- term histories -------------------------------------------------------------------------------

    async def do_site_term_histories(self, command: api.SiteTermHistories) -> list[api.QueueTermHistory]:
        answers, _ = await self._calls.call_all(api.SiteTermHistoriesHere())
        return [term_history for answer in answers.values() for term_history in answer]

    async def do_site_term_histories_here(
        self, command: api.SiteTermHistoriesHere
    ) -> list[api.QueueTermHistory]:
        return [
            api.QueueTermHistory(
                info.group, info.vhost, info.name, info.type == DELAY_QUEUE, replica.state.term_history
            )
            async for replica, info in self._confirmed_leaders(self._queues.replicas.values(), is_local=True)
        ]

    async def count_from(self, firsts: dict[int, int]) -> dict[int, int]:
        """Count the unsettled messages of each group from its position on. A queue without a leader is left out."""
        answers, _ = await self._calls.call_all(api.SiteCountHere(list(firsts.items())))
        return {group: count for answer in answers.values() for group, count in answer}

    async def do_site_count_here(self, command: api.SiteCountHere) -> list[tuple[int, int]]:
        firsts = dict(command.firsts)
        return [
            (
                info.group,
                count_positions(replica.state.settled.gaps(firsts[info.group], replica.state.next_position)),
            )
            async for replica, info in self._confirmed_leaders(self._queues.replicas.values(), is_local=False)
            if info.group in firsts
        ]


def _is_idle(replica: QueueReplica, leader: QueueLeader) -> bool:
    """Return whether ``leader`` still leads, and all of its proposals are applied."""
    return replica.leader is leader and replica.state.applied >= leader.outbox.last_index


def _position(replica: QueueReplica) -> api.StandbyPosition:
    state = replica.state
    is_blank = state.source is None and not (state.next_position or state.origins) and state.gate == OPEN_GATE
    term_history = TermHistory(state.term_starts[-1:], state.next_position)
    return api.StandbyPosition(replica.group, state.source, term_history, is_blank, bool(state.deferred))
