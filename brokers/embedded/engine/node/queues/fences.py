"""Fault isolation: an exception in the work for one queue affects only that queue.

All such work runs inside ``Fences.guard``. After a fault in a queue's leader, the leader is restarted, and
the proxies resend the state that is not in the log. If the fault recurs, or an entry cannot be applied, this
node's replica is *fenced*. A fenced replica votes, and stores and acknowledges entries. It does not apply
entries, serve the queue or take snapshots, so its log and last snapshot stay intact for a release that can
read them. If it is elected, it transfers leadership to an unfenced replica (``draining.py``). Restarting the
node lifts the fence.

A replica that needs a damaged record is fenced too (``repairs``). Its state is correct, so it continues to apply
entries as far as it can, and the fence is lifted after the repair.

Other faults in the log, in consensus or in the metadata do not belong to one queue and stop the node.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from types import TracebackType

from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.storage.errors import StorageError

MAX_LEADER_FAULTS = 3
"""A replica is fenced after this many leader faults, each within ``FAULT_RESET_S`` of the previous one."""
FAULT_RESET_S = 60.0
MAX_FAULT_LENGTH = 300
"""Fault descriptions are truncated to this many characters."""
NODE_ERRORS = (StorageError, OSError, MemoryError)
"""The exceptions that stop the node even if they occur in the work for one queue."""


def report_queue_fault(group: int, error: Exception, on_fault: Callable[[int, Exception], None]) -> None:
    """Pass a queue's exception to ``on_fault``, or raise it again if it concerns the node.

    The per-message path calls this from an ``except`` clause, which is cheaper than ``QueueFaultGuard``.
    """
    if isinstance(error, NODE_ERRORS):
        raise error
    on_fault(group, error)


class QueueFaultGuard:
    """A context manager that passes a queue's exceptions to ``on_fault``. Node-level errors propagate."""

    __slots__ = ("_group", "_on_fault")

    def __init__(self, group: int, on_fault: Callable[[int, Exception], None]) -> None:
        self._group = group
        self._on_fault = on_fault

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        report_queue_fault(self._group, error, self._on_fault)
        return True


class Fences:
    """Tracks the queue replicas that were fenced (disabled after an error) on this node and its peers."""

    def __init__(self, me: int, on_fault: Callable[[int, Exception], None]) -> None:
        self.local: dict[int, str] = {}
        """The fault of each fenced replica on this node, by group."""
        self.damaged: set[int] = set()
        """The replicas in ``local`` that are fenced only because of a damaged record."""
        self.replaceable: set[int] = set()
        """The replicas in ``local`` that a healthy leader should replace (see ``scrub``)."""
        self._me = me
        self._on_fault = on_fault
        self._remote: dict[int, dict[int, str]] = {}
        self._faults: dict[int, tuple[int, float]] = {}
        """The number of recent leader faults and the time of the last one, by group."""

    def guard(self, group: int) -> QueueFaultGuard:
        """Return a context manager that confines an exception to the queue ``group``, sparing the node."""
        return QueueFaultGuard(group, self._on_fault)

    def record_leader_fault(self, group: int) -> bool:
        """Count a fault of the queue's leader, and return whether the leader may be restarted."""
        now = time.monotonic()
        count, last = self._faults.get(group, (0, now))
        count = count + 1 if now - last < FAULT_RESET_S else 1
        self._faults[group] = count, now
        return count < MAX_LEADER_FAULTS

    def fence(self, group: int, fault: str, *, is_damage: bool = False, is_replaceable: bool = False) -> None:
        """Fence this node's replica because of ``fault``: from now on it only stores entries and votes."""
        self.unfence(group)
        self.local[group] = fault.encode("ascii", "backslashreplace").decode()[:MAX_FAULT_LENGTH]
        if is_damage:
            self.damaged.add(group)
        if is_replaceable:
            self.replaceable.add(group)

    def can_apply(self, group: int) -> bool:
        """Return whether the state of this node's replica is correct, so that it may apply entries."""
        return group not in self.local or group in self.damaged

    def unfence(self, group: int) -> None:
        """Clear the fenced state and the error count of a replica that was reset, repaired or removed."""
        self.local.pop(group, None)
        self._faults.pop(group, None)
        self.damaged.discard(group)
        self.replaceable.discard(group)

    def report(self) -> dict[str, str]:
        """Return this node's fences in the form that its peers pass to ``on_peer_report``."""
        return {str(group): fault for group, fault in self.local.items()}

    def on_peer_report(self, node: int, fenced: Mapping[str, str]) -> None:
        self._remote[node] = {int(group): fault for group, fault in fenced.items()}

    def on_leader_hello(self, node: int, group: int) -> None:
        """Forget that the replica on ``node`` was fenced, because it has become the queue's leader."""
        self._remote.get(node, {}).pop(group, None)

    def fenced_nodes(self, group: int) -> dict[int, str]:
        """Return the error that fenced (disabled) each replica of the queue ``group``, by node."""
        faults = {node: fenced[group] for node, fenced in self._remote.items() if group in fenced}
        if group in self.local:
            faults[self._me] = self.local[group]
        return faults

    def is_unavailable(self, info: QueueInfo, live: Collection[int]) -> bool:
        """Return whether all replicas on ``live`` nodes are fenced, so that none can serve the queue."""
        live_members = [node for node in info.members if node in live]
        fenced = self.fenced_nodes(info.group)
        return bool(live_members) and all(node in fenced for node in live_members)

    @property
    def groups(self) -> set[int]:
        """The groups that have a fenced replica on any node."""
        return {*self.local, *(group for fenced in self._remote.values() for group in fenced)}
