"""A simulated node. It drives ``MultiRaft`` as a real node does, on a simulated disk and network."""

from __future__ import annotations

import random
import struct
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.raft.messages import Message
from brokers.embedded.engine.core.raft.multi import MultiRaft, empty_image
from brokers.embedded.engine.core.raft.records import KIND_DATA, Snapshot
from brokers.embedded.engine.core.raft.types import Committed, Membership, Ready, Role
from tests.sim.checks import chain_digest, initial_digest
from tests.sim.disk import Disk

if TYPE_CHECKING:
    from tests.sim.world import World

_STATE = struct.Struct(">QI")


class StateMachine:
    """A state machine whose state is the hash of all applied entries."""

    def __init__(self, state: bytes | None) -> None:
        self.applied, self.digest = _STATE.unpack(state[: _STATE.size]) if state is not None else (0, 0)
        self.keep_from = 1

    def state(self, padding: int) -> bytes:
        """Serialize the state for a snapshot, with ``padding`` extra bytes."""
        return _STATE.pack(self.applied, self.digest) + b"s" * padding


class Node:
    """A node whose disk persists across process restarts."""

    def __init__(self, world: World, node: int) -> None:
        self.world = world
        self.id = node
        self.rng = random.Random(f"node {world.options.seed} {node}")
        self.disk = Disk()
        self.boot = 0
        self.up = False
        self.destroyed = False
        self.paused = False
        self.sync_scale = 1.0
        self.multi: MultiRaft
        self.machines: dict[int, StateMachine] = {}
        self.initial_memberships: dict[int, Membership] = {}
        self.proposed: dict[tuple[int, int], tuple[int, bytes]] = {}
        self._commit_at_election: dict[int, int] = {}
        self._inbox: list[tuple[int, Message]] = []
        self._syncing = False
        self._turn_due = False

    # Start, crash and resume.

    def start(self) -> None:
        """Start a new process that recovers from the disk."""
        world = self.world
        self.boot = self.rng.getrandbits(63) | 1
        self.up = True
        self.paused = False
        self.multi = world.multi(self.id, self.boot, self.disk, self.rng, world.options.settings)
        self.machines = {}
        self.proposed = {}
        self._inbox = []
        self._syncing = self._turn_due = False
        for image in self.disk.images():
            self._add(self.multi.add_group(image, self.initial_memberships[image.group]), image.group)
        for group, membership in self.initial_memberships.items():
            if group not in self.machines:
                self._bootstrap_group(group, membership)
        self._tick(self.boot)

    def _add(self, snapshot: Snapshot | None, group: int) -> None:
        machine = self.machines[group] = StateMachine(snapshot.state if snapshot is not None else None)
        if snapshot is not None:
            machine.keep_from = snapshot.keep_from
            self.world.checks.check_restored(group, machine.applied, machine.digest, self.id)

    def create_group(self, group: int, membership: Membership) -> None:
        """Create a replica of ``group`` on this node."""
        if group in self.initial_memberships:
            return
        self.initial_memberships[group] = membership
        if self.up:
            self._bootstrap_group(group, membership)
            self.schedule_turn()

    def _bootstrap_group(self, group: int, membership: Membership) -> None:
        """Create the group. Its initial state exists only in its first snapshot."""
        self.multi.add_group(empty_image(group), membership)
        machine = self.machines[group] = StateMachine(_STATE.pack(0, initial_digest(group)))
        self._save_snapshot(group, machine.state(0), 1)

    def crash(self) -> None:
        """Kill the process. Unsynced records are lost, except for a random prefix."""
        self.up = False
        unsynced = self.disk.unsynced()
        self.disk.crash(self.rng.choice([0, unsynced, self.rng.randint(0, unsynced)]))

    def resume(self) -> None:
        """Resume after a pause and handle the messages that arrived during it."""
        if not self.up or not self.paused:
            return
        self.paused = False
        self._tick_now()
        inbox, self._inbox = self._inbox, []
        for peer, message in inbox:
            self.multi.receive(peer, message, self.world.clock.now)
        self.schedule_turn()

    # Events.

    def _tick(self, boot: int) -> None:
        if not self.up or self.boot != boot:
            return
        multi = self.multi
        is_pending = multi.has_pending_elections() or multi.is_awaiting_quorum()
        is_due = is_pending or multi.next_deadline() <= self.world.clock.now
        if is_due and not self.paused:
            self._tick_now()
        self.world.clock.after(self.rng.uniform(0.018, 0.022), self._tick, boot)

    def _tick_now(self) -> None:
        self.multi.tick(self.world.clock.now)
        self.multi.send_deferred_entries()
        self.schedule_turn()

    def deliver(self, peer: int, message: Message) -> None:
        """Handle a message from the network."""
        if not self.up:
            return
        if self.paused:
            self._inbox.append((peer, message))
            return
        self.multi.receive(peer, message, self.world.clock.now)
        self.schedule_turn()

    def propose(self, group: int, payload: bytes) -> bool:
        """Propose ``payload`` and return whether the node accepted it."""
        position = self.multi.propose(group, payload)
        if position is None:
            return False
        self.proposed[group, position[0]] = (position[1], payload)
        self.schedule_turn()
        return True

    def compact(self, group: int) -> None:
        """Snapshot the current state and compact the log."""
        machine = self.machines[group]
        if not machine.applied:
            return
        keep_from = machine.applied + 1 - self.rng.choice([0, 0, 3, 20])
        keep_from = max(keep_from, machine.keep_from, 1)
        padding = self.rng.choice([0, 0, 50])
        self._save_snapshot(group, machine.state(padding), keep_from)
        self.schedule_turn()

    def _save_snapshot(self, group: int, state: bytes, keep_from: int) -> None:
        machine = self.machines[group]
        snapshot = self.multi.create_snapshot(group, machine.applied, state, keep_from)
        if snapshot is None:
            return
        self.disk.append(0, [snapshot])
        machine.keep_from = keep_from
        self.multi.compact(snapshot)
        self._start_sync()

    # Processing of ``Ready`` batches.

    def schedule_turn(self) -> None:
        """Process pending work, immediately or after a short random delay."""
        if self._turn_due:
            return
        delay = self.world.options.turn
        self._turn_due = True
        if delay:
            self.world.clock.after(self.rng.uniform(0, delay), self._turn, self.boot)
        else:
            self._turn(self.boot)

    def _turn(self, boot: int) -> None:
        if boot != self.boot:
            return
        self._turn_due = False
        if not self.up or self.paused:
            return
        while (ready := self.multi.take_ready()) is not None:
            self._process_ready(ready)

    def _process_ready(self, ready: Ready) -> None:
        world = self.world
        checks = self.world.checks
        if ready.records:
            self.disk.append(ready.token, ready.records)
            for record in ready.records:
                checks.check_log_matching(record, self.disk)
            self._start_sync()
        for group in ready.repaired:
            self.disk.durable[group].damaged = None
            self.disk.appended[group].damaged = None
        for peer, message in ready.messages:
            group_id = getattr(message, "group", None)
            store = self.disk.durable.get(group_id) if group_id is not None else None
            damaged = store is not None and store.damaged is not None
            checks.check_outgoing(self.id, self.boot, peer, message, self.disk, damaged)
            world.network.send(self.id, peer, message)
        for change in ready.role_changes:
            status = self.multi.status(change.group)
            checks.check_membership(self.id, status, self.disk)
            if change.role is Role.LEADER:
                checks.check_leader(change.group, change.term, self.id, self.boot, self.disk)
                self._commit_at_election[change.group] = status.commit
        for snapshot in ready.installed:
            self._install(snapshot)
        for committed in ready.committed:
            self._apply(committed)

    def _install(self, snapshot: Snapshot) -> None:
        self._add(snapshot, snapshot.group)
        status = self.multi.status(snapshot.group)
        if status.last == snapshot.index:
            self.world.checks.check_installed(snapshot, status.membership)
        for index in range(snapshot.keep_from, snapshot.index + 1):
            entry = self.disk.durable[snapshot.group].entries.get(index)
            decided = self.world.checks.committed_entries[snapshot.group][index].entry
            if entry != decided:
                raise AssertionError(
                    f"node {self.id} installed snapshot {snapshot.index} of group {snapshot.group} with "
                    f"{entry} at {index}, but {decided} was committed"
                )

    def _apply(self, committed: Committed) -> None:
        group, low, high = committed
        machine = self.machines[group]
        checks = self.world.checks
        if low != machine.applied + 1:
            raise AssertionError(f"node {self.id}: {committed}, but {machine.applied} were applied")
        term = self.multi.status(group).term
        while low <= high:
            entries = self.disk.read(group, low, high, 1 << 20)
            for entry in entries:
                machine.digest = chain_digest(machine.digest, entry)
                machine.applied = entry.index
                checks.check_applied(group, entry, machine.digest, self.id, term)
                proposed = self.proposed.pop((group, entry.index), None)
                if proposed is not None and proposed[0] == entry.term and entry.kind == KIND_DATA:
                    checks.check_confirmed(group, entry.index, proposed[1])
            low = entries[-1].index + 1
        status = self.multi.status(group)
        checks.check_membership(self.id, status, self.disk)
        commit = self.disk.appended[group].entries.get(status.commit)
        if (
            status.role is Role.LEADER
            and commit is not None
            and status.commit > self._commit_at_election[group]
        ):
            checks.check_commit_term(group, commit, status.term, self.id)

    # The disk.

    def _start_sync(self) -> None:
        if self._syncing or not self.disk.queue:
            return
        self._syncing = True
        low, high = self.world.options.sync
        delay = min(self.rng.uniform(low, high) * self.sync_scale, 1.0)
        self.world.clock.after(delay, self._synced, self.boot, len(self.disk.queue))

    def _synced(self, boot: int, count: int) -> None:
        if not self.up or boot != self.boot:
            return
        if self.paused:
            self.world.clock.after(0.01, self._synced, boot, count)
            return
        self._syncing = False
        token = self.disk.sync(count)
        self._start_sync()
        self.multi.persisted(token, self.world.clock.now)
        self.schedule_turn()
