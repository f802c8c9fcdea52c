"""Caches follow the memory limit, and are emptied before publishers are blocked."""

from __future__ import annotations

import sys
import tracemalloc
from pathlib import Path
from typing import cast

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.memory import FULL_SIZE_LIMIT_BYTES, CachePool, MemoryBudget
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.positions import RUN_BYTES
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.queue.state import QueueState
from brokers.embedded.engine.core.raft.records import KIND_DATA, METADATA_GROUP, Entry
from brokers.embedded.engine.node import alarms
from brokers.embedded.engine.node.cluster import snapshots
from brokers.embedded.engine.node.cluster.replication import Replication
from brokers.embedded.engine.node.queues.manager import Queues
from brokers.embedded.engine.node.queues.replicas import TransientLog
from brokers.embedded.engine.storage.catalog import Catalog, LogSettings
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.engine.node.test_snapshots import FakeReplication, host_replica
from tests.unit.virtual_time import until


def test_caches_shrink_while_memory_is_low_and_grow_again() -> None:
    budget = MemoryBudget(FULL_SIZE_LIMIT_BYTES // 4)
    fractions: list[float] = []
    budget.add_cache(fractions.append)
    for used in (0.75, 0.85, 0.85, 1.01):
        budget.adjust(int(budget.limit_bytes * used))
    assert fractions == [1 / 4, 1 / 8, 1 / 16, 0]
    for _ in range(100):
        budget.adjust(0)
    assert fractions[-1] == 1 / 4
    assert budget.scale_buffer(1000) == 250


def test_a_pool_clears_the_least_recently_filled_caches() -> None:
    pool = CachePool(100)
    caches = [[number] for number in range(4)]
    for number in (0, 1, 0, 2):
        pool.account(caches[number].clear, 40)
    assert caches == [[0], [], [2], [3]]
    pool.account(caches[3].clear, 1000)
    assert caches == [[], [], [], [3]]
    pool.resize(1.0)
    assert caches[3] == []
    assert pool.used_bytes == 0


def test_the_tail_cache_counts_the_real_memory_of_tiny_entries(tmp_path: Path) -> None:
    catalog = Catalog(tmp_path, LogSettings())
    tracemalloc.start()
    try:
        for index in range(1, 10_000):
            catalog.add([Entry(1, index, 1, KIND_DATA, index.to_bytes(2))])
        used_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert used_bytes <= catalog.tail_bytes <= 2 * used_bytes


def test_a_metadata_snapshot_is_in_memory_only_once(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    part_count = 100
    part = bytes(100_000)

    def dump_once(state: object) -> list[bytes]:
        # The log would hold this snapshot while a second one is serialized.
        monkeypatch.setattr(snapshots, "METADATA_SNAPSHOT_ENTRIES", 1024)
        return [part] * part_count

    async def scenario(broker: Broker) -> None:
        log = broker.node.replication.log
        copy_file = next(broker.node.local.config.folder.rglob("*.copy"))
        monkeypatch.setattr(snapshots, "dump_in_parts", lambda state: iter(dump_once(state)))
        tracemalloc.start()
        try:
            monkeypatch.setattr(snapshots, "METADATA_SNAPSHOT_ENTRIES", 1)
            await broker.call("set_vhost", name="new")
            await until(lambda: copy_file.stat().st_size > part_count * len(part))
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < 1.5 * len(log.snapshot(METADATA_GROUP).state)

    run(scenario)


@pytest.mark.slow
def test_caches_alone_never_raise_the_alarm(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        node = broker.node
        client = await broker.connect()
        for name in "abc":
            await broker.call("declare_queue", name=name)
            await broker.call("publish", routing_key=name, payload="x" * 10_000)
            client.send(m.BasicGet(name, no_ack=True))
            await client.expect(m.BasicGetOk)
        await until(lambda: not any(map(broker.messages, "abc")))
        assert node.queues.entry_pool.used_bytes > 30_000

        def resident_bytes() -> int:
            cached_bytes = node.replication.log.stats().cached_bytes + node.queues.entry_pool.used_bytes
            return node.memory.limit_bytes - 5000 + cached_bytes

        monkeypatch.setattr(alarms, "resident_bytes", resident_bytes)
        assert resident_bytes() > node.memory.limit_bytes
        node.alarms.check()
        assert alarms.MEMORY not in node.alarms.active

    run(scenario)


@pytest.mark.parametrize(("is_stream", "runs"), [(False, 10), (True, 100)])
def test_history_is_released_when_its_index_exceeds_the_memory_share(
    monkeypatch: pytest.MonkeyPatch, is_stream: bool, runs: int
) -> None:
    state = QueueState()
    for serial in range(1, 101):
        count = 1 + serial % 2  # Unequal batches cannot share a run.
        message = [b"\0\0", b"\0\0\0\0", b"", b"x"]
        batch = entries.encode_batch(1, serial, [7, 14][:count], message * count)
        state.apply(serial, entries.encode_publish(0, batch))
    state.apply(101, entries.encode_settle(entries.SettleOutcome.ACK, [(0, state.next_position)]))
    replication = FakeReplication()
    replica, queues = host_replica(state, replication)
    replica.snapshot_index = 0
    settings = QueueSettings(stream=is_stream, retention_bytes=1 << 30, retention=1000)
    queues.current_settings = lambda group: settings
    monkeypatch.setattr(snapshots, "INDEX_MEMORY_FRACTION", 10 * RUN_BYTES / queues.memory.limit_bytes)
    snapshots.Snapshots(cast(Replication, replication), cast(Queues, queues), Metadata()).check(1000.0)
    assert len(state.index) == runs


def test_a_transient_log_has_no_object_per_small_entry() -> None:
    def payload(index: int) -> bytes:
        return index.to_bytes(2) * (1000 if index % 1000 == 0 else index % 7 + 1)

    log = TransientLog()
    blocks = sys.getallocatedblocks()
    for index in range(0, 20_000, 2):
        log.append(index, payload(index))
    assert sys.getallocatedblocks() - blocks < 1000
    for keep_from in (5, 12_001, 19_000):
        log.release(keep_from)
        kept = range(keep_from + keep_from % 2, 20_000, 2)
        assert all(log.read(index) == payload(index) for index in kept)
    log.release(20_000)
    for index in (19_000, 19_998):
        with pytest.raises(KeyError):
            log.read(index)
