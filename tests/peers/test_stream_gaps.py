"""Messages of a stream that AMQP 0-9-1 cannot deliver are reported by backups, the history, search and replay."""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import pytest
import rstream
from django.core.management import CommandError, call_command

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.rabbitmq import cluster as rabbitmq_cluster
from brokers.adapters.rabbitmq.stream import MAX_UNCONVERTIBLE_PER_PAGE
from brokers.domain.errors import RequestRejected
from brokers.domain.stream_gaps import Gap, count_messages
from brokers.domain.types import Queue
from brokers.features.backups import schedule
from brokers.features.backups.operations.verify import VerifyBackup
from brokers.framework.operations import runner
from brokers.models import Operation
from tests.bench.rabbitmq import RabbitCluster
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.peers.harness import Broker
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

STREAM: Final = "log"
BATCH: Final = 10


Append = Callable[[str], None]


@pytest.fixture(autouse=True)
def _declare_stream(shop: Broker) -> None:
    shop.declare(STREAM, {"x-queue-type": "stream"})


@pytest.fixture
def append(shop: Broker, rabbit: RabbitCluster) -> Append:
    """A function that appends to ``STREAM`` with the stream protocol."""
    return lambda layout: asyncio.run(_append(rabbit.stream_ports[0], shop.vhost, layout))


async def _append(port: int, vhost: str, layout: str) -> None:
    """Append per letter: p for plain messages, s for a sub-entry batch, z for a gzip one, t for tracking."""
    login: dict[str, Any] = {"vhost": vhost, "username": "guest", "password": "guest"}
    address = ("127.0.0.1", port)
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


def publish_amqp10(broker: Broker, address: str, layout: str) -> None:
    """Publish per letter: p for a plain message, x for an unconvertible one, v for an amqp-value body."""
    message = require_proton().Message
    with amqp10_connection(broker.port, broker.vhost) as connection:
        sender = connection.create_sender(address)
        for kind in layout:
            properties = {"id": uuid.uuid4()} if kind == "x" else None
            sender.send(message(body=b"message", inferred=kind != "v", durable=True, properties=properties))


def back_up(broker: Broker, name: str = STREAM) -> Operation:
    for queue in {name, STREAM}:
        broker.wait_until_listed(queue)
    return run_until_finished(schedule.start(broker.row, [[broker.vhost, name]], dispatch=False))


async def _wait_for_offset(consumer: rstream.Consumer, name: str) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            try:
                await consumer.query_offset(STREAM, name)
            except rstream.OffsetNotFound:
                continue
            return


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
    shop: Broker, append: Append, layout: str, saved: int, gaps: list[tuple[int, int]]
) -> None:
    append(layout)
    operation = back_up(shop)
    assert operation.state == Operation.State.PARTIAL
    assert operation.backup.partial is True
    assert operation.backup.messages == saved
    assert operation.backup.queues.get().gaps == [[*gap, "compressed"] for gap in gaps]
    [(first, end)] = gaps
    assert f"{STREAM}: {end - first} messages are unreadable (offsets {first}-{end - 1})" in operation.step
    assert not shop.row.complete_backups().exists()


def test_tracking_entries_are_not_gaps(shop: Broker, append: Append) -> None:
    append("tpttstt")
    operation = back_up(shop)
    assert operation.state == Operation.State.DONE
    assert operation.backup.messages == 2 * BATCH
    restore = shop.confirm("restore", backup=operation.backup.name, prefix="r.")
    assert run_to_success(restore).result["written"] == 2 * BATCH


def test_verify_and_restore_of_a_backup_with_gaps_are_partial(shop: Broker, append: Append) -> None:
    append("pzp")
    name = back_up(shop).backup.name
    verified = run_until_finished(runner.plan_and_confirm(VerifyBackup(), shop.row, {"backup": name}))
    assert verified.state == Operation.State.PARTIAL
    assert "offsets 10-19" in verified.step
    with pytest.raises(CommandError, match="offsets 10-19") as raised:
        call_command("restore", name, "--no-definitions", "--prefix=r.", "--cluster=shop")
    assert raised.value.returncode == 3
    assert shop.adapter.recount(Queue(shop.vhost, f"r.{STREAM}", "stream")).messages == 2 * BATCH


def test_history_search_and_replay_report_gaps(shop: Broker, append: Append) -> None:
    append("zptz")
    key = (shop.vhost, STREAM)
    retained = shop.adapter.retained()
    gaps = [Gap(0, 10, "compressed"), Gap(21, 31, "compressed")]
    for search in ("", "message"):
        page = shop.adapter.browser().scan(
            key, MessageSelection(history=True, search=search), count=50, max_bytes=100, newest_first=True
        )
        assert len(page.messages) == BATCH
        assert page.gaps == gaps
    with pytest.raises(RequestRejected, match="compressed"):
        retained.message(key, 3, 100)
    shop.adapter.topology().declare_queue(shop.vhost, "copies")
    replay = shop.run("replay", STREAM, to_queue="copies", accept_risks=["loss"])
    assert replay.state == Operation.State.PARTIAL
    assert replay.result["published"] == BATCH
    assert replay.result["unreadable"] == 2 * BATCH


@pytest.mark.usefixtures("without_stream_port")
@pytest.mark.parametrize("layout", ["zpzp", "pz"])
def test_gaps_are_reported_as_unverified_without_the_stream_port(
    shop: Broker, append: Append, layout: str
) -> None:
    append(layout)
    until(
        lambda: shop.adapter.queue(shop.vhost, STREAM).messages == len(layout) * BATCH,
        "the stream has statistics",
    )
    operation = back_up(shop)
    assert operation.state == Operation.State.PARTIAL
    assert operation.backup.messages == layout.count("p") * BATCH
    gaps = [Gap(*gap) for gap in operation.backup.queues.get().gaps]
    assert {gap.cause for gap in gaps} == {"unverified"}
    assert count_messages(gaps) == layout.count("z") * BATCH


@pytest.mark.parametrize("has_stream_port", [True, False])
def test_unconvertible_messages_are_named_and_all_others_saved(
    shop: Broker, has_stream_port: bool, request: pytest.FixtureRequest
) -> None:
    if not has_stream_port:
        request.getfixturevalue("without_stream_port")
    shop.declare("orders")
    shop.bind("orders", "amq.direct", "orders")
    shop.run("keep-history", "orders")
    publish_amqp10(shop, "/exchanges/amq.direct/orders", "xpppxxppx")
    history = (shop.vhost, "mqconsole-history-orders")
    until(lambda: shop.adapter.queue(*history).led, "the history is listed")
    operation = back_up(shop, "orders")
    assert operation.state == Operation.State.PARTIAL
    assert operation.backup.messages == 5
    assert "orders: 4 messages are unreadable (offsets 0, 4-5, 8)" in operation.step


def test_restoring_converted_amqp10_messages_is_a_risk(shop: Broker) -> None:
    publish_amqp10(shop, f"/queues/{STREAM}", "pv")
    operation = back_up(shop)
    assert operation.state == Operation.State.DONE
    assert operation.result["converted"] == 1
    plan = shop.plan("restore", backup=operation.backup.name, prefix="r.")
    assert [risk.type for risk in plan.risks] == ["alteration"]
    assert plan.refusal


def test_the_end_of_a_stream_is_found_under_traffic(shop: Broker, append: Append) -> None:
    append("p")
    stop = threading.Event()

    def publish() -> None:
        with shop.channel() as channel:
            while not stop.wait(0.001):
                channel.basic_publish("", STREAM, b"message")

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish)
        try:
            counts = [
                shop.adapter.recount(Queue(shop.vhost, STREAM, "stream")).messages or 0 for _ in range(10)
            ]
            operation = back_up(shop)
        finally:
            stop.set()
        publishing.result()
    assert BATCH <= counts[0] <= counts[-1] <= operation.backup.messages
    assert counts == sorted(counts)
    assert operation.state == Operation.State.DONE


@pytest.mark.parametrize("has_stream_port", [True, False])
def test_a_search_abandons_a_stream_of_unconvertible_messages(
    shop: Broker, has_stream_port: bool, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_stream_port:
        request.getfixturevalue("without_stream_port")
    monkeypatch.setattr("brokers.adapters.rabbitmq.retained.SEARCH_CHUNK_MESSAGES", 20)
    publish_amqp10(shop, f"/queues/{STREAM}", "x" * 60)
    key = (shop.vhost, STREAM)
    until(lambda: shop.adapter.queue(*key).messages == 60, "the stream has statistics")
    page = shop.adapter.browser().scan(
        key, MessageSelection(history=True, search="x"), count=50, max_bytes=100, newest_first=True
    )
    assert page.resume_at is None
    assert count_messages(page.gaps) == 60
    assert (
        count_messages(gap for gap in page.gaps if gap.cause == "unconvertible") == MAX_UNCONVERTIBLE_PER_PAGE
    )
