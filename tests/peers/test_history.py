"""The history of a RabbitMQ queue: recorded in a stream, browsed by time and position, and replayed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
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
from tests.bench.rabbitmq import RabbitCluster
from tests.operations import run_to_success
from tests.timeouts import until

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


def replay(row: Cluster, seconds: float = 20.0, **params: Any) -> Operation:
    """Replay into another queue, with worker time slices of up to ``seconds``."""
    operation = runner.plan_and_confirm(ReplayOperation(), row, {**ORDERS, "to_queue": "copies", **params})
    return run_to_success(operation, seconds)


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
    retained, browser = shop.adapter().retained(), shop.adapter().browser()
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
    assert sum(bucket.published for bucket in retained.timeline(KEY)) == COUNT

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
    monkeypatch.setattr(worker, "_claim", without_replay_state(shop, worker._claim))
    assert replay(shop, seconds=0.6).result["published"] == COUNT
    assert drain(channel, "copies") == [b"order %d" % number for number in range(COUNT)]


def without_replay_state(
    row: Cluster, claim: Callable[[int], Operation | None]
) -> Callable[[int], Operation | None]:
    """Wrap ``claim`` so that each time slice runs like a new process, without cached replay state."""

    def claim_with_fresh_state(pk: int) -> Operation | None:
        row.adapter()._replays.clear()  # type: ignore[attr-defined]  # of RabbitMQ's adapter
        return claim(pk)

    return claim_with_fresh_state
