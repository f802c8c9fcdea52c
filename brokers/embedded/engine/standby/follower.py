"""The standby's side of the replication, which its metadata leader runs in rounds.

A round polls all logs of the primary and appends their new entries. Once every queue has reached a poll, that poll
is a *cut* (see ``core.queue.following``): the standby has every message that was confirmed before it.

Whatever removes messages waits for a cut: settlements, deleted queues, the replacement of a queue by a base
snapshot, and shovels' offsets. So do the lag limit and a switchover. Only the reported recovery point leaves out
queues, and names them.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import ControlError, conflict
from brokers.embedded.engine.control.site_rows import FIRST_SYNC, LaggingQueue, LagReason, ReplicationProgress
from brokers.embedded.engine.core.messages.blocks import decode_entries
from brokers.embedded.engine.core.metadata import site_pair
from brokers.embedded.engine.core.metadata.commands import DefinitionCommand
from brokers.embedded.engine.core.metadata.replicated_definitions import SourceQueue
from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST, Site, is_replicated, is_staging
from brokers.embedded.engine.core.metadata.site_pair import SiteReport
from brokers.embedded.engine.core.metadata.topology import DELETED_PREFIX, QueueInfo
from brokers.embedded.engine.core.queue.following import Cuts, LogHead, ReadPosition, split_entries
from brokers.embedded.engine.core.queue.source_entries import TERM_START, Cursor, Replicated
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.core.standby.replication import can_replicate, replicate
from brokers.embedded.engine.management.confirmed_reads import iter_yielding
from brokers.embedded.engine.node.clocks import monotonic_s
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.standby.base import SiteComponent
from brokers.embedded.engine.standby.base_snapshot import BaseSnapshotCopy
from brokers.embedded.engine.standby.client import SiteClient
from brokers.embedded.engine.standby.definitions import StandbyDefinitions, retire
from brokers.embedded.engine.standby.queues import Append, StandbyQueues

ROUND_INTERVAL_S: Final = 0.1
RETRY_DELAY_S: Final = 0.25
MAX_POLL_BYTES: Final = 8 << 20
"""The entries that one node of the primary returns in a round. Its last entry may exceed this."""
POLLS_PER_HEADROOM: Final = 64
"""In a disk alarm, one poll may use 1/N of the free space, which is measured far less often than polls run."""
LARGE_DATA_BYTES: Final = 16 << 10
"""After this many bytes of one queue's entries, the standby yields to the event loop."""
MAX_CONCURRENT_COPIES: Final = 256
"""Maximum base snapshots in progress, including those that wait for one of the ``MAX_TRANSFERS`` slots."""
MAX_TRANSFERS: Final = 16
PROGRESS_INTERVAL_S: Final = 1.0
"""The interval at which the recovery point is committed, unless the lag limit needs a shorter one."""
RECHECK_INTERVAL_S: Final = 30.0
"""The interval at which the positions of idle queues are read again, in case a salvage has reset one."""
ELECTION_WAIT_S: Final = 0.5
"""Maximum time that a round waits for the leaders of newly declared queues."""
CLOCK_TOLERANCE_MS: Final = 500
SWITCHOVER_TIMEOUT_S: Final = 15.0
"""If the standby cannot catch up with a stopped primary in this time, it lets the primary resume."""
MAX_LISTED_QUEUES: Final = 100
MAX_STALL_S: Final = 1.0
"""If some queues stay behind for this long, the recovery point is reported without them."""

_log = logging.getLogger(__name__)


def add_site_state(progress: ReplicationProgress, site: Site, alarm: str) -> ReplicationProgress:
    """Return ``progress`` plus the state that survives a change of coordinator. ``alarm`` is ``Alarms.blocked``."""
    blocker = f"the standby would block publishers: {alarm}" if alarm else ""
    return replace(
        progress,
        promotion_blocker=blocker if site.synced_at else FIRST_SYNC,
        failed_definitions=site.failed_definitions,
    )


class _PollMark(NamedTuple):
    """The state at the start of a poll, and the removals read before it. ``primary_time`` is in cluster time."""

    round: int
    started_at: float
    primary_time: int
    answering_nodes: list[int]
    deferring: dict[int, api.StandbyPosition]
    checkpoints: dict[bytes, int | None] | None


class Follower(SiteComponent):
    """Replicates the primary for as long as this node is the coordinator of a standby. It stores nothing itself.

    A *source* is a queue of the primary, identified by its group there. Its *target* is the local queue that
    receives its entries: the one with the same name, or a staging queue if that one cannot be continued.
    """

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        client: Callable[[], SiteClient],
        queues: StandbyQueues,
    ) -> None:
        super().__init__(cluster, messaging)
        self._client = client
        self._standby_queues = queues
        self._definitions = StandbyDefinitions(cluster, messaging)
        self.progress = ReplicationProgress()
        self._cuts: Cuts[_PollMark] = Cuts()
        self._cut: _PollMark | None = None
        self._partial_cut: _PollMark | None = None
        """The last poll, if the reported recovery point leaves out the lagging queues listed in ``progress``."""
        self._stalled_since: float | None = None
        self._round = secrets.randbits(48)
        self._is_acknowledged = False
        self._needs_definitions = self._needs_targets = self._needs_full_poll = True
        self._targets: dict[int, int] = {}
        self._positions: dict[int, api.StandbyPosition] = {}
        """The position of each local queue, by the primary's Raft group. Queues without a leader are missing."""
        self._unsent: set[int] = set()
        """The sources whose ``ReadPosition`` has changed since the last poll."""
        self._deferring: set[int] = set()
        self._obsolete: dict[int, int] = {}
        """The local queues that follow no queue of the primary, each with the first round that may delete it."""
        self._staged: dict[int, int] = {}
        """The local queue that each source's staging queue will replace."""
        self._copies: dict[int, tuple[BaseSnapshotCopy, asyncio.Task[None]]] = {}
        self._transfers = asyncio.Semaphore(MAX_TRANSFERS)
        self._led_groups: dict[int, list[int]] = {}
        """The sources that each node of the primary leads."""
        self._recheck_at = self._committed_at = self._marked_at = 0.0
        self._has_unmarked_entries = True
        self._live_nodes: list[int] = []
        """This site's reachable nodes when all positions were last read."""
        self._stopped_since: float | None = None
        """The time at which a poll first found the primary stopped for a switchover."""

    @property
    def synced_at(self) -> float | None:
        """The recovery point (``monotonic_s``)."""
        mark = self._partial_cut or self._cut
        return None if mark is None else mark.started_at

    async def run(self) -> None:
        """Run rounds until this node is no longer the coordinator of a standby."""
        try:
            while self._replication.multi.is_leader(METADATA_GROUP) and self._site.role == "standby":
                started_at = self._scheduler.now()
                try:
                    has_more = await (self._rehearse() if self._site.is_rehearsal else self._run_round())
                except (ControlError, ValueError) as error:
                    self._needs_full_poll = True
                    self._report_problem(error.text if isinstance(error, ControlError) else str(error))
                    await asyncio.sleep(RETRY_DELAY_S)
                else:
                    await asyncio.sleep(
                        0 if has_more else started_at + ROUND_INTERVAL_S - self._scheduler.now()
                    )
        finally:
            for _, task in self._copies.values():
                task.cancel()

    def _report_problem(self, problem: str) -> None:
        # A round that was in progress during a promotion is expected to fail.
        if problem and problem != self.progress.problem and self._site.role == "standby":
            _log.warning("the replication from the primary has stopped: %s", problem)
        self.progress = replace(self.progress, problem=problem)

    # -- rounds ---------------------------------------------------------------------------------------

    async def _run_round(self) -> bool:
        """Run one round. Return whether the next should start at once."""
        site = self._site
        was_stopped = self._stopped_since is not None
        self._collect_copies()
        read_before = {group: self._positions[group] for group in self._deferring & self._positions.keys()}
        checkpoints = self._definitions.checkpoints
        started_at = monotonic_s()
        system_time = self._clock.system_time(self._peers.connections)
        poll = await self._poll(site)
        await self._adopt_clock(site, poll.report.time - system_time, monotonic_s() - started_at)
        await self._track_switchover(site, poll.report)
        metadata = next((node for node in poll.nodes if node.definitions_version), None)
        if metadata is not None and metadata.definitions_version != self._definitions.version:
            self._needs_definitions = True
            definitions = await self._client().send(api.SiteDefinitions())
            await self._mark_history(site)
            await self._definitions.load(definitions)
            self._cuts.note_changed_queues(self._round)
        elif self._has_unmarked_entries and self._scheduler.now() >= self._marked_at + PROGRESS_INTERVAL_S:
            await self._mark_history(site)
        self._has_unmarked_entries |= bool(poll.data)
        if not self._definitions.version:
            raise conflict("the metadata of the primary has no leader")
        await self._prepare_targets()
        behind, has_more = await self._apply(poll)
        if metadata is None:
            self._record_round(None, behind)
            return has_more
        # A queue that was declared after the poll had no messages then.
        behind = {group: reason for group, reason in behind.items() if group < metadata.next_group}
        mark = _PollMark(
            self._round, started_at, poll.report.time, [*self._led_groups], read_before, checkpoints
        )
        self._record_round(mark, behind)
        cut = self._cuts.advance(self._round, mark, behind)
        if cut is None or not await self._retire_obsolete(cut.round):
            return has_more
        if self._site.is_primary_rolled_back and not self._obsolete:
            await self._commit_site_changes(site, {"is_primary_rolled_back": False})
        await self._release_settlements(cut.deferring)
        await self._definitions.apply_checkpoints(cut.checkpoints)
        self._cut = cut
        self._stalled_since = None
        self._record_round(mark, behind)
        await self._commit_progress(site, cut.primary_time)
        if self._stopped_since is None or cut is not mark:
            return has_more
        has_checkpoints = checkpoints == self._definitions.checkpoints
        if (
            was_stopped
            and has_checkpoints
            and not (self._deferring or self._obsolete or self._needs_definitions)
            and not self._site.failed_definitions
        ):
            await self._change_site(site, site_pair.promote(site, poll.report.switchover))
            _log.warning("switchover complete: this site is the primary of epoch %d", self._site.epoch)
        return True

    async def _mark_history(self, site: Site) -> None:
        """Detect a rollback of the primary by its ``Site.history_mark``, and then raise that mark on both sites."""
        known = self._site.history_mark
        mark = await self._client().send(api.SiteMarkHistory(known, is_rollback_recorded=False))
        if mark < known:
            _log.warning("the primary was rolled back; the standby retains the messages that it has lost")
            self._cuts.require_later_poll(self._round)
            await self._commit_site_changes(site, {"is_primary_rolled_back": True})
            mark = await self._client().send(api.SiteMarkHistory(known, is_rollback_recorded=True))
        await self._commit_site_changes(site, {"history_mark": mark})
        self._marked_at = self._scheduler.now()
        self._has_unmarked_entries = False

    async def _poll(self, site: Site) -> api.Poll:
        is_full = self._needs_full_poll
        request = api.PollRequest(
            self._round + 1,
            self._round,
            self._cut.round if self._cut else 0,
            self._partial_cut.round if self._partial_cut else 0,
            self._cut.answering_nodes if self._cut and self._is_acknowledged else [],
            is_full,
            [
                self._read_position(group)
                for group in (self._targets if is_full else self._unsent & self._targets.keys())
            ],
            # The first poll only finds the queues.
            self._max_poll_bytes() if self._definitions.version else 0,
            add_site_state(self.progress, site, self._alarms.blocked),
        )
        self._round += 1
        self._is_acknowledged = False
        self._unsent = set()
        poll = await self._client().send(api.SitePoll(site.epoch, request))
        if (self._site.role, self._site.epoch) != (site.role, site.epoch):
            raise conflict("the role or the epoch of this site changed during a poll")
        if poll.report.format > self._peers.format:
            raise conflict("the primary uses a newer cluster format; upgrade all nodes of this site")
        known = self._led_groups
        self._needs_full_poll = any(
            node.needs_full_poll or (node.groups is None and node.node not in known) for node in poll.nodes
        )
        self._led_groups = {
            node.node: known.get(node.node, []) if node.groups is None else node.groups for node in poll.nodes
        }
        return poll

    def _max_poll_bytes(self) -> int:
        """Return the byte limit of a poll. Polling continues in a disk alarm, because later acks free space."""
        if not self._alarms.blocked:
            return MAX_POLL_BYTES
        share = self._alarms.headroom_in_alarm() / POLLS_PER_HEADROOM / max(1, len(self._led_groups))
        return min(MAX_POLL_BYTES, int(share))

    def _cursor(self, group: int) -> Cursor | None:
        """Return how far the target has applied the log of ``group``, or None if it does not follow it."""
        position = self._positions.get(group)
        cursor = None if position is None or group in self._copies else position.cursor
        return cursor if cursor is not None and cursor.group == group else None

    def _read_position(self, group: int) -> ReadPosition:
        if (cursor := self._cursor(group)) is not None:
            return ReadPosition(group, cursor.index, cursor.checksum, self._positions[group].term_history)
        is_blank = group in self._positions and self._positions[group].is_blank and group not in self._copies
        return ReadPosition(group, 0, 0 if is_blank else None)

    def _record_positions(self, groups: Iterable[int], positions: dict[int, api.StandbyPosition]) -> None:
        """Store the positions of the targets of ``groups``, given by local group."""
        for group in groups:
            position = positions.get(self._targets[group])
            if position != self._positions.pop(group, None):
                self._unsent.add(group)
            if position is not None:
                self._positions[group] = position
                (self._deferring.add if position.has_deferred else self._deferring.discard)(group)

    async def _apply(self, poll: api.Poll) -> tuple[dict[int, LagReason], bool]:
        """Append the entries of ``poll``. Return the sources that are behind, and whether more is waiting."""
        sources = self._definitions.queues
        heads: dict[int, LogHead] = {}
        appends: dict[int, Append] = {}
        # The primary's answer does not refer to the positions that have changed since the poll.
        outdated = set(self._unsent)
        polled = (head for node in poll.nodes for head in node.heads)
        async for head, data in iter_yielding(split_entries(polled, poll.data)):
            heads[head.group] = head
            if head.group in self._positions and head.group not in self._copies:
                appends[head.group] = self._plan_append(head, data, is_outdated=head.group in outdated)
            if len(data) > LARGE_DATA_BYTES:
                await asyncio.sleep(0)
        appends = {group: append for group, append in appends.items() if append.payloads}
        self._record_positions(appends, await self._standby_queues.append(appends.values()))

        behind: dict[int, LagReason] = dict.fromkeys(
            outdated.intersection(sources) - heads.keys(), "catching-up"
        )
        for group in heads.keys() & sources.keys():
            cursor = self._cursor(group)
            head = heads[group]
            if cursor is None or head.compare(cursor.index, cursor.checksum) != "current":
                behind[group] = "catching-up"
            # The other site has settled other messages, or has another history of the same length.
            is_refused = (
                group in appends and appends[group].digest and group in self._positions and cursor is None
            )
            if is_refused or (cursor is not None and cursor.index == head.index and group in behind):
                self._mark_target_obsolete(group)
        behind |= dict.fromkeys(sources.keys() - self._positions.keys(), "no-leader")
        behind |= dict.fromkeys(set(sources).difference(*self._led_groups.values()), "no-source-leader")
        behind |= dict.fromkeys(self._copies, "copying")
        return behind, any(behind.get(group) == "catching-up" for group in appends)

    async def _release_settlements(self, read_before: dict[int, api.StandbyPosition]) -> None:
        """Apply the deferred acks and other removals that each local queue had read up to ``read_before``."""
        appends = {}
        async for group, before in iter_yielding(read_before.items()):
            cursor = self._cursor(group)
            if cursor is not None and before.cursor is not None and before.group == self._targets[group]:
                release = Replicated(cursor, release_through=before.cursor.index).encode()
                appends[group] = Append(before.group, self._positions[group], [release])
        self._record_positions(appends, await self._standby_queues.append(appends.values()))

    def _plan_append(self, head: LogHead, data: bytes, *, is_outdated: bool) -> Append:
        """Return the entries to append for the queue in ``head``, or else request a base snapshot."""
        position = self._positions[head.group]
        append = Append(position.group, position)
        cursor = self._cursor(head.group) or (Cursor(head.group, 0, 0, 0) if position.is_blank else None)
        if cursor is None:
            if head.promotion is None or not head.promotion.digest:
                self._mark_target_obsolete(head.group)
                return append
            # After a promotion of the other site, this queue may still equal its state at that time.
            start = Cursor(head.group, head.promotion.index, 0, head.promotion.checksum)
            return append._replace(
                payloads=[Replicated(start, [TERM_START]).encode()], digest=head.promotion.digest
            )
        entries = list(decode_entries(data, head.group))
        is_usable = all(map(can_replicate, entries))
        if (
            is_usable
            and entries
            and entries[0].index == cursor.index + 1
            and not (is_outdated and cursor.index)
        ):
            return append._replace(payloads=list(replicate(cursor, entries)))
        if not (
            is_outdated
            or (is_usable and head.compare(cursor.index, cursor.checksum) in ("current", "behind"))
        ):
            if position.is_blank:
                self._start_copy(head.group)
            else:
                self._mark_target_obsolete(head.group)
        return append

    # -- targets --------------------------------------------------------------------------------------

    def _mark_target_obsolete(self, source: int) -> None:
        # Any cut that the target has not reached needs its replacement.
        self._obsolete.setdefault(self._targets[source], self._cuts.last_reached(source) + 1)
        self._needs_targets = True

    async def _prepare_targets(self) -> None:
        """Apply new definitions, give each queue of the primary a local queue, and read unknown positions."""
        next_group = self._state.next_group
        if self._needs_definitions or self._definitions.is_retry_due:
            self._needs_targets = True
            await self._definitions.apply()
            self._needs_definitions = False
        if self._needs_targets:
            await self._assign_targets()
            self._needs_targets = False
        deadline = self._scheduler.now() + ELECTION_WAIT_S
        declared = [
            group for group in range(next_group, self._state.next_group) if group in self._state.by_group
        ]
        while not all(map(self._queues.leader_of, declared)) and self._scheduler.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(ROUND_INTERVAL_S / 10)
        unknown = self._targets.keys() - self._positions.keys()
        live_nodes = self._directory.live_nodes()
        if self._scheduler.now() >= self._recheck_at or live_nodes != self._live_nodes:
            self._live_nodes = live_nodes
            self._recheck_at = self._scheduler.now() + RECHECK_INTERVAL_S
            unknown = set(self._targets)
            self._needs_full_poll = True  # The primary then forgets the positions of deleted queues.
        self._record_positions(
            unknown, await self._standby_queues.append(Append(self._targets[g]) for g in unknown)
        )

    async def _assign_targets(self) -> None:
        definitions = self._definitions
        pending: list[DefinitionCommand] = []
        async for source in iter_yielding(definitions.queues.values()):
            if self._find_target(source) is None:
                staging = definitions.find_staging(source)
                pending += [*(() if staging is None else retire(staging)), definitions.add_staging(source)]
        await definitions.commit(pending)
        found = {
            source.group: self._find_target(source)
            async for source in iter_yielding(definitions.queues.values())
        }
        targets = {group: target.group for group, target in found.items() if target is not None}
        for group, _ in targets.items() ^ self._targets.items():
            self._positions.pop(group, None)
            self._deferring.discard(group)
            self._unsent.add(group)
            if group in self._copies:
                self._copies.pop(group)[1].cancel()
        self._targets = targets
        self._staged = {
            group: replaced.group
            for group, target in found.items()
            if target is not None and is_staging(target)
            if (replaced := definitions.queues[group].find_local(self._state)) is not None
        }
        unused = [
            self._state.by_group[group] for group in sorted(self._state.by_group.keys() - targets.values())
        ]
        self._obsolete = {
            q.group: self._obsolete.get(q.group, self._round) for q in unused if is_replicated(q)
        }
        await definitions.commit(
            [command for queue in filter(is_staging, unused) for command in retire(queue)]
        )

    def _find_target(self, source: SourceQueue) -> QueueInfo | None:
        queue = self._definitions.find_staging(source) or source.find_local(self._state)
        if queue is None or queue.group in self._obsolete or not source.has_arguments_of(queue):
            return None
        return queue if is_staging(queue) or queue.type == source.type else None

    async def _retire_obsolete(self, last_round: int) -> bool:
        """Replace and delete the queues found up to ``last_round`` in one step. Return False if that must wait."""
        groups = {group for group, found in self._obsolete.items() if found <= last_round}
        # Only its leader can tell whether a queue has messages that the primary has lost.
        positions = await self._standby_queues.append(map(Append, sorted(groups)))
        due = {group: self._state.by_group[group] for group in sorted(positions)}
        if not due.keys() >= groups.intersection(self._staged.values()):
            return False
        if due:
            rolled_back = await self._find_rolled_back(positions)
            sources = self._definitions.queues
            successors = {
                old: (self._targets[group], sources[group].type) for group, old in self._staged.items()
            }
            pending = [
                command
                for group, queue in due.items()
                for command in retire(queue, *successors.get(group, (0, "")), rolled_back)
            ]
            self._needs_definitions = True  # A virtual host can be deleted once it has no queues.
            self._definitions.applied_checkpoints = None  # A replaced queue loses those of its stream copies.
            if failures := await self._definitions.commit(pending):
                raise conflict(f"cannot replace the standby's queues: {failures[0]}")
            self._obsolete = {group: found for group, found in self._obsolete.items() if group not in due}
            self._staged = {group: old for group, old in self._staged.items() if old not in due}
        return True

    async def _find_rolled_back(self, positions: dict[int, api.StandbyPosition]) -> set[int]:
        """Return the groups in ``positions`` with unsettled messages that the primary has lost, not deleted."""
        # A missing queue proves a deletion only if the primary still has the history in which it existed.
        sources = {
            group: 0 if (cursor := p.cursor) is None else cursor.group for group, p in positions.items()
        }
        successors_by_group = {old: self._targets[source] for source, old in self._staged.items()}
        queues = self._definitions.queues
        named_sources = {
            s for s in sources.values() if s in queues and not queues[s].name.startswith(DELETED_PREFIX)
        }
        suspects = {
            group: successors_by_group.get(group, 0)
            for group, source in sources.items()
            if self._site.is_primary_rolled_back or source in named_sources
        }
        if not suspects:
            return set()
        term_histories = {
            item.group: item.term_history
            for item in await self._calls.call_node(self._local.me.id, api.SiteTermHistories())
        }
        firsts = dict.fromkeys(suspects, 0)
        for group, successor_group in suspects.items():
            if group in term_histories and (successor := term_histories.get(successor_group)):
                firsts[group] = term_histories[group].shared_end(successor)
        counts = await self._standby_queues.count_from(firsts)
        successors = set(suspects.values()) - {0}
        if (suspects.keys() | successors) - term_histories.keys() or suspects.keys() - counts.keys():
            raise conflict("cannot replace the standby's queues yet: one of them has no leader")
        rolled_back = {group for group in suspects if counts[group]}
        for group in rolled_back:
            _log.error(
                "the primary has lost messages of %s; the standby retains its former state in the virtual host %r",
                self._directory.queue_name(group),
                ROLLBACK_VHOST,
            )
        return rolled_back

    # -- base snapshots -------------------------------------------------------------------------------

    def _start_copy(self, group: int) -> None:
        # Each attempt renews the primary's hold, which retains all later messages, even if its disk is low.
        if len(self._copies) < MAX_CONCURRENT_COPIES and not self._alarms.blocked:
            source = self._definitions.queues[group]
            position = self._positions[group]
            copy = BaseSnapshotCopy(
                source, position, self._client, self._standby_queues, lambda: self._alarms.blocked
            )
            self._copies[group] = copy, asyncio.create_task(self._run_copy(copy))
            self._unsent.add(group)

    async def _run_copy(self, copy: BaseSnapshotCopy) -> None:
        async with self._transfers:
            await copy.run()

    def _collect_copies(self) -> None:
        """Start to follow the queues whose base snapshots are complete. Call this before the poll."""
        for group in [group for group, (_, task) in self._copies.items() if task.done()]:
            copy, task = self._copies.pop(group)
            if copy.has_settlements:
                self._cuts.require_later_poll(self._round)
            self._record_positions([group], {copy.position.group: copy.position})
            self._unsent.add(group)
            if (error := task.exception()) is not None:
                if not isinstance(error, ControlError | ValueError):
                    raise error
                _log.warning("the base snapshot of queue %r starts again: %s", copy.source.name, error)

    async def _rehearse(self) -> bool:
        """Copy each queue of a standby once, for a rehearsal. A standby's logs cannot be followed continuously."""
        if self._site.synced_at:
            return False
        self._collect_copies()
        await self._definitions.load(await self._client().send(api.SiteDefinitions()))
        self._needs_definitions = True
        await self._prepare_targets()
        missing = [group for group in self._definitions.queues if self._cursor(group) is None]
        for group in self._positions.keys() & missing - self._copies.keys():
            if self._positions[group].is_blank:
                self._start_copy(group)
            else:
                self._mark_target_obsolete(group)
        self._record_progress(dict.fromkeys(missing, "copying"))
        self._round += 1
        if not missing and await self._retire_obsolete(self._round) and not self._needs_definitions:
            await self._commit_progress(self._site, self._clock.now())
        return False

    # -- progress -------------------------------------------------------------------------------------

    def _record_round(self, mark: _PollMark | None, behind: dict[int, LagReason]) -> None:
        """Report the queues that are ``behind``. If they stay behind, report ``mark`` as the others' progress."""
        # A promotion drops the staging queues, however current they are.
        behind = {**dict.fromkeys(self._staged, "replacing"), **behind}
        self._partial_cut = None
        behind_lag_s = 0.0
        if mark is not None and self._site.synced_at and 0 < len(behind) <= MAX_LISTED_QUEUES:
            self._stalled_since = self._stalled_since or mark.started_at
            if mark.started_at - self._stalled_since >= MAX_STALL_S:
                self._partial_cut = mark
                behind_lag_s = max(MAX_STALL_S, (mark.primary_time - self._site.synced_at) / 1000)
        self._record_progress(behind, behind_lag_s)

    def _record_progress(self, behind: dict[int, LagReason], behind_lag_s: float = 0.0) -> None:
        listed = []
        for group, reason in islice(behind.items(), MAX_LISTED_QUEUES):
            source = self._definitions.queues[group]
            copy, _ = self._copies.get(group, (None, None))
            counts = () if copy is None else (copy.copied_messages, copy.total_messages)
            listed.append(LaggingQueue(source.vhost, source.name, reason, *counts))
        self.progress = replace(
            self.progress,
            queues=len(self._definitions.queues),
            behind_count=len(behind),
            behind=tuple(listed),
            behind_lag_s=behind_lag_s,
        )
        self._report_problem(
            f"the standby cannot store messages: {self._alarms.blocked}"
            if self._alarms.blocked and behind
            else ""
        )

    async def _commit_progress(self, site: Site, polled_at: int) -> None:
        interval_s = min(PROGRESS_INTERVAL_S, (site.max_lag_s or inf) / 8)
        if self._scheduler.now() >= self._committed_at + interval_s or not site.synced_at:
            self._committed_at = self._scheduler.now()
            await self._commit_site_changes(site, {"synced_at": polled_at})
            self._is_acknowledged = True

    async def _commit_site_changes(self, site: Site, changes: dict[str, object]) -> None:
        """Commit ``changes``, unless the role or the epoch has changed since the round started with ``site``."""
        await self._change_site(
            self._site if (self._site.role, self._site.epoch) == (site.role, site.epoch) else site, changes
        )

    async def _adopt_clock(self, site: Site, offset_ms: int, duration_s: float) -> None:
        """Make the nodes follow the primary's time, so that messages keep their age in a promotion."""
        offset_ms -= int(duration_s * 500)  # The primary read its clock at some time during the poll.
        known_ms = site.clock_offset_ms
        error_ms = CLOCK_TOLERANCE_MS + duration_s * 500
        if known_ms is None or abs(offset_ms - known_ms) > error_ms:
            await self._commit_site_changes(site, {"clock_offset_ms": offset_ms})
        self.progress = replace(
            self.progress, clock_skew_s=round((self._site.clock_offset_ms or 0) / 1000, 1)
        )

    async def _track_switchover(self, site: Site, report: SiteReport) -> None:
        """Track whether the primary has stopped for a switchover, and decline one that takes too long."""
        if not site_pair.has_primary_stopped(site, report):
            self._stopped_since = None
        elif self._stopped_since is None:
            # An idle queue may have been lost since its position was read.
            self._stopped_since = self._recheck_at = self._scheduler.now()
        elif self._scheduler.now() - self._stopped_since > SWITCHOVER_TIMEOUT_S:
            await self._change_site(site, site_pair.decline_switchover(report))
            raise conflict(
                f"the switchover was canceled, because the standby did not catch up in {SWITCHOVER_TIMEOUT_S:g} s"
            )
