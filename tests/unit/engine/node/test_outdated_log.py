"""A node recognizes from its peers' records that it runs on an outdated disk."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control.auth import PeerHello
from brokers.embedded.engine.core.peer_stream import frame_parts
from brokers.embedded.engine.core.raft.codec import encode
from brokers.embedded.engine.core.raft.messages import RequestVote
from brokers.embedded.engine.core.raft.records import HardState
from brokers.embedded.engine.node.cluster.replication import PEER_GRACE_TICKS
from brokers.embedded.engine.node_process import Node
from brokers.embedded.engine.storage.catalog import LogSettings
from brokers.embedded.engine.storage.lineage import FILE_NAME
from brokers.embedded.engine.storage.sync_marker import ZERO_POSITION, Position
from tests.timeouts import WAIT_TIMEOUT_S

Record = tuple[int, Position]
"""A peer's record of node 1: boot and synced position."""


class Machine:
    """Node 1 of five, without a network."""

    def __init__(self, folder: Path) -> None:
        self.home = folder / "home"
        self.image = folder / "image"
        self.config = ClusterConfig.ensure(self.home, 5, 20000)
        self.log_folder = self.config.data_dir("node1") / "log"
        self._groups = count(100)

    @contextmanager
    def running(self) -> Iterator[Node]:
        loop = asyncio.new_event_loop()
        node = Node(self.config, self.config.nodes[0], loop)
        try:
            yield node
        finally:
            node.replication.log.close()
            node.base.sync_marker.close()
            loop.close()

    def write(self, node: Node) -> Record:
        """Extend the log, and return the record that a connected peer would have afterwards."""
        log = node.replication.log
        group = next(self._groups)
        durable = asyncio.Event()
        log.append([HardState(group, 1, 0)], 0)

        def on_durable() -> None:
            node.scheduler.loop.call_soon_threadsafe(durable.set)

        log.mark_damaged([], on_durable)
        node.scheduler.loop.run_until_complete(asyncio.wait_for(durable.wait(), WAIT_TIMEOUT_S))
        return node.local.boot, node.replication.reportable_position()

    def run_with_peer(self, record: Record = (0, ZERO_POSITION)) -> Record:
        with self.running() as node:
            node.replication.check_peer_record(2, *record)
            return self.write(node)

    def run_alone(self, times: int) -> None:
        for _ in range(times):
            with self.running() as node:
                self.write(node)

    def take_image(self) -> None:
        shutil.copytree(self.home, self.image)

    def restore_image(self) -> None:
        shutil.rmtree(self.home)
        shutil.copytree(self.image, self.home)

    def is_outdated(self, record: Record) -> bool:
        with self.running() as node:
            node.replication.check_peer_record(2, *record)
            return node.replication.multi.status(0).damaged

    def repair(self) -> None:
        with self.running() as node:
            for group in node.replication.multi.groups:
                node.replication.log.mark_repaired(group)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr(
        "brokers.embedded.engine.node.cluster.replication.LogSettings",
        lambda: LogSettings(segment_bytes=64 << 10),
    )
    return Machine(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("isolated_starts", [0, 1, 5])
@pytest.mark.parametrize("disk", ["current", "stopped image", "running image", "empty"])
def test_outdated_disk_is_recognized_after_starts_without_peers(
    machine: Machine, disk: str, isolated_starts: int
) -> None:
    if disk == "empty":
        machine.take_image()
    record = machine.run_with_peer()
    if disk == "stopped image":
        machine.take_image()
    with machine.running() as node:
        node.replication.check_peer_record(2, *record)
        machine.write(node)
        if disk == "running image":
            machine.take_image()
        record = machine.write(node)
    if disk != "current":
        machine.restore_image()
    machine.run_alone(isolated_starts)
    assert machine.is_outdated(record) == (disk != "current")


def test_later_peer_detects_an_outdated_disk_that_the_first_peer_missed(machine: Machine) -> None:
    old = machine.run_with_peer()
    machine.take_image()
    new = machine.run_with_peer(old)
    machine.restore_image()
    assert not machine.is_outdated(machine.run_with_peer(old))
    assert machine.is_outdated(new)


@pytest.mark.slow
def test_image_is_recognized_each_time_it_is_restored(machine: Machine) -> None:
    record = machine.run_with_peer()
    machine.take_image()
    for _ in range(2):
        record = machine.run_with_peer(record)
        machine.restore_image()
        machine.run_alone(3)
        assert machine.is_outdated(record)


def test_repaired_log_is_not_distrusted_again_for_the_same_process(machine: Machine) -> None:
    machine.take_image()
    record = machine.run_with_peer()
    machine.restore_image()
    with machine.running() as node:
        node.replication.check_peer_record(2, *record)
        assert node.replication.reportable_position() == ZERO_POSITION, "peers must keep their record for now"
        assert machine.write(node)[1] != ZERO_POSITION
    machine.repair()
    assert not machine.is_outdated(record)


def test_handshake_does_not_replace_the_record_of_a_peer(machine: Machine) -> None:
    """The peer may crash before it has read the record."""
    hello = PeerHello(2, "node2", "", 13, "", NEWEST_FORMAT, NEWEST_FORMAT, (0, False), {})
    with machine.running() as node:
        node.peers.record_position(2, 11, (3, 500))
        node.peers.process_hello(hello)
        node.peers.record_position(2, 13, ZERO_POSITION)
        assert node.base.sync_marker.read(2) == (11, (3, 500))


def test_log_that_has_lost_its_lineage_file_is_current(machine: Machine) -> None:
    record = machine.run_with_peer()
    (machine.log_folder / FILE_NAME).unlink()
    machine.run_alone(2)
    assert not machine.is_outdated(record)


@pytest.mark.parametrize("ends_by", ["peers", "timeout"])
def test_starting_node_waits_briefly_for_all_peers_before_it_votes(machine: Machine, ends_by: str) -> None:
    with machine.running() as node:
        replication = node.replication

        def is_vote_request_processed() -> bool:
            replication.receive(2, b"".join(frame_parts(encode(RequestVote(0, 7, 0, 0, False)))), b"")
            return replication.multi.status(0).term == 7

        replication.check_peer_record(2, 0, ZERO_POSITION)
        assert not is_vote_request_processed()
        if ends_by == "peers":
            for peer in (3, 4, 5):
                replication.check_peer_record(peer, 0, ZERO_POSITION)
        else:
            for _ in range(PEER_GRACE_TICKS):
                replication.tick(node.scheduler.now())
        assert is_vote_request_processed()
