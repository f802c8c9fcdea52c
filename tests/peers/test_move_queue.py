"""Live queue moves between the embedded cluster and RabbitMQ lose nothing and leave no temporary objects."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pika
import pytest
from django.utils import timezone

from brokers.adapters.embedded.shovels import EmbeddedShovels
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.shovels import PREFETCH
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.domain.errors import RequestRejected
from brokers.features.moves import shovels as move_shovels
from brokers.features.moves.operations.move import MoveQueue, MoveVHost
from brokers.features.moves.planning import MOVE_PREFIX
from brokers.framework.operations import runner, worker
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.operations import run_until_finished
from tests.timeouts import until

pytestmark = pytest.mark.slow

COUNT: Final = 2000


@dataclass(frozen=True)
class Endpoint:
    """One side of a move: the ``Cluster`` row and the AMQP port."""

    row: Cluster
    port: int

    @property
    def accepted_risks(self) -> dict[str, Any]:
        """The parameter that a move from here needs: RabbitMQ's quorum queues cannot be inspected."""
        return {"accept_risks": ["alteration"]} if self.row.kind == Cluster.Kind.RABBITMQ else {}

    def publish(self, numbers: range) -> None:
        """Publish numbered messages through an exchange, with the number in the routing key."""
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port)) as connection:
            channel = connection.channel()
            for number in numbers:
                if number == numbers[-1]:
                    # queues preserve order, so confirming the last message covers all
                    channel.confirm_delivery()
                properties = pika.BasicProperties(delivery_mode=2, user_id="guest")
                channel.basic_publish("shop", f"order.{number}", b"x", properties, mandatory=True)

    def take(self) -> Iterator[tuple[int, bool]]:
        """Drain the queue, yielding each message's number and redelivered flag."""
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port)) as connection:
            channel = connection.channel()
            count = channel.queue_declare("orders", passive=True).method.message_count
            for delivery, _, _ in islice(channel.consume("orders"), count):
                channel.basic_ack(delivery.delivery_tag)  # A quorum queue limits the prefetch to 2,000.
                yield int(delivery.routing_key.partition(".")[2]), delivery.redelivered

    def leftovers(self) -> list[str]:
        """Return the names of temporary objects that a move has not cleaned up."""
        adapter = self.row.adapter()
        names = [user.name for user in adapter.administration().users()]
        names += [row.name for row in adapter.topology().exchanges().rows if not row.auto_delete]
        for vhost in adapter.administration().vhosts():
            names += adapter.shovels().started(vhost.name)
        return [name for name in names if name.startswith(MOVE_PREFIX)]


@pytest.fixture
def endpoints(
    db: None,
    rabbit: RabbitCluster,
    nodes: EmbeddedNodes,
    options: dict[str, Any],
    settings: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[tuple[Endpoint, Endpoint]]:
    """The embedded cluster with a bound queue, and RabbitMQ without that queue."""
    settings.MQ_HOME = Path(nodes.config.home)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(move_shovels, "IDLE_PERIOD_S", 2.0)
    shop = Cluster.objects.create(slug="shop", name="Shop", kind=Cluster.Kind.RABBITMQ, settings=options)
    pair = (
        Endpoint(Cluster.objects.get(slug="local"), nodes.config.nodes[0].amqp),
        Endpoint(shop, rabbit.ports[0]),
    )
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", pair[0].port)) as connection:
        channel = connection.channel()
        channel.exchange_declare("shop", "topic", durable=True)
        channel.queue_declare("orders", durable=True)
        channel.queue_bind("orders", "shop", "order.#")
    yield pair
    for endpoint in pair:
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", endpoint.port)) as connection:
            connection.channel().queue_delete("orders")
            connection.channel().exchange_delete("shop")


@pytest.fixture(params=["plugin", "no-plugin"])
def _either_shovel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test with RabbitMQ's shovel, and with the embedded cluster's."""
    if request.param == "plugin":
        monkeypatch.setattr(EmbeddedShovels, "keeps_routes", False)
    else:
        for method in ("check", "put"):
            monkeypatch.setattr(RabbitMQShovels, method, Mock(side_effect=RequestRejected("no plugin")))


def start_move(source: Endpoint, target: Endpoint, **options: object) -> Operation:
    params = {"vhost": "/", "name": "orders", "to_cluster": target.row.slug, "to_vhost": "/"}
    operation = runner.plan_and_confirm(
        MoveQueue(), source.row, {**params, **source.accepted_risks, **options}
    )
    worker.run_slice(operation.pk, 0)  # run until the first poll
    return operation


@pytest.mark.usefixtures("_either_shovel")
def test_a_queue_moves_to_rabbitmq_and_back(endpoints: tuple[Endpoint, Endpoint]) -> None:
    embedded, rabbit = endpoints
    embedded.publish(range(COUNT))
    operation = start_move(embedded, rabbit)
    embedded.publish(range(COUNT, COUNT + 100))  # from a client that still uses the source cluster
    assert run_until_finished(operation).state == "done", operation.error
    assert "interrupted" not in operation.step
    assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
    rabbit.publish(range(COUNT + 100, COUNT + 200))

    operation = run_until_finished(start_move(rabbit, embedded))
    assert operation.state == "done", operation.error
    assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
    assert list(rabbit.take()) == []
    assert list(embedded.take()) == [(number, False) for number in range(COUNT + 200)]


@pytest.mark.usefixtures("_either_shovel")
def test_a_paused_move_reports_possible_duplicates(endpoints: tuple[Endpoint, Endpoint]) -> None:
    embedded, rabbit = endpoints
    embedded.publish(range(COUNT))
    operation = start_move(embedded, rabbit)
    worker.pause(operation)
    worker.run_slice(operation.pk)
    worker.resume(operation)
    assert run_until_finished(operation).state == "done", operation.error
    assert "The transfer of orders was interrupted" in operation.step
    assert {number for number, _is_redelivered in rabbit.take()} == set(range(COUNT))


def test_move_can_be_cancelled_after_its_worker_crashed(endpoints: tuple[Endpoint, Endpoint]) -> None:
    embedded, rabbit = endpoints
    embedded.publish(range(COUNT))

    def crash(operation: Operation) -> None:
        raise SystemExit

    params = {"vhost": "/", "name": "orders", "to_cluster": "shop", "to_vhost": "/"}
    operation = runner.plan_and_confirm(MoveQueue(), embedded.row, params)
    with pytest.raises(SystemExit):
        worker.run_slice(operation.pk, on_step=crash)
    assert rabbit.leftovers()  # the shovel keeps running without a worker
    until(lambda: rabbit.row.adapter().queue("/", "orders").messages, "the first messages arrive")
    Operation.objects.update(leased_until=timezone.now() - timedelta(seconds=1))
    worker.cancel(operation)
    assert run_until_finished(operation).state == "cancelled"

    assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
    moved_messages = dict(rabbit.take())
    remaining_messages = dict(embedded.take())
    assert sorted(moved_messages.keys() | remaining_messages.keys()) == list(range(COUNT))
    # duplicates are marked as redelivered
    assert all(remaining_messages[number] for number in moved_messages.keys() & remaining_messages.keys())


@pytest.mark.usefixtures("_either_shovel")
def test_deleting_the_destination_leaves_unmoved_messages_in_the_source(
    endpoints: tuple[Endpoint, Endpoint],
) -> None:
    embedded, rabbit = endpoints
    embedded.publish(range(10 * COUNT))
    operation = start_move(embedded, rabbit)
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", rabbit.port)) as connection:
        channel = connection.channel()
        # Count over AMQP: RabbitMQ's statistics are seconds old, and the move may have finished by then.
        until(lambda: channel.queue_declare("orders", passive=True).method.message_count, "messages arrive")
        moved = channel.queue_delete("orders").method.message_count
    name = f"{MOVE_PREFIX}{operation.params['move']}"
    # A shovel that is waiting for confirms when its channel closes may hang and be reported as running
    # forever.
    shovels = rabbit.row.adapter().shovels()
    deadline = time.monotonic() + 10
    until(lambda: name not in shovels.connected("/") or time.monotonic() > deadline, "the shovel disconnects")
    assert run_until_finished(operation).state == "failed"
    assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
    # RabbitMQ's delete-ok count is taken shortly before the queue is actually deleted.
    assert len({number for number, _ in embedded.take()}) >= 10 * COUNT - moved - 2 * PREFETCH


def test_messages_regain_their_exchange_after_a_move_back(endpoints: tuple[Endpoint, Endpoint]) -> None:
    embedded, rabbit = endpoints
    embedded.publish(range(1))
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", embedded.port)) as connection:
        connection.channel().basic_publish("", "orders", b"x")

    def read_routes(endpoint: Endpoint) -> list[tuple[str, str, set[str]]]:
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", endpoint.port)) as connection:
            return [
                (method.exchange, method.routing_key, set(properties.headers or ()) - {"x-delivery-count"})
                for method, properties, _ in islice(connection.channel().consume("orders"), 2)
            ]

    operation = run_until_finished(start_move(embedded, rabbit))
    assert read_routes(rabbit) == [
        (MOVE_PREFIX + operation.params["move"], "order.0", {"x-moved-from-exchange"}),
        ("", "orders", set()),
    ]
    assert run_until_finished(start_move(rabbit, embedded)).state == "done"
    assert read_routes(embedded) == [("shop", "order.0", set()), ("", "orders", set())]
    for endpoint in endpoints:  # A consumer can still publish a retry to the exchange that it was given.
        retry = (
            endpoint.row.adapter()
            .messages()
            .publish("/", MOVE_PREFIX + operation.params["move"], "order.0", b"")
        )
        assert retry.queues == ("orders",)


def test_a_second_move_continues_the_copy_of_a_stream(endpoints: tuple[Endpoint, Endpoint]) -> None:
    embedded, rabbit = endpoints
    embedded.row.adapter().topology().delete_queue(("/", "orders"))
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", rabbit.port)) as connection:
        channel = connection.channel()
        channel.exchange_declare("shop", "topic", durable=True)
        channel.queue_declare("orders", durable=True, arguments={"x-queue-type": "stream"})
        channel.queue_bind("orders", "shop", "order.#")
    for numbers in (range(COUNT), range(COUNT, COUNT + 5)):
        rabbit.publish(numbers)
        # The stream could have compressed batches.
        operation = run_until_finished(start_move(rabbit, embedded, accept_risks=["alteration", "loss"]))
        assert operation.state == "done", operation.error
        assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", embedded.port)) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=2 * COUNT)
        deliveries = islice(channel.consume("orders", arguments={"x-stream-offset": "first"}), COUNT + 5)
        routes = [(method.exchange, method.routing_key) for method, _, _ in deliveries]
    assert routes == [("shop", f"order.{number}") for number in range(COUNT + 5)]


def test_virtual_host_moves_with_all_its_contents_and_back(endpoints: tuple[Endpoint, Endpoint]) -> None:
    embedded, rabbit = endpoints
    administration = embedded.row.adapter().administration()
    administration.set_vhost("moved")
    administration.set_user("ann", password="the password of ann")
    administration.set_permission(PermissionRow(".*", ".*", ".*", user="ann", vhost="moved"))
    policy = {"max-length": 9000, "retry-attempts": 3}  # RabbitMQ does not support retry-attempts
    administration.set_policy(PolicyRow("short", ".*", "queues", 1, policy, vhost="moved"))
    with channel_as_ann(embedded) as channel:
        channel.exchange_declare("news", "topic", durable=True)
        for name in ("one", "two"):
            channel.queue_declare(name, durable=True)
            channel.queue_bind(name, "news", f"{name}.#")
        for _ in range(100):
            channel.basic_publish("news", "two.x", b"x", mandatory=True)
    # A new queue is listed as electing until its leader's first report, and a plan would omit it.
    adapter = embedded.row.adapter()
    until(lambda: all(queue.led for queue in adapter.snapshot().queues), "the queues have leaders")

    def move(source: Endpoint, target: Endpoint) -> Operation:
        params = {"vhost": "moved", "to_cluster": target.row.slug}
        return runner.plan_and_confirm(MoveVHost(), source.row, {**params, **source.accepted_risks})

    operation = move(embedded, rabbit)
    while "left" not in operation.cursor:
        worker.run_slice(operation.pk, 0)
        operation.refresh_from_db()
    # A pause duplicates the messages that are in flight.
    until(lambda: embedded.row.adapter().queue("moved", "two").messages == 0, "the messages have moved")
    worker.pause(operation)
    worker.run_slice(operation.pk)
    assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
    worker.resume(operation)
    worker.run_slice(operation.pk, 0)
    rabbit.row.adapter().topology().delete_queue(("moved", "one"))
    with channel_as_ann(embedded) as channel:
        for _ in range(50):
            channel.basic_publish("news", "one.x", b"x", mandatory=True)
    assert run_until_finished(operation).state == "partial"
    assert list(operation.result["failed"]) == ["one"]
    for source, target in ((embedded, rabbit), (rabbit, embedded)):
        operation = run_until_finished(move(source, target))
        assert operation.state == "done", operation.error
        assert [embedded.leftovers(), rabbit.leftovers()] == [[], []]
        for endpoint, counts in ((source, [0, 0]), (target, [50, 100])):
            with channel_as_ann(endpoint) as channel:
                replies = [channel.queue_declare(name, passive=True) for name in ("one", "two")]
                assert [reply.method.message_count for reply in replies] == counts
    for endpoint in endpoints:
        endpoint.row.adapter().administration().delete_vhost("moved")
        endpoint.row.adapter().administration().delete_user("ann")


@contextmanager
def channel_as_ann(endpoint: Endpoint) -> Iterator[Any]:
    """Open a confirm-mode channel as a user whose password moved with the virtual host."""
    login = pika.PlainCredentials("ann", "the password of ann")
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", endpoint.port, "moved", login)
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel
