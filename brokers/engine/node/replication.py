"""Drives consensus: carries out what ``Multi`` asks for, on the log and the links of this node."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from pathlib import Path
from typing import Protocol

from brokers.engine.core.raft.messages import FEEDING, Message, decode, encode
from brokers.engine.core.raft.multi import Multi
from brokers.engine.core.raft.records import Entry, GroupImage, Snapshot
from brokers.engine.core.raft.types import Membership, Role, RoleChange, Settings
from brokers.engine.node.metadata_service import METADATA_GROUP
from brokers.engine.node.peers import RAFT, Peers
from brokers.engine.storage.catalog import LogSettings
from brokers.engine.storage.disk import Disk
from brokers.engine.storage.log import Log
from brokers.engine.storage.witness import Position, Witness

APPLY_BYTES = 64 << 10
"""Bytes of entries that are read at once for applying."""
MAX_EARLY = 256
"""Groups whose first messages are kept until this node has applied their creation."""
RELEASED = 32
"""Groups looked at in one call of ``Replication.release``."""

_log = logging.getLogger(__name__)


class StateMachines(Protocol):
    """Who applies what was decided."""

    def on_role(self, change: RoleChange) -> None: ...

    def on_entries(self, group: int, entries: list[Entry]) -> None: ...

    def on_installed(self, snapshot: Snapshot) -> None: ...


class Replication:
    """The log and the consensus groups of a node.

    ``wake`` asks for a turn of the node's loop; ``alone``: the cluster has no other node.
    """

    def __init__(
        self,
        me: int,
        boot: int,
        folder: Path,
        loop: asyncio.AbstractEventLoop,
        witness: Witness,
        *,
        wake: Callable[[], None],
        on_failure: Callable[[Exception], None],
        alone: bool = False,
    ) -> None:
        self._loop = loop
        self._me = me
        self._boot = boot
        self._witness = witness
        self._alone = alone
        self._wake = wake
        self._on_failure = on_failure
        self.log, self.images = Log.open(
            folder,
            settings=LogSettings(),
            on_synced=self._synced_in_thread,
            on_failure=self._failed_in_thread,
            disk=Disk(),
        )
        self.incomplete = any(damage.group is None for damage in self.log.damages) or any(
            image.group == METADATA_GROUP and image.damaged is not None for image in self.images
        )
        """The log may have lost whole groups, and the topology that names them is not repaired yet: replicas that
        seem to be new may have voted and acknowledged entries."""
        self._outlived = self.incomplete
        # Clients wait for topology changes on every node: see ``core.lease``.
        settings = Settings(eager=frozenset({METADATA_GROUP}))
        self.multi = Multi(me, boot, self.log, random.Random(), settings)  # noqa: S311  # time-outs only
        self.elections = 0
        """How many this node has begun, over all groups."""
        self._synced = 0
        self._token = 0
        self._highest = 0
        self._decided: dict[int, tuple[int, int]] = {}
        """Committed entries that are still to be applied, (first, last) by group."""
        self._followed: dict[int, tuple[int, int]] = {}
        """... with the next tick: nobody waits for them here, and those of a tick cost little more than one."""
        self._unneeded: dict[int, int] = {}
        """Groups whose log may go below this index, and is there because a follower is being sent it."""
        self._early: dict[int, list[tuple[int, Message]]] = {}
        """What peers said of groups that this node is about to learn of."""

    def _synced_in_thread(self, token: int) -> None:
        self._witness.note(self._me, self._boot, self.log.synced)  # before anybody is told
        self._loop.call_soon_threadsafe(self._on_synced, token)

    def _failed_in_thread(self, error: Exception) -> None:
        self._loop.call_soon_threadsafe(self._on_failure, error)

    def _on_synced(self, token: int) -> None:
        try:
            self.multi.persisted(token, self._loop.time())
        except Exception as error:
            self._on_failure(error)  # the loop would only log it, and nothing would be committed any more
        self._wake()

    def propose(self, group: int, payload: bytes) -> tuple[int, int] | None:
        """(index, term) of the new entry, or None when this node does not lead ``group``."""
        return self.multi.propose(group, payload)

    def entries(self, group: int, low: int, high: int) -> Iterator[Entry]:
        """Those from ``low`` to ``high``, committed or not. Raises as ``Log.read`` does."""
        while low <= high:
            found = self.log.read(group, low, high, APPLY_BYTES)
            yield from found
            low = found[-1].index + 1

    def doubts(self) -> int:
        """See ``Multi.doubts``."""
        return self.multi.doubts(self._loop.time())

    def snapshot(self, group: int, index: int, state: bytes, keep_from: int) -> None:
        """Keep ``state``, applied up to ``index``, and drop the entries below ``keep_from``.

        Nothing is done while a later state, that of the leader, is about to replace it.
        """
        snapshot = self.multi.make_snapshot(group, index, state, keep_from)
        if snapshot is None:
            return
        self.log.append([snapshot], self._token)
        self.multi.compact(snapshot)
        self._unneeded[group] = keep_from
        self._release(group)

    def release(self) -> None:
        """Drop what was kept for followers that have it by now, or have gone; of some groups, each at its turn."""
        for group in list(islice(self._unneeded, RELEASED)):
            self._release(group)

    def _release(self, group: int) -> None:
        keep_from = self._unneeded.pop(group)
        if not self.multi.has(group):
            return
        pinned = self.multi.pinned(group)
        if pinned is not None and pinned < keep_from:
            self._unneeded[group] = keep_from
            keep_from = pinned
        self.log.release(group, keep_from)

    def add_group(self, image: GroupImage, founders: Membership | None = None) -> Snapshot | None:
        """Take up a group that was found on disk, or a new one (with its founding members).

        Returns the snapshot that its state machine starts from; None: from nothing (the one on disk, if any,
        rests on entries that were damaged).
        """
        snapshot = self.multi.add_group(image, founders)
        self._highest = max(self._highest, image.group)
        if self._alone:
            self.multi.trust(image.group)
        for peer, message in self._early.pop(image.group, ()):
            self.multi.receive(peer, message, self._loop.time())
        return snapshot

    def remove_group(self, group: int) -> None:
        """The group leaves this node, with what it was still to apply. It may come back, with an empty log."""
        self._decided.pop(group, None)
        self._followed.pop(group, None)
        self.multi.remove_group(group)

    def known(self, position: Position) -> None:
        """This node's log was on disk up to ``position`` before this process began."""
        if position <= self.log.began or self._outlived or self._alone:
            return
        self._outlived = self.incomplete = True
        _log.error(
            "this node's log is not the newest: it ends at %s, and was known up to %s. Its replicas neither vote"
            " nor lead until their leaders have completed them",
            *(self.log.began, position),
        )
        self.multi.distrust()
        self.log.mark_damaged(self.multi.groups)

    def receive(self, peer: int, frame: bytes, rest: bytes) -> None:
        """A consensus message from a peer. Raises ``ValueError`` when it is malformed."""
        message = decode(frame, rest)
        group = getattr(message, "group", 0)
        if group > self._highest:
            if len(self._early) < MAX_EARLY:
                self._early.setdefault(group, []).append((peer, message))
            return
        self.multi.receive(peer, message, self._loop.time())

    def tick(self, now: float) -> None:
        """Time passes: elections, heartbeats."""
        self.multi.tick(now)
        for group in list(self._followed):
            self._decide(group, *self._followed.pop(group))

    def turn(self, peers: Peers, machines: StateMachines, until: float) -> bool:
        """Do what consensus asks for now; whether there was anything.

        What is committed is applied as far as there is time for until ``until`` (``time.monotonic``), the rest
        with the next turn: after an election there may be entries of thousands of groups.
        """
        ready = self.multi.take_ready()
        if ready is None:
            return self._apply(machines, until)
        if ready.records:
            self._token = ready.token
            self.log.append(ready.records, ready.token)
        for peer, message in ready.messages:
            lane = message.group if isinstance(message, FEEDING) else None
            peers.send(peer, RAFT, encode(message), lane)
        for change in ready.role_changes:
            self.elections += change.role is Role.CANDIDATE
            if change.group in self._followed:
                self._decide(change.group, *self._followed.pop(change.group))
            machines.on_role(change)
        for snapshot in ready.installed:
            self._decided.pop(snapshot.group, None)  # the snapshot is of a later state
            self._followed.pop(snapshot.group, None)
            machines.on_installed(snapshot)
            self._unneeded[snapshot.group] = snapshot.keep_from
            self._release(snapshot.group)
        for group, low, high in ready.committed:
            if group == METADATA_GROUP or self.multi.is_leader(group) or group in self._decided:
                self._decide(group, low, high)
            else:
                self._followed[group] = (self._followed.get(group, (low, 0))[0], high)
        self._apply(machines, until)
        for group in ready.repaired:
            # Not before the topology is applied: the replicas that it founds are distrusted until then.
            self.log.mark_repaired(group)
            if group == METADATA_GROUP:
                self.incomplete = False
            _log.info("group %d is complete again, and votes", group)
        return True

    def _decide(self, group: int, low: int, high: int) -> None:
        self._decided[group] = (self._decided.get(group, (low, 0))[0], high)

    def _apply(self, machines: StateMachines, until: float) -> bool:
        """Apply what is committed, the topology first; whether there was anything."""
        decided = self._decided
        if not decided:
            return False
        if METADATA_GROUP in decided:
            self._apply_group(METADATA_GROUP, machines, inf)
        while decided and time.monotonic() < until:
            self._apply_group(next(iter(decided)), machines, until)
        return True

    def _apply_group(self, group: int, machines: StateMachines, until: float) -> None:
        low, high = self._decided.pop(group)
        while low <= high and self.multi.has(group):  # not any more when an entry before has removed it
            entries = self.log.read(group, low, high, APPLY_BYTES)
            machines.on_entries(group, entries)
            low = entries[-1].index + 1
            if low <= high and time.monotonic() >= until:
                self._decided[group] = low, high
                return
