"""Damaged disks, diverged replicas and forced recovery."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

from msgspec import Struct

from brokers.embedded.engine.control.api.base import (
    COMMIT_TIMEOUT_S,
    Command,
    Natural,
    Positive,
    QueueCommand,
    Table,
    declare,
)
from brokers.embedded.engine.control.damage_rows import QueueDamage, SalvageResult


@declare("start_disk_scan", "idempotent", "called node")
class StartDiskScan(Command[None]):
    """Start the background verification of the node's log, unless it is running."""


class DamageReport(Struct, frozen=True):
    queues: list[QueueDamage]


@declare("damage_report", "read", "called node", timeout_s=COMMIT_TIMEOUT_S, works_in_minority=True)
class GetDamageReport(Command[DamageReport]):
    """List the node's replicas that need a record without an intact copy."""


class GroupCommand[Result](Command[Result]):
    """A command for the called node's replica of a Raft group."""

    group: Natural


EntryCopy = tuple[int, int, str] | Literal["absent"] | None
"""``[kind, length, base64 data]``, ``absent`` if the replica has never stored the entry, or null if it is damaged
or released.
"""


class EntryCopies(Struct, frozen=True):
    entries: Sequence[EntryCopy]
    is_damaged: bool


@declare("entry_copies", "read", "called node", allows_console_vhost=True, works_in_minority=True)
class CopyEntries(GroupCommand[EntryCopies]):
    """Return intact copies of log entries, from byte ``skip`` on. The list may end early."""

    indexes: Sequence[int]
    terms: Sequence[int]
    skip: Natural


@declare("salvage_queue", "write", timeout_s=3600, allows_console_vhost=True)
class SalvageQueue(QueueCommand[SalvageResult]):
    """Rebuild a fenced queue from the intact messages of its most complete replica.

    ``force`` proceeds although a minority of the replicas is unreachable. Without a reachable majority, the command
    fails with ``conflict``, also with ``force``.
    """

    dry_run: bool = False
    force: bool = False


class ReplicaSalvage(Struct, frozen=True):
    result: SalvageResult
    end: tuple[int, int]
    term: int
    is_damaged: bool


@declare("salvage_plan", "idempotent", "called node", allows_console_vhost=True)
class PlanSalvage(GroupCommand[ReplicaSalvage]):
    """Return what the node can salvage from its replica, and the term and index at which its log ends."""


@declare("salvage_replica", "write", "called node", allows_console_vhost=True)
class SalvageReplica(GroupCommand[SalvageResult]):
    """Rebuild the queue from the node's replica, in a term after ``term``."""

    term: Natural


@declare("digest", "read", "called node", allows_console_vhost=True, works_in_minority=True)
class GetDigest(QueueCommand[Table]):
    """Return the applied index and the state hash of the node's replica, for comparing replicas."""


@declare("state_at", "read", "called node", allows_console_vhost=True, works_in_minority=True)
class HashStateAt(GroupCommand[str | None]):
    """Return the replica's state hash at ``index``, or null if it is past that. ``format`` is the hash version."""

    index: Natural
    format: int


@declare("fence_replica", "write", "called node", allows_console_vhost=True)
class FenceReplica(GroupCommand[None]):
    """Fence a replica that has diverged."""


@declare("renew_replica", "write", "called node", allows_console_vhost=True)
class RenewReplica(GroupCommand[None]):
    """Reset a diverged replica, which its Raft group has removed and will add again as a learner."""


@declare("confirm_removal", "read", "called node", allows_console_vhost=True, works_in_minority=True)
class ConfirmRemoval(Command[list[int]]):
    """Return the ``groups`` that the called node leads and that have committed the removal of ``node``."""

    node: int
    groups: Sequence[int]


@declare("verify_log", "write", "called node", allows_console_vhost=True)
class VerifyLog(Command[list[tuple[int, int]]]):
    """Verify the checksums of all log entries. Return ``[group, time in ms]`` of each queue's last message.

    Damaged entries are skipped. Reading them starts their repair.
    """


class Survivor(Struct, frozen=True, array_like=True):
    """A surviving replica of a Raft group."""

    group: int
    node: int
    last_term: int
    last: int
    term: int
    voters: tuple[int, ...]
    damaged: bool
    complete_until: int
    """The replica has all messages confirmed before this Unix time in milliseconds. 0 if unknown."""
    required_index: int = 0
    """The replica votes only for candidates whose log reaches this index."""


class Survivors(Struct, frozen=True):
    boot: str
    current: bool
    connected: list[int]
    nodes: dict[str, int]
    queues: list[tuple[int, str, str]]
    survivors: list[Survivor]
    damaged_records: int


@declare("survivors", "read", "called node", allows_console_vhost=True, works_in_minority=True)
class ListSurvivors(Command[Survivors]):
    """Return the node's replicas and, with ``topology``, the nodes and queues in its metadata log (slow)."""

    topology: bool = True


@declare("declare_lost", "write", "called node")
class DeclareLost(Command[None]):
    """Store ``report``, and refuse connections to the ``lost`` nodes (IDs by name) from the next start on."""

    lost: Mapping[str, Positive]
    report: Table


@declare("give_up_nodes", "write")
class GiveUpNodes(Command[None]):
    """Give the cluster a new ID and, without ``keep_nodes``, remove the lost nodes from the metadata."""

    next_group: Positive
    keep_nodes: bool = False


@declare("accept_loss", "write", "called node", allows_console_vhost=True)
class AcceptLoss(Command[None]):
    """Stop waiting for the lost entries of the Raft ``groups``, which resume from a possibly shorter log."""

    groups: Sequence[int]


@declare("force_single_voter", "write", "called node", allows_console_vhost=True)
class ForceSingleVoter(GroupCommand[None]):
    """Make the node's replica the only voter of its group, in a term after ``term``."""

    term: Natural
