"""Stores the archive's settings, and lets one of the machines' archivers write it.

Only a change of the writer is committed. Heartbeats stay in the memory of the metadata leader, because each
metadata entry makes the archiver read the definitions again.

See docs/design/recovery.md#archive.
"""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.archive_rows import (
    ARCHIVER_LEASE_S,
    ArchiveConfig,
    ArchiverReport,
    ArchiveState,
)
from brokers.embedded.engine.control.protocol import conflict, no_quorum, validate
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

_NO_WRITER: Final = ""


class ArchiveLeaseApi(ManagementApi):
    """The control methods for the archive's settings and for the lease of its writer."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._reports: dict[str, tuple[float, ArchiverReport]] = {}
        self._term = 0
        self._renewed_at = 0.0
        self._last_round = ("", 0)

    async def do_archive_state(self, command: api.GetArchiveState) -> ArchiveState:
        return (command.with_archivers and await self._forward_to_leader(command)) or self._describe()

    async def do_configure_archive(self, command: api.ConfigureArchive) -> None:
        current = self._describe().config
        is_newer = current is None or command.config.revision > current.revision
        if not (is_newer and await self._compare_and_set("config", asdict(command.config))):
            raise conflict("the archive's settings were changed in the meantime; try again")

    async def do_archiver_heartbeat(self, command: api.ArchiverHeartbeat) -> ArchiveState:
        if (forwarded := await self._forward_to_leader(command)) is not None:
            return forwarded
        now = self._scheduler.now()
        report = command.report
        if self._term != (term := self._replication.multi.status(METADATA_GROUP).term):
            # The previous leader may have just renewed the lease, and has seen later rounds.
            self._term = term
            self._renewed_at = now
            self._last_round = ("", 0)
        self._reports[report.token] = now, report
        state = self._describe()
        if state.writer == report.token:
            if report.round:
                self._last_round = report.name, report.round
            if report.is_stopping:
                await self._compare_and_set("writer", _NO_WRITER)
            elif report.is_ready or not any(other.is_ready for other in state.archivers):
                self._renewed_at = now
            else:
                return replace(
                    state, writer=_NO_WRITER
                )  # The lease expires, and a ready archiver takes over.
        elif report.is_ready and (state.writer == _NO_WRITER or now - self._renewed_at > ARCHIVER_LEASE_S):
            self._renewed_at = now
            await self._compare_and_set("writer", report.token)
        return self._describe()

    async def _forward_to_leader(self, command: api.Command[ArchiveState]) -> ArchiveState | None:
        """Return the metadata leader's result, or None if this node is the leader."""
        leader = self._replication.multi.leader_of(METADATA_GROUP)
        if leader == self._local.me.id:
            return None
        if leader is None:
            raise no_quorum("the cluster's metadata has no leader; start a majority of the nodes")
        return command.parse_result(await self._calls.forward(leader, command.method, command.to_params()))

    async def _compare_and_set(self, key: str, value: object) -> bool:
        command = commands.UpdateArchive(key, self._state.archive.get(key), value)
        return bool((await self._committer.commit(command))["is_updated"])

    def _describe(self) -> ArchiveState:
        record = self._state.archive
        site = self._state.site
        since = self._scheduler.now() - ARCHIVER_LEASE_S
        self._reports = {
            token: (at, report)
            for token, (at, report) in self._reports.items()
            if at > since and not report.is_stopping
        }
        config = validate(record["config"], ArchiveConfig) if "config" in record else None
        name, last_round = self._last_round
        return ArchiveState(
            config,
            site.epoch,
            site.is_writable,
            str(record.get("writer", _NO_WRITER)),
            tuple(report for _, report in self._reports.values()),
            last_round if config is not None and config.name == name else 0,
        )
