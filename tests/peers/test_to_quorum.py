"""Converting a classic queue in use to a quorum queue of the same name loses no confirmed message."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import timedelta
from itertools import count, islice
from typing import Any, Final

import pika
import pytest
from django.utils import timezone

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import RequestRejected, TemporarilyUnavailable
from brokers.features.moves.operations import to_quorum
from brokers.features.moves.operations.to_quorum import ConvertToQuorum, QueueConversion, temporary_queue_name
from brokers.framework.operations import runner, worker
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import RabbitCluster
from tests.operations import run_to_success, run_until_finished
from tests.timeouts import until

VHOST: Final = "mirrored"
"""A dedicated virtual host, because a conversion disconnects all of its clients."""
BACKLOG: Final = 1500


class Publisher:
    """A publisher that reconnects whenever it is disconnected and never resends a confirmed message."""

    def __init__(self, port: int, exchange: str, key: str) -> None:
        self._parameters = pika.ConnectionParameters("127.0.0.1", port, VHOST)
        self._route = exchange, key
        self.confirmed: list[int] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        numbers = count()
        while not self._stop.is_set():
            with (
                suppress(pika.exceptions.AMQPError, OSError),
                closing(pika.BlockingConnection(self._parameters)) as connection,
            ):
                channel = connection.channel()
                channel.confirm_delivery()
                while not self._stop.wait(0.002):
                    number = next(numbers)
                    # Not mandatory: RabbitMQ confirms unroutable messages.
                    channel.basic_publish(*self._route, f"{self._route[0]} {number}".encode())
                    self.confirmed.append(number)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()


@pytest.fixture
def shop(db: None, rabbit: RabbitCluster, options: dict[str, Any], monkeypatch: Any) -> Iterator[Cluster]:
    """A cluster with a non-empty classic queue in a dedicated virtual host."""
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    row = Cluster.objects.create(slug="shop", name="Shop", kind=Cluster.Kind.RABBITMQ, settings=options)
    administration = row.adapter().administration()
    administration.set_vhost(VHOST)
    administration.set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=VHOST))
    administration.set_limits(VHOST, {"max-connections": 50})
    # This policy matches every temporary queue that the conversion declares.
    administration.set_policy(PolicyRow("short", "^(?!orders$)", "queues", 9, {"max-length": 1}, vhost=VHOST))
    with closing(connect(rabbit)) as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True, arguments={"x-max-priority": 5, "x-max-length": 90_000})
        channel.queue_bind("orders", "amq.topic", "order.#")
        channel.confirm_delivery()
        for number in range(BACKLOG):
            channel.basic_publish("amq.topic", "order.old", f"old {number}".encode())
    until(
        lambda: row.adapter().queue(VHOST, "orders").messages == BACKLOG,
        "the statistics count the backlog",
    )
    yield row
    administration.delete_vhost(VHOST)


def connect(rabbit: RabbitCluster) -> Any:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", rabbit.ports[0], VHOST))


def start_conversion(row: Cluster) -> Operation:
    return runner.plan_and_confirm(ConvertToQuorum(), row, {"queues": [[VHOST, "orders"]]})


def drain(rabbit: RabbitCluster) -> list[tuple[str, int]]:
    """Drain the queue and return each message's source and number, in order."""
    with closing(connect(rabbit)) as connection:
        channel = connection.channel()
        message_count = channel.queue_declare("orders", passive=True).method.message_count
        messages = []
        for delivery, _properties, body in islice(channel.consume("orders"), message_count):
            # without acks, a quorum queue delivers at most 2,000 messages
            channel.basic_ack(delivery.delivery_tag)
            source, _, number = body.decode().rpartition(" ")
            messages.append((source, int(number)))
        return messages


@pytest.mark.slow
def test_classic_queue_is_converted_while_clients_publish(shop: Cluster, rabbit: RabbitCluster) -> None:
    publishers = {
        "amq.topic": Publisher(rabbit.ports[0], "amq.topic", "order.new"),
        "": Publisher(rabbit.ports[0], "", "orders"),
    }
    until(lambda: all(exchange.confirmed for exchange in publishers.values()), "both publishers get confirms")
    run_to_success(start_conversion(shop))
    before = {name: len(exchange.confirmed) for name, exchange in publishers.items()}
    until(
        lambda: all(len(exchange.confirmed) > before[name] for name, exchange in publishers.items()),
        "both publishers resume",
    )
    for publisher in publishers.values():
        publisher.close()

    adapter = shop.adapter()
    [queue] = [queue for queue in adapter.snapshot().queues if queue.vhost == VHOST]
    assert queue.name == "orders"
    assert queue.type == "quorum"
    assert queue.arguments == {"x-queue-type": "quorum", "x-max-length": 90_000}
    [vhost] = [exchange for exchange in adapter.administration().vhosts() if exchange.name == VHOST]
    assert vhost.limits == {"max-connections": 50}
    messages = drain(rabbit)
    assert messages[:BACKLOG] == [("old", number) for number in range(BACKLOG)]
    for name, publisher in publishers.items():
        numbers = [number for source, number in messages if source == name]
        assert numbers == sorted(set(numbers))
        assert set(publisher.confirmed) <= set(numbers)
    exchange = temporary_queue_name("orders")
    adapter.messages().publish(VHOST, exchange, "order.old", b"retry 1")
    assert drain(rabbit) == [("retry", 1)]
    adapter.topology().delete_queue(queue.key)
    assert exchange not in [row.name for row in adapter.topology().exchanges().rows]


@pytest.mark.slow
def test_conversion_interrupted_by_a_crash_is_reported_and_can_be_resumed(
    shop: Cluster, rabbit: RabbitCluster
) -> None:
    def crash(operation: Operation) -> None:
        if shop.adapter().queue(VHOST, "orders").type == "quorum":
            raise SystemExit

    operation = start_conversion(shop)
    with pytest.raises(SystemExit):
        worker.run_slice(operation.pk, on_step=crash)
    with pytest.raises(pika.exceptions.AMQPError):
        connect(rabbit)
    Operation.objects.update(leased_until=timezone.now() - timedelta(seconds=1))
    worker.cancel(operation)
    run_until_finished(operation)
    assert operation.state == "failed"
    assert "Run the conversion again" in operation.error
    connect(rabbit).close()
    run_to_success(start_conversion(shop))
    assert drain(rabbit) == [("old", number) for number in range(BACKLOG)]


def _try_publish(channel: Any) -> bool:
    with suppress(pika.exceptions.NackError):
        channel.basic_publish("", "orders", f"old {BACKLOG}".encode())
        return True
    return False


def test_temporary_queue_is_kept_while_its_leader_stalls(
    shop: Cluster, rabbit: RabbitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)  # No client is connected.
    restore_routing = QueueConversion.restore_routing

    def restore_then_stall(conversion: QueueConversion) -> None:
        """Suspend the leader once, when the temporary queue has the only copy of the messages."""
        restore_routing(conversion)
        monkeypatch.setattr(QueueConversion, "restore_routing", restore_routing)
        resource = f'rabbit_misc:r(<<"{VHOST}">>, queue, <<"{conversion.temporary_name}">>)'
        rabbit.evaluate(
            f"{{ok, Q}} = rabbit_amqqueue:lookup({resource}), {{Name, _}} = amqqueue:get_pid(Q), "
            "P = whereis(Name), "
            "spawn(fun() -> erlang:suspend_process(P), timer:sleep(5000), erlang:resume_process(P) end), ok.",
        )

    monkeypatch.setattr(QueueConversion, "restore_routing", restore_then_stall)
    run_to_success(start_conversion(shop))
    assert sorted(drain(rabbit)) == [("old", number) for number in range(BACKLOG)]


@pytest.mark.slow
def test_second_conversion_waits_while_the_vhost_is_locked(shop: Cluster, rabbit: RabbitCluster) -> None:
    with closing(connect(rabbit)) as connection:
        channel = connection.channel()
        channel.queue_declare("mail", durable=True)
        server_named = channel.queue_declare("", durable=True).method.queue
    adapter = shop.adapter()
    kind = ConvertToQuorum()
    until(lambda: adapter.queue(VHOST, "mail").messages is not None, "the queue has statistics")
    plans = [
        kind.plan(shop, adapter, kind.load({"queues": [[VHOST, name], [VHOST, server_named]]}))
        for name in ("orders", "mail")
    ]
    # A server-named queue cannot be redeclared under the same name.
    assert [plan.params.queues for plan in plans] == [[[VHOST, "orders"]], [[VHOST, "mail"]]]
    _first, second = (runner.confirm(kind, shop, plan) for plan in plans)
    with pytest.raises(TemporarilyUnavailable, match="Wait for it to finish"):
        next(kind.steps(adapter, kind.new_job(kind.load(second.params), second.pk)))


@pytest.mark.slow
def test_queue_over_its_length_limit_is_not_converted(shop: Cluster, rabbit: RabbitCluster) -> None:
    full = {"max-length": BACKLOG, "overflow": "reject-publish"}
    shop.adapter().administration().set_policy(PolicyRow("full", "^orders$", "queues", 9, full, vhost=VHOST))
    with closing(connect(rabbit)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_get("orders")  # requeued when the connection closes
        until(lambda: _try_publish(channel), "the queue accepts another message")
    with pytest.raises(RequestRejected, match="holds more than its limit"):
        start_conversion(shop)
    assert [policy.name for policy in shop.adapter().topology().policies(VHOST)] == ["full", "short"]
    assert drain(rabbit) == [("old", number) for number in range(BACKLOG + 1)]
