"""The history of a RabbitMQ queue: recorded in a stream, browsed by time and position, and replayed."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers import tasks
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.retained import HistoryNotEnabled
from brokers.adapters.rabbitmq import replay as rabbitmq_replay
from brokers.features.messages.operations.replay import KeepHistory, ReplayOperation
from brokers.framework.operations import runner, worker
from brokers.models import Cluster, Operation
from brokers.system import clock
from tests.bench.rabbitmq import RabbitCluster
from tests.operations import run_to_success
from tests.timeouts import WAIT_TIMEOUT_S, until
from tests.virtual_clock import VirtualClock

pytestmark = pytest.mark.slow

ORDERS: Final = {"vhost": "/", "name": "orders"}
KEY: Final = ("/", "orders")
COUNT: Final = 1200


@pytest.fixture
def shop(db: None, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    return Cluster.objects.create(slug="shop", name="Shop", kind=Cluster.Kind.RABBITMQ, settings=options)


@pytest.fixture
def channel(rabbit: RabbitCluster) -> Iterator[BlockingChannel]:
    """A channel with the queue ``orders``, bound to a topic exchange."""
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", rabbit.ports[0])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        channel.exchange_declare("shop", "topic", durable=True)
        channel.queue_bind("orders", "shop", "order.#")
        yield channel
        for queue in ("orders", "copies", "mqconsole-history-orders"):
            channel.queue_delete(queue)
        channel.exchange_delete("shop")


def set_history(row: Cluster, *, keep: bool = True) -> None:
    operation = runner.run(runner.plan_and_confirm(KeepHistory(), row, {**ORDERS, "keep": keep}))
    assert operation.state == "done", operation.error


def replay(row: Cluster, **params: Any) -> Operation:
    """Replay into another queue."""
    operation = runner.plan_and_confirm(ReplayOperation(), row, {**ORDERS, "to_queue": "copies", **params})
    return run_to_success(operation, worker.TIME_SLICE_S)


def publish(channel: BlockingChannel, numbers: range, exchange: str = "shop", key: str = "order.new") -> None:
    for number in numbers:
        properties = pika.BasicProperties(headers={"number": number}, user_id="guest")
        channel.basic_publish(exchange, key, b"order %d" % number, properties, mandatory=True)


def publish_many(channel: BlockingChannel, row: Cluster, numbers: range) -> None:
    """Publish without individual confirms, and wait until the history has all messages."""
    publish(channel.connection.channel(), numbers)
    browser = row.adapter().browser()
    until(
        lambda: (browser.bound(KEY, MessageSelection(history=True)).end or 0) >= numbers.stop,
        "the history has all messages",
    )


def drain(channel: BlockingChannel, queue: str) -> list[bytes]:
    bodies = []
    while (message := channel.basic_get(queue, auto_ack=True))[0] is not None:
        bodies.append(message[2])
    return bodies


def test_acknowledged_messages_can_be_browsed_and_replayed(shop: Cluster, channel: BlockingChannel) -> None:
    retained = shop.adapter().retained()
    browser = shop.adapter().browser()
    with pytest.raises(HistoryNotEnabled):
        browser.scan(KEY, MessageSelection(history=True), count=10, max_bytes=100, newest_first=True)
    set_history(shop)
    publish(channel, range(3))
    time.sleep(1.1)  # stream timestamp offsets have a resolution of one second
    start_time = time.time()
    publish_many(channel, shop, range(3, COUNT))
    assert len(drain(channel, "orders")) == COUNT

    page = browser.scan(KEY, MessageSelection(history=True), count=10, max_bytes=100, newest_first=True)
    assert [message["payload"] for message in page.messages] == [
        f"order {n}" for n in reversed(range(COUNT - 10, COUNT))
    ]
    page = browser.scan(KEY, MessageSelection(history=True, since=start_time), count=2, max_bytes=0)
    assert [message["headers"] for message in page.messages] == [{"number": 3}, {"number": 4}]
    # RabbitMQ's clock follows system clock changes slowly
    assert page.messages[0]["at"] == pytest.approx(start_time, abs=60)
    page = browser.scan(
        KEY, MessageSelection(history=True, search="number=7"), count=5, max_bytes=100, newest_first=True
    )
    assert [message["position"] for message in page.messages] == [7]
    assert sum(bucket.published for bucket in retained.timeline(KEY).buckets) == COUNT

    channel.queue_declare("copies")
    operation = replay(shop, since=start_time, key="order.*")
    assert operation.result["published"] == COUNT - 3
    assert drain(channel, "copies") == [b"order %d" % n for n in range(3, COUNT)]
    set_history(shop, keep=False)
    with pytest.raises(HistoryNotEnabled):
        retained.timeline(KEY)


def test_a_history_follows_the_bindings_of_its_queue(shop: Cluster, channel: BlockingChannel) -> None:
    set_history(shop)
    channel.queue_bind("orders", "amq.direct", "orders")
    channel.queue_unbind("orders", "shop", "order.#")
    tasks.sync_history_bindings()
    publish(channel, range(1), "amq.direct", "orders")
    with pytest.raises(pika.exceptions.UnroutableError):
        publish(channel, range(1))
    page = (
        shop.adapter()
        .browser()
        .scan(KEY, MessageSelection(history=True), count=10, max_bytes=100, newest_first=True)
    )
    assert [message["exchange"] for message in page.messages] == ["amq.direct"]


def test_replay_resumes_on_another_worker(
    shop: Cluster, channel: BlockingChannel, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_history(shop)
    publish_many(channel, shop, range(COUNT))
    channel.queue_declare("copies")
    monkeypatch.setattr(rabbitmq_replay, "STEP_DURATION_S", 0.01)
    operation = runner.plan_and_confirm(ReplayOperation(), shop, {**ORDERS, "to_queue": "copies"})
    virtual_clock = VirtualClock()
    positions = {0}

    def end_slice_after_progress(running: Operation) -> None:
        # A slice of a short real time could end before its first message, again and again on a slow machine.
        if running.finished_units not in positions:
            positions.add(running.finished_units)
            virtual_clock.advance(WAIT_TIMEOUT_S)

    slice_count = 1
    with clock.override(virtual_clock):
        while worker.run_slice(operation.pk, WAIT_TIMEOUT_S, end_slice_after_progress):
            shop.adapter()._replays.clear()  # type: ignore[attr-defined]  # Another process has none of them.
            slice_count += 1
    operation.refresh_from_db()
    assert operation.state == Operation.State.DONE, operation.error
    assert slice_count > 2
    assert operation.result["published"] == COUNT
    assert drain(channel, "copies") == [b"order %d" % number for number in range(COUNT)]
