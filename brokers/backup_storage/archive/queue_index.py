"""The state of each queue in an archive: its last archived log index and its base snapshot."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Self

from brokers.backup_storage.archive.manifest import ArchivedLogStart, BaseSnapshot, Round
from brokers.backup_storage.manifest import File
from brokers.domain.content import DELAYED, SourceKey


@dataclass(slots=True)
class ArchivedLog:
    """One queue's Raft log, archived since round ``since`` up to index ``end``, where it has ``checksum``.

    The leader's checksum has confirmed the entries up to index ``verified``, and recovery ignores later ones. It
    applies all entries up to index ``cut``, but only publishes after it, so that a message that a consumer moved
    between two queues is never missing from both.
    """

    group: int
    vhost: str
    name: str
    arguments: Mapping[str, Any]
    end: int
    checksum: int
    verified: int
    cut: int
    since: int
    base: BaseSnapshot | None = None
    delayed: bool = False
    uid: str = ""

    @classmethod
    def from_start(cls, begun: ArchivedLogStart, round_number: int) -> Self:
        """Create the record of a queue whose archiving has just started."""
        return cls(**asdict(begun), verified=begun.end, cut=begun.end, since=round_number)

    @property
    def key(self) -> SourceKey:
        """The key that identifies this queue or delayed exchange in backups."""
        return (self.vhost, self.name, DELAYED) if self.delayed else (self.vhost, self.name)


@dataclass(slots=True)
class ArchivedLogs:
    """All archived queues by Raft group, and the latest definitions file."""

    queues: dict[int, ArchivedLog] = field(default_factory=dict)
    definitions: File | None = None
    behind: tuple[int, ...] = ()

    def add(self, round_: Round) -> None:
        """Apply the next archiving round. Raises ValueError if its log entries are not contiguous."""
        for group in round_.gone:
            self.queues.pop(group, None)
        for begun in round_.begun:
            self.queues[begun.group] = ArchivedLog.from_start(begun, round_.number)
        for frame in round_.frames:
            archived_log = self.queues[frame.group]
            if frame.first != archived_log.end + 1 or frame.last < frame.first:
                raise ValueError(
                    f"round {round_.number} contains entries {frame.first} to {frame.last} of group "
                    f"{frame.group}, which is archived up to {archived_log.end}"
                )
            archived_log.end = frame.last
            archived_log.checksum = frame.checksum
        behind = set(round_.behind)
        for group, archived_log in self.queues.items():
            if group not in behind:
                archived_log.verified = archived_log.end
                archived_log.cut = round_.settled.get(str(group), archived_log.end)
        for base in round_.bases:
            self.queues[base.group].base = base
        if round_.definitions is not None:
            self.definitions = round_.definitions
        self.behind = round_.behind
