"""A search is complete, or says what is missing, if its reader, its segment or its node fails."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pika
import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.management.reading import process
from brokers.embedded.engine.storage.view import LogView
from tests.bench.processes import descendants
from tests.cluster.harness import Cluster

QUEUE = "orders"
MESSAGES = 3000
MATCHES = list(range(0, MESSAGES, 100))[::-1]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("reader")) as cluster:
        cluster.start()
        with pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", cluster.node("node1").amqp)
        ) as connection:
            channel = connection.channel()
            channel.queue_declare(QUEUE, durable=True)
            for number in range(MESSAGES):
                if number == MESSAGES - 1:
                    channel.confirm_delivery()
                channel.basic_publish(
                    "", QUEUE, b"order-%d %s" % (number, b"hay" if number % 100 else b"needle")
                )
        yield cluster


def search(
    cluster: Cluster, after_first_page: Callable[[], object] = lambda: None
) -> tuple[list[int], Counter[str]]:
    selection = cluster.control.call("bound_selection", {"name": QUEUE, "selection": {"search": "needle"}})
    positions = list[int]()
    gaps = Counter[str]()
    while True:
        page = cluster.control.call(
            "scan_messages", {"name": QUEUE, "selection": selection, "newest_first": True, "limit": 10}
        )
        if not positions:
            after_first_page()
        positions += [row["position"] for row in page["messages"]]
        gaps.update(page["search_gaps"])
        if not page["remaining"]:
            return positions, gaps
        selection["end"] = page["first"]


def is_alive(pid: int) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    except FileNotFoundError, ProcessLookupError:
        return False


def find_reader(cluster: Cluster) -> int:
    node = cluster.pid(cluster.leader(QUEUE))
    return max(pid for pid in descendants(node) if pid != node and is_alive(pid))


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL])
def test_a_starved_or_killed_reader_is_replaced(cluster: Cluster, fault: signal.Signals) -> None:
    assert search(cluster, lambda: os.kill(find_reader(cluster), fault)) == (MATCHES, {})


def test_many_slow_short_jobs_count_as_starvation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_jobs() -> None:
        for _ in range(5):
            assert await reader.run(bool, LogView(1), is_small=False)

    clock = count(step=process.STARVATION_TIMEOUT_S / 2)
    reader = process.Reader()
    monkeypatch.setattr(process, "time", SimpleNamespace(monotonic=clock.__next__))
    try:
        asyncio.run(run_jobs())
        assert reader.has_normal_priority
    finally:
        reader._stop()


@pytest.mark.usefixtures("no_automatic_collections")
def test_a_failed_job_is_freed_without_a_collection() -> None:
    job = partial(sys.exit)
    reference = weakref.ref(job)
    with pytest.raises(ControlError, match="failed twice"):
        process.Reader()._run_with_retry(job, LogView(1))
    del job
    assert reference() is None  # The same frame refers to the view, which has open files.


def test_damage_does_not_hide_a_match_silently(cluster: Cluster) -> None:
    leader = cluster.leader(QUEUE)
    (segment,) = (
        path
        for path in cluster.config.home.rglob("*.log")
        if leader in path.parts and b"order-1500 needle" in path.read_bytes()
    )
    with segment.open("r+b") as file:
        file.seek(file.read().index(b"order-1500 needle"))
        file.write(b"order-1500 noodle")
    positions, gaps = search(cluster)
    assert positions == MATCHES or gaps["damaged"] >= len(MATCHES) - len(positions) > 0
    cluster.wait_for(lambda: search(cluster) == (MATCHES, {}), "the entry is repaired")


def test_a_search_continues_after_a_failover(cluster: Cluster) -> None:
    def kill_leader() -> None:
        leader = cluster.leader(QUEUE)
        reader = find_reader(cluster)
        cluster.kill(leader)
        cluster.wait_for(lambda: not is_alive(reader), "the reader exits with its node")
        cluster.wait_for_leader(QUEUE, leader)

    assert search(cluster, kill_leader) == (MATCHES, {})
