"""Messages of a stream that AMQP 0-9-1 cannot deliver are reported by backups, the history, search and replay."""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pika
import pytest
import rstream
from django.core.management import CommandError, call_command

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.rabbitmq import cluster as rabbitmq_cluster
from brokers.adapters.rabbitmq.stream import MAX_UNCONVERTIBLE_PER_PAGE
from brokers.domain.errors import RequestRejected
from brokers.domain.stream_gaps import Gap, count_messages
from brokers.domain.types import Queue
from brokers.features.backups import schedule
from brokers.features.backups.operations.restore import Restore
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.features.messages.operations.replay import KeepHistory, ReplayOperation
from brokers.framework.operations import runner, worker
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import OLDEST, RabbitCluster, Release
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

STREAM: Final = "log"
BATCH: Final = 10


@dataclass
class Broker:
    """A virtual host of one test, with the stream ``STREAM``."""

    rabbit: RabbitCluster
    adapter: Adapter
    row: Cluster
    vhost: str

    def append(self, layout: str) -> None:
        """Append per letter: p for plain messages, s for a sub-entry batch, z for a gzip one, t for tracking."""
        asyncio.run(self._append(layout))

    async def _append(self, layout: str) -> None:
        login: dict[str, Any] = {"vhost": self.vhost, "username": "guest", "password": "guest"}
        address = ("127.0.0.1", self.rabbit.stream_ports[0])
        confirmed: asyncio.Queue[object] = asyncio.Queue()
        async with (
            rstream.Producer(*address, **login) as producer,
            rstream.Consumer(*address, **login) as consumer,
        ):
            for number, kind in enumerate(layout):
                batch: list[Any] = [rstream.AMQPMessage(body=b"message") for _ in range(BATCH)]
                if kind == "t":
                    await consumer.store_offset(STREAM, f"reader{number}", 0)
                    await _wait_for_offset(consumer, f"reader{number}")
                    continue
                if kind == "p":
                    await producer.send_batch(STREAM, batch, on_publish_confirm=confirmed.put_nowait)
                else:
                    compression = rstream.CompressionType.Gzip if kind == "z" else rstream.CompressionType.No
                    await producer.send_sub_entry(
                        STREAM, batch, compression, on_publish_confirm=confirmed.put_nowait
                    )
                for _ in range(BATCH if kind == "p" else 1):
                    await asyncio.wait_for(confirmed.get(), WAIT_TIMEOUT_S)

    def publish_amqp10(self, address: str, layout: str) -> None:
        """Publish per letter: p for a plain message, x for an unconvertible one, v for an amqp-value body."""
        message = require_proton().Message
        with amqp10_connection(self.rabbit.ports[0], self.vhost) as connection:
            sender = connection.create_sender(address)
            for kind in layout:
                properties = {"id": uuid.uuid4()} if kind == "x" else None
                sender.send(
                    message(body=b"message", inferred=kind != "v", durable=True, properties=properties)
                )

    def back_up(self, name: str = STREAM) -> Operation:
        queues = {(self.vhost, name), (self.vhost, STREAM)}
        until(
            lambda: queues <= {queue.key for queue in self.adapter.snapshot().queues if queue.led},
            "the queues are listed",
        )
        return run_until_finished(schedule.start(self.row, [[self.vhost, name]], dispatch=False))


async def _wait_for_offset(consumer: rstream.Consumer, name: str) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            try:
                await consumer.query_offset(STREAM, name)
            except rstream.OffsetNotFound:
                continue
            return


@pytest.fixture
def broker(
    db: None,
    rabbit: RabbitCluster,
    release: Release,
    cluster: Adapter,
    options: dict[str, Any],
    settings: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Broker]:
    if release is OLDEST:
        pytest.skip("needs the AMQP 1.0 and stream protocol behavior of RabbitMQ 4")
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    row = Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)
    vhost = f"gaps-{uuid.uuid4().hex[:8]}"
    cluster.content().import_definitions({"vhosts": [{"name": vhost}]})
    cluster.topology().declare_queue(vhost, STREAM, arguments={"x-queue-type": "stream"})
    yield Broker(rabbit, cluster, row, vhost)
    cluster.administration().delete_vhost(vhost)


@pytest.fixture
def without_stream_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rabbitmq_cluster, "open_index", lambda *args: None)


@pytest.mark.parametrize(
    ("layout", "saved", "gaps"),
    [
        ("pszp", 30, [(20, 30)]),
        ("zp", 10, [(0, 10)]),
        ("pzz", 10, [(10, 30)]),
        ("z", 0, [(0, 10)]),
        ("tpttztpt", 20, [(13, 23)]),
    ],
)
def test_compressed_batches_make_a_backup_partial(
    broker: Broker, layout: str, saved: int, gaps: list[tuple[int, int]]
) -> None:
    broker.append(layout)
    operation = broker.back_up()
    assert operation.state == Operation.State.PARTIAL
    assert (operation.backup.partial, operation.backup.messages) == (True, saved)
    assert operation.backup.queues.get().gaps == [[*gap, "compressed"] for gap in gaps]
    [(first, end)] = gaps
    assert f"{STREAM}: Unreadable messages: {end - first} (offsets {first}-{end - 1})" in operation.step
    assert not broker.row.complete_backups().exists()


def test_tracking_entries_are_not_gaps(broker: Broker) -> None:
    broker.append("tpttstt")
    operation = broker.back_up()
    assert (operation.state, operation.backup.messages) == (Operation.State.DONE, 2 * BATCH)
    restore = {"backup": operation.backup.name, "definitions": False, "prefix": "r."}
    assert (
        run_to_success(runner.plan_and_confirm(Restore(), broker.row, restore)).result["written"] == 2 * BATCH
    )


def test_verify_and_restore_of_a_backup_with_gaps_are_partial(broker: Broker) -> None:
    broker.append("pzp")
    name = broker.back_up().backup.name
    verified = run_until_finished(runner.plan_and_confirm(VerifyBackup(), broker.row, {"backup": name}))
    assert (verified.state, "offsets 10-19" in verified.step) == (Operation.State.PARTIAL, True)
    with pytest.raises(CommandError, match="offsets 10-19") as raised:
        call_command("restore", name, "--no-definitions", "--prefix=r.", "--cluster=rabbit")
    assert raised.value.returncode == 3
    assert broker.adapter.recount(Queue(broker.vhost, f"r.{STREAM}", "stream")).messages == 2 * BATCH


def test_history_search_and_replay_report_gaps(broker: Broker) -> None:
    broker.append("zptz")
    key, retained = (broker.vhost, STREAM), broker.adapter.retained()
    gaps = [Gap(0, 10, "compressed"), Gap(21, 31, "compressed")]
    for search in ("", "message"):
        page = broker.adapter.browser().scan(
            key, MessageSelection(history=True, search=search), count=50, max_bytes=100, newest_first=True
        )
        assert (len(page.messages), page.gaps) == (BATCH, gaps)
    with pytest.raises(RequestRejected, match="compressed"):
        retained.message(key, 3, 100)
    broker.adapter.topology().declare_queue(broker.vhost, "copies")
    params = {"vhost": broker.vhost, "name": STREAM, "to_queue": "copies", "accept_risks": ["loss"]}
    replay = run_until_finished(runner.plan_and_confirm(ReplayOperation(), broker.row, params))
    assert replay.state == Operation.State.PARTIAL
    assert (replay.result["published"], replay.result["unreadable"]) == (BATCH, 2 * BATCH)


@pytest.mark.usefixtures("without_stream_port")
@pytest.mark.parametrize("layout", ["zpzp", "pz"])
def test_gaps_are_reported_as_unverified_without_the_stream_port(broker: Broker, layout: str) -> None:
    broker.append(layout)
    until(
        lambda: broker.adapter.queue(broker.vhost, STREAM).messages == len(layout) * BATCH,
        "the stream has statistics",
    )
    operation = broker.back_up()
    assert (operation.state, operation.backup.messages) == (
        Operation.State.PARTIAL,
        layout.count("p") * BATCH,
    )
    gaps = [Gap(*gap) for gap in operation.backup.queues.get().gaps]
    assert ({gap.cause for gap in gaps}, count_messages(gaps)) == ({"unverified"}, layout.count("z") * BATCH)


@pytest.mark.parametrize("has_stream_port", [True, False])
def test_unconvertible_messages_are_named_and_all_others_saved(
    broker: Broker, has_stream_port: bool, request: pytest.FixtureRequest
) -> None:
    if not has_stream_port:
        request.getfixturevalue("without_stream_port")
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", broker.rabbit.ports[0], broker.vhost)
    ) as client:
        client.channel().queue_declare("orders", durable=True)
        client.channel().queue_bind("orders", "amq.direct", "orders")
    runner.run(runner.plan_and_confirm(KeepHistory(), broker.row, {"vhost": broker.vhost, "name": "orders"}))
    broker.publish_amqp10("/exchanges/amq.direct/orders", "xpppxxppx")
    history = (broker.vhost, "mqconsole-history-orders")
    until(lambda: broker.adapter.queue(*history).led, "the history is listed")
    operation = broker.back_up("orders")
    assert (operation.state, operation.backup.messages) == (Operation.State.PARTIAL, 5)
    assert "orders: Unreadable messages: 4 (offsets 0, 4-5, 8)" in operation.step


def test_restoring_converted_amqp10_messages_is_a_risk(broker: Broker) -> None:
    broker.publish_amqp10(f"/queues/{STREAM}", "pv")
    operation = broker.back_up()
    assert (operation.state, operation.result["converted"]) == (Operation.State.DONE, 1)
    plan = Restore().plan(
        broker.row,
        broker.adapter,
        Restore().load({"backup": operation.backup.name, "definitions": False, "prefix": "r."}),
    )
    assert ([risk.type for risk in plan.risks], bool(plan.refusal)) == (["alteration"], True)


def test_the_end_of_a_stream_is_found_under_traffic(broker: Broker) -> None:
    broker.append("p")
    stop = threading.Event()

    def publish() -> None:
        address = pika.ConnectionParameters("127.0.0.1", broker.rabbit.ports[0], broker.vhost)
        with pika.BlockingConnection(address) as client:
            channel = client.channel()
            while not stop.wait(0.001):
                channel.basic_publish("", STREAM, b"message")

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish)
        try:
            counts = [
                broker.adapter.recount(Queue(broker.vhost, STREAM, "stream")).messages or 0 for _ in range(10)
            ]
            operation = broker.back_up()
        finally:
            stop.set()
        publishing.result()
    assert BATCH <= counts[0] <= counts[-1] <= operation.backup.messages
    assert (counts, operation.state) == (sorted(counts), Operation.State.DONE)


@pytest.mark.parametrize("has_stream_port", [True, False])
def test_a_search_abandons_a_stream_of_unconvertible_messages(
    broker: Broker, has_stream_port: bool, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_stream_port:
        request.getfixturevalue("without_stream_port")
    monkeypatch.setattr("brokers.adapters.rabbitmq.retained.SEARCH_CHUNK_MESSAGES", 20)
    broker.publish_amqp10(f"/queues/{STREAM}", "x" * 60)
    key = (broker.vhost, STREAM)
    until(lambda: broker.adapter.queue(*key).messages == 60, "the stream has statistics")
    page = broker.adapter.browser().scan(
        key, MessageSelection(history=True, search="x"), count=50, max_bytes=100, newest_first=True
    )
    assert (page.resume_at, count_messages(page.gaps)) == (None, 60)
    assert (
        count_messages(gap for gap in page.gaps if gap.cause == "unconvertible") == MAX_UNCONVERTIBLE_PER_PAGE
    )
