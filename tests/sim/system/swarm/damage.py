"""Disk damage: bit flips, lost writes and misdirected writes, placed so that the expected outcome is known."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from math import inf
from pathlib import Path
from typing import Any

from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.storage import format as fmt
from tests.sim.system.swarm.checker import Checker
from tests.sim.system.world import World


class Scenario(StrEnum):
    """The damage of a run. See docs/internals/simulators.md."""

    SCATTERED = "scattered"
    ONE_INTACT = "one-intact"
    BAD_WRITES = "bad-writes"
    SETTLED = "settled"
    DESTROYED = "destroyed"


@dataclass(frozen=True)
class Record:
    node: str
    path: Path
    offset: int
    header: fmt.Header
    payload: bytes

    @property
    def end(self) -> int:
        return self.offset + fmt.HEADER_BYTES + self.header.length

    @property
    def batch(self) -> tuple[Path, int]:
        return self.path, self.header.batch

    @property
    def entry_id(self) -> tuple[int, int, int] | None:
        header = self.header
        return (header.group, header.index, header.term) if header.type == fmt.ENTRY else None


def read_records(node: str, path: Path) -> Iterator[Record]:
    """Yield the records of a segment, except its last write: damage to that looks like a torn write."""
    data = path.read_bytes()
    segment = fmt.unpack_segment_header(data, path)
    batch: list[Record] = []
    offset = data.find(fmt.RECORD_MAGIC)
    while segment is not None and offset >= 0:
        header = fmt.unpack_header(data, offset, segment[1] + offset)
        if header is not None:
            if batch and batch[0].header.batch != header.batch:
                yield from batch
                batch = []
            start = offset + fmt.HEADER_BYTES
            batch.append(Record(node, path, offset, header, data[start : start + header.length]))
        offset = data.find(fmt.RECORD_MAGIC, offset + 1)


def _overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


class DiskDamage:
    """Damages the logs of running or stopped nodes, and records what has no intact copy."""

    def __init__(self, world: World, checker: Checker, scenario: str | None) -> None:
        self._world = world
        self._rng = world.rng
        self._checker = checker
        # A single node has no second replica.
        drawn = world.rng.choice([*Scenario] if len(world.names) > 1 else [*Scenario][-2:])
        self._scenario = Scenario(scenario or drawn)
        self._note = world.note
        self._salt = world.rng.random()
        self._minority = world.rng.sample(world.names, len(world.names) // 2)
        self._replicated: dict[int, int] = {}
        """The last index that every replica had before the damage, by group."""
        self._queues: dict[int, QueueInfo] = {}
        self._damaged_batches: set[tuple[Path, int]] = set()
        self._destroyed_groups: set[int] = set()
        """The Raft groups that have lost every copy of a record."""

    async def strike(self, name: str) -> None:
        """Damage the disks while all, one or none of the nodes are stopped."""
        world = self._world
        rng = self._rng
        await world.until(world.is_in_sync, "all replicas are in sync")
        node = world.nodes[name]
        self._queues = {info.group: info for info in node.service.metadata.state.queues() if info.replicas}
        multi = node.replication.multi
        self._replicated = {group: multi.status(group).last for group in (METADATA_GROUP, *self._queues)}
        stopped = rng.choice([world.names, world.names, [name], []])
        for other in stopped:
            rng.choice([world.kill, world.cut_power])(other)
        self._inject()
        for other in stopped:
            world.start(other)
        await asyncio.sleep(0.05)
        await world.until(world.is_ready, "all nodes are back")
        for other in world.names if rng.random() < 0.5 else ():
            await world.call("start_disk_scan", {}, [other])

    def is_metadata_loss_reported(self) -> bool:
        is_reported = any(
            str(METADATA_GROUP) in n.maintenance.repairs.data_loss for n in self._world.nodes.values()
        )
        return is_reported and METADATA_GROUP in self._destroyed_groups

    async def salvage(self) -> None:
        """Act as the operator. A queue that still has a copy of every record must recover without one."""
        world = self._world
        await asyncio.sleep(0.3)
        for info in [info for group, info in self._queues.items() if group in self._destroyed_groups]:
            # The fences of other nodes are known only from their periodic reports, so all nodes must agree.
            reports: list[Any] = [await world.call("damage_report", {}, [name]) for name in world.names]
            if all(any(q["name"] == info.name and q["is_fenced"] for q in r["queues"]) for r in reports):
                kind = "delayed" if info.type == DELAY_QUEUE else "queue"
                result: Any = await world.call("salvage_queue", {"name": info.name, "kind": kind})
                self._note(f"salvaged {info.name}: {result}")
                # Without the start of a lost entry, the node can report only a lower bound.
                lost_count = result["lost_messages"] if result["is_exact"] else inf
                self._checker.on_salvaged(info.name, world.loop.now, lost_count)

    def _inject(self) -> None:
        records = {name: self._read_log(name) for name in self._world.names}
        self._note(f"damage: {self._scenario}")
        everything = [record for log in records.values() for record in log]
        match self._scenario:
            case Scenario.SCATTERED | Scenario.ONE_INTACT:
                for log in records.values():
                    self._flip_some([record for record in log if self._has_protected_copy(record)])
            case Scenario.BAD_WRITES:
                for name in self._minority:
                    self._lose_write(records[name], is_misdirected=self._rng.random() < 0.5)
            case Scenario.SETTLED:
                self._flip_every_copy(everything, self._is_settled)
            case Scenario.DESTROYED:
                # The model does not describe a loss in MQTT's queues or in a stream.
                spared = {g for g, info in self._queues.items() if info.name.startswith(("mqtt", "stream"))}
                self._destroy([r for r in everything if r.header.group not in spared], not spared)
        for name, log in records.items():
            if self._rng.random() < 0.4:
                self._flip_redundant_data(name, log)

    def _read_log(self, name: str) -> list[Record]:
        paths = sorted((self._world.config.data_dir(name) / "log").glob("*.log"))
        return [record for path in paths for record in read_records(name, path)]

    # Damage that leaves an intact copy

    def _has_protected_copy(self, record: Record) -> bool:
        """Return whether another node has this record's data, in a copy that this run never damages."""
        header = record.header
        if header.index > self._replicated.get(header.group, -1):
            return False
        # A snapshot replaces many entries, so it may be damaged only if one replica is completely intact.
        is_scattered = self._scenario is Scenario.SCATTERED
        if header.type not in ((fmt.ENTRY,) if is_scattered else (fmt.ENTRY, fmt.SNAPSHOT)):
            return False
        key = f"{self._salt} {header.group} {header.index if is_scattered else 0}"
        return record.node != random.Random(key).choice(self._world.names)

    def _flip_some(self, records: list[Record]) -> None:
        snapshots = {record.header.group: record for record in records if record.header.type == fmt.SNAPSHOT}
        messages = [record for record in records if self._checker.find_messages(record.payload)]
        metadata = [record for record in records if record.header.group == METADATA_GROUP]
        for _ in range(self._rng.randint(1, 4)):
            if candidates := self._rng.choice([records, messages, messages, metadata, [*snapshots.values()]]):
                self._flip_record(self._rng.choice(candidates))

    def _flip_redundant_data(self, name: str, log: list[Record]) -> None:
        """Damage an index file, one copy of a segment header, or a record whose header has a second copy."""
        indexes = sorted((self._world.config.data_dir(name) / "log").glob("*.idx"))
        records = [record for record in log if record.header.type == fmt.BATCH or not record.header.length]
        roll = self._rng.random()
        if indexes and roll < 0.5:
            path = self._rng.choice(indexes)
            self._flip(name, path, 0, path.stat().st_size, "index file")
        elif log and roll < 0.6:
            self._flip(name, self._rng.choice(log).path, 0, 24, "segment header")
        elif records:
            self._flip_record(self._rng.choice(records))

    def _is_settled(self, record: Record) -> bool:
        messages = self._checker.find_messages(record.payload)
        queue = self._queues.get(record.header.group)
        return bool(queue and messages and all(self._checker.is_settled(m, queue.name) for m in messages))

    # Damage that leaves no copy

    def _destroy(self, records: list[Record], may_lose_write: bool) -> None:
        snapshots = {record.header.group: record for record in records if record.header.type == fmt.SNAPSHOT}
        roll = self._rng.random() if len(self._world.names) == 1 else 1.0
        if roll < 0.2 and may_lose_write:
            destroyed = self._lose_write(records, is_misdirected=roll < 0.1)
            # The node cannot know whether the unreadable bytes held metadata.
            self._destroyed_groups.update([METADATA_GROUP, *self._queues])
        elif roll < 0.35 and snapshots:
            destroyed = [self._rng.choice([*snapshots.values()])]
            self._flip_record(destroyed[0])
        elif roll < 0.45:
            destroyed = self._flip_every_copy(records, lambda record: True)
        else:
            destroyed = self._flip_every_copy(
                records, lambda record: b"<message" in record.payload and not self._is_settled(record)
            )
        for record in destroyed:
            self._destroyed_groups.add(record.header.group)
            if info := self._queues.get(record.header.group):
                self._checker.histories[info.name].destroyed |= {*self._checker.find_messages(record.payload)}

    def _flip_every_copy(self, records: list[Record], is_eligible: Callable[[Record], bool]) -> list[Record]:
        """Damage one or two eligible entries on every node, and return the damaged records."""
        entries = sorted({record.entry_id for record in records if record.entry_id and is_eligible(record)})
        chosen = self._rng.sample(entries, min(len(entries), self._rng.randint(1, 2)))
        copies = [record for record in records if record.entry_id in chosen]
        for record in copies:
            self._flip_record(record)
        return copies

    # Faults

    def _flip_record(self, record: Record) -> None:
        header = record.header
        payload_offset = record.offset + fmt.HEADER_BYTES
        description = f"record type {header.type}, group {header.group}, index {header.index}"
        # A batch's trailer repeats its headers. Damage to both copies would be the same as a lost write.
        is_header_intact = record.batch not in self._damaged_batches
        if header.type != fmt.BATCH and header.length and (not is_header_intact or self._rng.random() < 0.7):
            self._flip(record.node, record.path, payload_offset, record.end, f"payload of {description}")
        elif is_header_intact:
            self._damaged_batches.add(record.batch)
            end = record.end if header.type == fmt.BATCH else payload_offset
            self._flip(record.node, record.path, record.offset, end, f"header of {description}")

    def _flip(self, name: str, path: Path, start: int, end: int, description: str) -> None:
        offset = self._rng.randrange(start, end)
        _overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1 << self._rng.randrange(8)]))
        self._note(f"bit flip on {name} in {path.name} at {offset}: {description}")

    def _lose_write(self, log: list[Record], *, is_misdirected: bool) -> list[Record]:
        """Erase a synced batch, and write it over other records if ``is_misdirected``. Return the lost records."""
        entries = [record for record in log if record.entry_id]
        if not entries:
            return []
        name = entries[0].node
        path, start = self._rng.choice(entries).batch
        lost = [record for record in log if record.batch == (path, start)]
        data = path.read_bytes()[start : lost[-1].end]
        _overwrite(path, start, bytes(len(data)))
        self._note(f"lost write on {name} in {path.name} at {start}: {_list_records(lost)}")
        if is_misdirected:
            target = self._rng.choice(log)
            segment = [record for record in log if record.path == target.path]
            end = min(target.offset + len(data), segment[-1].end)
            _overwrite(target.path, target.offset, data[: end - target.offset])
            overwritten = [record for record in segment if target.offset <= record.offset < end]
            self._note(f"it landed in {target.path.name} at {target.offset}: {_list_records(overwritten)}")
            lost += overwritten
        return lost


def _list_records(records: list[Record]) -> str:
    headers = [record.header for record in records if record.header.type != fmt.BATCH]
    return f"(type, group, index) {[(header.type, header.group, header.index) for header in headers]}"
