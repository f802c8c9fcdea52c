"""A manually driven Raft cluster. The test steps message delivery; disks sync instantly unless held."""

from __future__ import annotations

import random

from brokers.embedded.engine.core.raft.messages import Message
from brokers.embedded.engine.core.raft.multi import MultiRaft, empty_image
from brokers.embedded.engine.core.raft.types import Committed, Membership, Ready, RoleChange, Settings
from tests.sim.disk import Disk


class Member:
    """A node with its disk and a record of all its Raft output."""

    def __init__(self, node: int, disk: Disk | None = None, boot: int = 0, settings: Settings | None = None):
        self.id = node
        self.boot = boot or 1000 + node
        self.disk = disk or Disk()
        self.multi = MultiRaft(node, self.boot, self.disk, random.Random(node), settings or Settings())
        self.hold_disk = False
        self.out: list[tuple[int, Message]] = []
        self.committed: list[Committed] = []
        self.roles: list[RoleChange] = []
        self.ready: list[Ready] = []

    def turn(self, now: float) -> None:
        """Process all pending ``Ready`` batches."""
        while True:
            ready = self.multi.take_ready()
            if ready is None:
                return
            self.ready.append(ready)
            if ready.records:
                self.disk.append(ready.token, ready.records)
            self.out.extend(ready.messages)
            self.committed.extend(ready.committed)
            self.roles.extend(ready.role_changes)
            if not self.hold_disk:
                self.sync(now)

    def sync(self, now: float) -> None:
        """Make all queued writes durable."""
        if self.disk.queue:
            token = self.disk.sync(len(self.disk.queue))
            self.multi.persisted(token, now)

    def payloads(self, group: int = 1) -> list[bytes]:
        """Return the non-empty committed payloads of a group."""
        payloads: list[bytes] = []
        for committed in self.committed:
            if committed.group == group:
                entries = self.disk.read(group, committed.low, committed.high, 1 << 30)
                payloads += [entry.payload for entry in entries if entry.payload]
        return payloads


class RaftCluster:
    """Nodes 1..n, all voters in each of ``groups``."""

    def __init__(self, nodes: int = 3, groups: tuple[int, ...] = (1,), settings: Settings | None = None):
        self.now = 0.0
        self.members = {number: Member(number, settings=settings) for number in range(1, nodes + 1)}
        self.blocked_links: set[tuple[int, int]] = set()
        founders = Membership(tuple(self.members))
        for member in self.members.values():
            for group in groups:
                member.multi.add_group(empty_image(group), founders)

    def __getitem__(self, node: int) -> Member:
        return self.members[node]

    def step(self) -> bool:
        """Run each node once and deliver its messages. Return whether any message was delivered."""
        for member in self.members.values():
            member.turn(self.now)
        has_delivered = False
        for member in self.members.values():
            out, member.out = member.out, []
            for peer, message in out:
                if peer in self.members and (member.id, peer) not in self.blocked_links:
                    self.members[peer].multi.receive(member.id, message, self.now)
                    has_delivered = True
        return has_delivered

    def settle(self) -> None:
        """Step until no messages remain, without advancing time."""
        while self.step():
            pass

    def run(self, seconds: float) -> None:
        """Advance time in ticks of 10 ms."""
        end = self.now + seconds
        while self.now < end:
            self.now += 0.01
            for member in self.members.values():
                member.multi.tick(self.now)
                member.multi.send_deferred_entries()
            self.settle()

    def isolate(self, node: int) -> None:
        """Drop all messages from and to ``node``."""
        for other in self.members:
            self.blocked_links |= {(node, other), (other, node)}

    def elect(self, node: int, group: int = 1) -> None:
        """Make ``node`` the leader of ``group``."""
        for member in self.members.values():
            member.multi.tick(self.now)
        self.members[node].multi.campaign(group, self.now)
        self.settle()
        assert self.members[node].multi.is_leader(group)

    def restart(self, node: int, keep: int = 0) -> Member:
        """Crash and restart ``node``. ``keep`` unsynced records survive the crash."""
        old = self.members[node]
        old.disk.crash(keep)
        member = self.members[node] = Member(node, old.disk, old.boot + 1000)
        founders = Membership(tuple(self.members))
        for image in old.disk.images():
            member.multi.add_group(image, founders)
        member.multi.tick(self.now)
        return member
