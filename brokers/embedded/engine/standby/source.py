"""Serves the definitions, logs and base snapshots that a standby replicates."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import Final

from msgspec import structs

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import MAX_DATA_BYTES, conflict, no_quorum
from brokers.embedded.engine.control.site_rows import ReplicationProgress
from brokers.embedded.engine.core.metadata.replicated_definitions import encode_definitions, encode_queues
from brokers.embedded.engine.core.metadata.site_pair import SOURCE_ROLES
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import LeaderQueue
from brokers.embedded.engine.management.confirmed_reads import iter_yielding
from brokers.embedded.engine.management.log_source import LogSource, Reader
from brokers.embedded.engine.node.clocks import monotonic_s
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.standby.base import SiteComponent

MAX_ENTRIES_PER_POLL: Final = 2000
"""Maximum number of entries of one queue in a poll. The standby appends them in one turn."""
MAX_POLL_TIMES: Final = 1000
NODE_TIMEOUT_S: Final = 8.0


class SourceApi(SiteComponent):
    """The primary's side of the replication. The node that the standby calls asks all others."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents, logs: LogSource) -> None:
        super().__init__(cluster, messaging)
        self._logs = logs
        self._reader: Reader | None = None
        self._round = 0
        self.polled_site = ("", 0)
        """The key and the epoch of the site during the last poll."""
        self.polled_at: float | None = None
        """The time (``monotonic_s``) of the last poll."""
        self.synced_at: float | None = None
        """The time of the poll that is the standby's recovery point, given ``progress``."""
        self._cut_at: float | None = None
        self._poll_times: dict[int, float] = {}
        """By round, for the latest polls."""
        self.progress = ReplicationProgress()

    async def do_site_poll(self, command: api.SitePoll) -> api.Poll:
        self._require_lease()
        report = await self._report()
        if report.role not in SOURCE_ROLES or report.epoch != command.epoch:
            raise conflict(f"the other site is {report.role} in epoch {report.epoch}, not the primary")
        answers, _ = await self._calls.call_all(api.SitePollHere(command.request), NODE_TIMEOUT_S)
        nodes = []
        parts = []
        room = MAX_DATA_BYTES
        for answer in answers.values():
            poll = answer.poll
            data = answer.data
            if len(data) > room:  # Several nodes have a very large message. This one waits for a later round.
                poll.heads = [structs.replace(head, size=0) for head in poll.heads]
                data = b""
            nodes.append(poll)
            parts.append(data)
            room -= len(data)
        return api.Poll(report=report, nodes=nodes, data=b"".join(parts))

    async def do_site_poll_here(self, command: api.SitePollHere) -> api.NodePollData:
        request = command.request
        return await self._logs.poll(self._accept(request), request.positions, request.max_bytes)

    def _accept(self, request: api.PollRequest) -> Reader | None:
        """Record the standby's progress. Return None if this node has missed changes of its positions."""
        if self.polled_site != (self._site.key, self._site.epoch):
            self.polled_site = (self._site.key, self._site.epoch)
            self.polled_at = None
            self._cut_at = None
            self._poll_times = {}
        is_next = request.previous == self._round and self.polled_at is not None
        if (cut_at := self._poll_times.get(request.synced_round)) is not None:
            self._cut_at = cut_at
            if self._local.me.id in request.acknowledged_nodes:
                self._guard.acknowledged_at = cut_at
        self.synced_at = self._poll_times.get(request.partial_round, self._cut_at)
        self._round = request.round
        self.polled_at = monotonic_s()
        self.progress = request.progress
        self._poll_times.setdefault(request.round, self.polled_at)
        if len(self._poll_times) > MAX_POLL_TIMES:
            del self._poll_times[next(iter(self._poll_times))]
        if request.is_full:
            self._reader = Reader("standby", includes_local_vhosts=False, max_entries=MAX_ENTRIES_PER_POLL)
        elif not is_next:
            self._reader = None  # Also for later polls, because the standby may not receive this answer.
        return self._reader

    async def do_site_definitions(self, command: api.SiteDefinitions) -> api.ReplicatedDefinitions:
        leader = self._replication.multi.leader_of(METADATA_GROUP)
        if leader and leader != self._local.me.id:
            return await self._calls.call_node(leader, command, command.timeout_s)
        if not self._is_coordinator:
            raise no_quorum("the metadata of the other site has no leader")
        state = self._state
        compressor = zlib.compressobj(1)
        version = self._definitions_version
        next_group = state.next_group
        sections: list[Iterable[bytes]] = [encode_queues(state), [b""], encode_definitions(state)]
        parts = [
            compressor.compress(line + b"\n") for lines in sections async for line in iter_yielding(lines)
        ]
        return api.ReplicatedDefinitions(
            version=version, next_group=next_group, data=b"".join(parts) + compressor.flush()
        )

    async def do_site_mark_history(self, command: api.SiteMarkHistory) -> int:
        await self._committer.await_current_metadata()
        site = self._site
        if site.role not in SOURCE_ROLES:
            raise conflict(f"the other site is {site.role}, not the primary")
        if site.history_mark < command.mark and not command.is_rollback_recorded:
            return site.history_mark
        mark = max(site.history_mark, command.mark) + 1
        await self._change_site(site, {"history_mark": mark})
        return mark

    async def do_site_open(self, command: api.SiteOpen, queue: LeaderQueue) -> api.OpenedLog:
        return await self._logs.do_open_log(api.OpenLog(queue.info.group))

    async def do_site_read(self, command: api.SiteRead) -> api.BackupChunk:
        return await self._calls.call_node(command.node, command.read)
