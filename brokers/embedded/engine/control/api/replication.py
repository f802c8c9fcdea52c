"""Calls between two sites, and between the nodes of one site on their behalf."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec import Struct

from brokers.embedded.engine.control.api.backups import (
    BackupChunk,
    BackupRead,
    NodePoll,
    NodePollData,
    OpenedLog,
)
from brokers.embedded.engine.control.api.base import COMMIT_TIMEOUT_S, Command, Natural, QueueCommand, declare
from brokers.embedded.engine.control.site_rows import ReplicationProgress, SiteStatus
from brokers.embedded.engine.core.metadata.site_pair import SiteReport
from brokers.embedded.engine.core.queue.following import ReadPosition
from brokers.embedded.engine.core.queue.source_entries import Cursor
from brokers.embedded.engine.core.queue.term_history import TermHistory

SITE_TIMEOUT_S: Final = 10.0
"""A call to the other site fails if that site sends nothing for this long."""


@declare("site_pair", "write", timeout_s=SITE_TIMEOUT_S)
class SitePair(Command[SiteReport]):
    """Use the invitation: make the caller the standby, with the secret ``key``. A rehearsal changes nothing."""

    report: SiteReport
    key: str
    max_lag_s: float | None
    has_tls: bool


@declare("site_exchange", "idempotent", timeout_s=SITE_TIMEOUT_S)
class SiteExchange(Command[SiteReport]):
    """Report the caller's role and epoch. Return those of this site after it has reacted to them."""

    report: SiteReport


@dataclass(frozen=True, slots=True)
class PollRequest:
    """A poll of the logs. ``positions`` has only the changes since the round ``previous``, unless ``is_full``.

    All queues have reached the poll ``synced_round``, and those that ``progress`` does not list have reached
    ``partial_round``. Either can be 0. If the standby has committed ``synced_round``, ``acknowledged_nodes`` are
    those whose answers it had received. Any other node may have handled that poll after the commit.
    """

    round: int
    previous: int
    synced_round: int
    partial_round: int
    acknowledged_nodes: Sequence[int]
    is_full: bool
    positions: Sequence[ReadPosition]
    max_bytes: int
    progress: ReplicationProgress


class Poll(Struct, frozen=True):
    """``report`` precedes the answers of the nodes. ``data`` has the entries of all heads, in order."""

    report: SiteReport
    nodes: list[NodePoll]
    data: bytes


@declare("site_poll", "read", timeout_s=SITE_TIMEOUT_S, works_in_minority=True)
class SitePoll(Command[Poll]):
    """Return the new log entries of all replicated queues, if this site is the primary of ``epoch``."""

    epoch: Natural
    request: PollRequest


@declare("site_poll_here", "read", "called node", works_in_minority=True)
class SitePollHere(Command[NodePollData]):
    """Record the standby's progress, and answer like ``poll_logs`` for the replicated queues."""

    request: PollRequest


class ReplicatedDefinitions(Struct, frozen=True):
    """``data`` (zlib) has a line for each queue, an empty line, and a line for each definition."""

    version: str
    next_group: int
    data: bytes


@declare("site_definitions", "read", timeout_s=60, works_in_minority=True)
class SiteDefinitions(Command[ReplicatedDefinitions]):
    """Return the definitions and the queues that a standby replicates, from the metadata leader."""


@declare("site_mark_history", "idempotent", timeout_s=SITE_TIMEOUT_S)
class SiteMarkHistory(Command[int]):
    """Commit and return a ``Site.history_mark`` above the standby's ``mark``.

    If the primary's mark is lower, return it unchanged, until the standby has recorded that.
    """

    mark: Natural
    is_rollback_recorded: bool


@declare("site_open", "read", "queue leader", timeout_s=SITE_TIMEOUT_S, works_in_minority=True)
class SiteOpen(QueueCommand[OpenedLog]):
    """Run ``open_log`` on the queue's leader."""


@declare("site_read", "read", timeout_s=SITE_TIMEOUT_S, works_in_minority=True)
class SiteRead(Command[BackupChunk]):
    """Read messages of a base snapshot from the ``node`` that opened it."""

    node: Natural
    read: BackupRead


class QueueTermHistory(NamedTuple):
    group: int
    vhost: str
    name: str
    is_delayed: bool
    term_history: TermHistory


@declare("site_doubt_here", "read", "called node", works_in_minority=True)
class SiteDoubtHere(Command[bool]):
    """Return whether the node does not know yet if the standby has taken over from its site."""


@declare("site_term_histories", "read", timeout_s=SITE_TIMEOUT_S, works_in_minority=True)
class SiteTermHistories(Command[list[QueueTermHistory]]):
    """Return the term history of each durable queue that has a leader."""


@declare("site_term_histories_here", "read", "called node", works_in_minority=True)
class SiteTermHistoriesHere(Command[list[QueueTermHistory]]):
    """Return the term histories of the durable queues that the node leads."""


@declare("site_count_here", "read", "called node", works_in_minority=True)
class SiteCountHere(Command[list[tuple[int, int]]]):
    """For each ``[group, position]`` that the node leads, count the unsettled messages from that position on."""

    firsts: Sequence[tuple[int, int]]


class StandbyPosition(Struct, frozen=True, array_like=True):
    """The state of a standby's queue. It ``is_blank`` if it has no source and no history."""

    group: int
    cursor: Cursor | None
    term_history: TermHistory
    """Only the last term."""
    is_blank: bool
    has_deferred: bool


class StandbyAppend(Struct, frozen=True, array_like=True):
    """Log entries of ``sizes``, for a queue that is still at ``expected`` and, if one is given, has ``digest``."""

    group: int
    expected: StandbyPosition | None = None
    sizes: Sequence[int] = ()
    digest: str = ""


@declare("site_append_here", "idempotent", "called node", timeout_s=COMMIT_TIMEOUT_S)
class SiteAppendHere(Command[list[StandbyPosition]]):
    """Append ``data`` to read-only queues. Return the positions of those that the node leads, after the commit."""

    appends: Sequence[StandbyAppend]
    data: bytes


@declare("site_drain_here", "idempotent", "called node")
class SiteDrainHere(Command[None]):
    """For a switchover, wait briefly for the clients' acks, disconnect the clients, and commit their acks."""


@declare("site_status_here", "read", "called node", works_in_minority=True)
class SiteStatusHere(Command[SiteStatus]):
    """Return the node's own view of the site. That of the metadata leader is the most complete."""
