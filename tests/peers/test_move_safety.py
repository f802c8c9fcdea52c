"""Moves and conversions to quorum queues conserve messages, or are refused before anything changes."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import pika
import pytest
from paho.mqtt.client import Client as MqttClient
from paho.mqtt.enums import CallbackAPIVersion

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.domain.errors import NotFound
from brokers.features.moves import shovels
from brokers.features.moves.operations import to_quorum
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import Plan
from brokers.framework.operations.risks import types_of
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import REFERENCE, RabbitCluster, Release
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.timeouts import until

pytestmark = pytest.mark.slow

QUEUE = "orders"


@dataclass(frozen=True)
class Broker:
    """A cluster with a virtual host that belongs to one test."""

    row: Cluster
    port: int
    vhost: str

    @contextmanager
    def channel(self) -> Iterator[Any]:
        with pika.BlockingConnection(
            pika.ConnectionParameters("127.0.0.1", self.port, self.vhost)
        ) as connection:
            yield connection.channel()

    def fill(self, priorities: Iterable[int | None], **arguments: object) -> None:
        """Declare the queue, and publish a numbered message for each of ``priorities``."""
        with self.channel() as channel:
            expected = channel.queue_declare(QUEUE, durable=True, arguments=arguments).method.message_count
            for number, priority in enumerate(priorities):
                channel.basic_publish("", QUEUE, str(number), pika.BasicProperties(priority=priority))
                expected += 1
        if not self.row.operations.exists():
            until(lambda: self.count() == expected, "the messages are enqueued")
            until(
                lambda: self.row.adapter().queue(self.vhost, QUEUE).messages is not None, "statistics exist"
            )

    def count(self) -> int:
        with self.channel() as channel:
            return int(channel.queue_declare(QUEUE, passive=True).method.message_count)

    def bodies(self) -> list[int]:
        with self.channel() as channel:
            return [int(body) for _method, _properties, body in islice(channel.consume(QUEUE), self.count())]

    def limit(self, **definition: object) -> None:
        settings = {name.replace("_", "-"): value for name, value in definition.items()}
        policy = PolicyRow("cap", ".*", "queues", 0, settings, vhost=self.vhost, operator=True)
        self.row.adapter().administration().set_policy(policy)

    def plan(self, kind: str, **params: Any) -> Plan:
        return OPERATION_TYPES[kind].plan(self.row, self.row.adapter(), self._params(kind, params))

    def order(self, kind: str, **params: Any) -> Operation:
        return runner.plan_and_confirm(OPERATION_TYPES[kind], self.row, self._params(kind, params))

    def _params(self, kind: str, params: dict[str, Any]) -> dict[str, Any]:
        if kind == "convert-to-quorum":
            return {"queues": [[self.vhost, QUEUE]], **params}
        other = "shop" if self.row.slug == "local" else "local"
        return {"vhost": self.vhost, "name": QUEUE, "to_cluster": other, **params}


@contextmanager
def _broker(row: Cluster, port: int, vhost: str) -> Iterator[Broker]:
    administration = row.adapter().administration()
    administration.set_vhost(vhost)
    administration.set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
    yield Broker(row, port, vhost)
    administration.delete_vhost(vhost)


@pytest.fixture
def shop(
    db: None,
    rabbit: RabbitCluster,
    release: Release,
    options: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Broker]:
    if release is not REFERENCE:
        pytest.skip("These tests cover behavior of RabbitMQ 4.2.")
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 2.0)
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)
    row = Cluster.objects.create(slug="shop", name="Shop", kind=Cluster.Kind.RABBITMQ, settings=options)
    with _broker(row, rabbit.ports[0], f"safety-{uuid.uuid4().hex[:8]}") as broker:
        yield broker


@pytest.fixture
def embedded(shop: Broker, nodes: EmbeddedNodes, settings: Any) -> Iterator[Broker]:
    settings.MQ_HOME = Path(nodes.config.home)
    with _broker(Cluster.objects.get(slug="local"), nodes.config.nodes[0].amqp, shop.vhost) as broker:
        yield broker


@pytest.fixture
def api(rabbit: RabbitCluster, options: dict[str, Any]) -> Management:
    return Management(tuple(rabbit.urls), "guest", "guest")


def test_a_move_into_a_limit_is_refused_and_an_accepted_loss_is_counted(
    embedded: Broker, shop: Broker
) -> None:
    embedded.fill([None] * 1000)
    shop.limit(max_length=100)
    for kind in ("move-queue", "move-vhost"):
        assert "max-length: 100" in embedded.plan(kind).refusal
    with pytest.raises(NotFound):
        shop.row.adapter().queue(shop.vhost, QUEUE)
    operation = run_until_finished(embedded.order("move-queue", accept_risks=["loss"]))
    assert operation.state == "partial"
    assert "900 of 1,000 messages are missing" in operation.result["problems"][0]


def test_a_burst_of_publishes_cannot_overfill_the_destination(embedded: Broker, shop: Broker) -> None:
    shop.fill([None] * 10)
    embedded.limit(max_length=100)
    operation = shop.order("move-queue")
    worker.run_slice(operation.pk, 0)
    shop.fill([None] * 500)
    until(lambda: embedded.count() == 100, "the shovel fills the destination")
    assert "max-length: 100" in run_until_finished(operation).error
    assert embedded.bodies() + shop.bodies() == [*range(10), *range(500)]


def test_a_move_of_mixed_priorities_into_a_quorum_queue_is_refused(embedded: Broker) -> None:
    embedded.fill([0, 9])
    assert types_of(embedded.plan("move-queue").risks) == ["reordering"]
    assert not embedded.plan("move-queue", type="classic").risks


def test_a_move_waits_for_amqp10_and_mqtt_clients(
    embedded: Broker, shop: Broker, rabbit: RabbitCluster
) -> None:
    shop.fill([])
    with shop.channel() as channel:
        channel.queue_bind(QUEUE, "amq.topic", "orders")
    with ExitStack() as clients:
        mqtt = MqttClient(CallbackAPIVersion.VERSION2)
        mqtt.username_pw_set(f"{shop.vhost}:guest", "guest")
        mqtt.connect("127.0.0.1", rabbit.mqtt_ports[0])
        mqtt.loop_start()
        clients.callback(mqtt.loop_stop)
        clients.callback(mqtt.disconnect)
        connection = clients.enter_context(amqp10_connection(shop.port, shop.vhost))
        sender = connection.create_sender(f"/queues/{QUEUE}")
        until(lambda: "AMQP 1-0" in shop.plan("move-queue").refusal, "the AMQP 1.0 publisher is listed")
        operation, sent = shop.order("move-queue", accept_risks=["alteration"]), 0
        for publish in (
            lambda body: sender.send(require_proton().Message(body=body.encode(), inferred=True)),
            lambda body: mqtt.publish("orders", body, qos=1).wait_for_publish(),
        ):
            # Statistics do not count these publishes, and all but the first arrive while the shovel is stopped.
            for _round in range(2):
                publish(str(sent))
                sent += 1
                _run_until_idle(operation, shop, embedded, sent)
        connection.create_receiver(f"/queues/{QUEUE}", credit=0)
        assert worker.run_slice(operation.pk, 2 * shovels.IDLE_PERIOD_S)
    run_to_success(operation)
    assert embedded.bodies() == list(range(sent))


def _run_until_idle(operation: Operation, source: Broker, destination: Broker, messages: int) -> None:
    """Run the move until the destination holds ``messages`` and the shovel has been stopped."""

    def is_idle() -> bool:
        assert worker.run_slice(operation.pk, 0), "the move ended"
        return destination.count() == messages and not source.row.adapter().shovels().started(source.vhost)

    until(is_idle, "the message is moved")


def test_amqp10_messages_are_converted_unaltered_or_refused(
    shop: Broker, embedded: Broker, api: Management, monkeypatch: pytest.MonkeyPatch
) -> None:
    proton = require_proton()
    message = proton.Message(
        body={"k": [1]}, id=uuid.UUID(int=7), subject="s", group_sequence=5, durable=True
    )
    shop.fill([])
    with amqp10_connection(shop.port, shop.vhost) as connection:
        connection.create_sender(f"/queues/{QUEUE}").send(message)
    assert types_of(shop.plan("move-queue").risks) == ["alteration"]
    with monkeypatch.context() as patched:
        patched.setattr(RabbitMQShovels, "supports_local", lambda self: False)
        assert types_of(shop.plan("convert-to-quorum").risks) == ["alteration"]
    limits = {"max-connections": -1, "max-queues": 2}
    shop.row.adapter().administration().set_limits(shop.vhost, limits)
    run_to_success(shop.order("convert-to-quorum"))
    assert api.get("vhost-limits", shop.vhost)[0]["value"] == limits
    with amqp10_connection(shop.port, shop.vhost) as connection:
        received = connection.create_receiver(f"/queues/{QUEUE}").receive()
    for name in ("body", "id", "subject", "group_sequence"):
        assert getattr(received, name) == getattr(message, name)


def test_mixed_priorities_are_not_converted(shop: Broker) -> None:
    shop.fill([0] * 20 + [9] * 10)
    assert types_of(shop.plan("convert-to-quorum").risks) == ["reordering"]
    # The plan does not read a queue that has a length limit, so the run finds the priorities.
    shop.limit(max_length=1000)
    assert "different priorities" in run_until_finished(shop.order("convert-to-quorum")).error
    adapter = shop.row.adapter()
    assert [queue.type for queue in adapter.snapshot().queues if queue.vhost == shop.vhost] == ["classic"]
    assert not adapter.administration().stored_limits(shop.vhost)
    assert shop.bodies() == list(range(30))
    assert types_of(shop.plan("convert-to-quorum").risks) == ["reordering"]


def test_a_conversion_without_local_shovels_keeps_the_order(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RabbitMQShovels, "supports_local", lambda self: False)
    shop.fill([1, 3] * 600, **{"x-single-active-consumer": True})
    operation = run_to_success(shop.order("convert-to-quorum"))
    assert operation.result["counts"][QUEUE]["arrived"] == 1200
    assert shop.bodies() == list(range(1200))


def test_local_shovels_are_found_before_the_lock(shop: Broker, api: Management) -> None:
    shop.fill([None])
    with shop.channel() as channel:
        channel.queue_bind(QUEUE, "amq.fanout")
    uri = f"amqp:///{shop.vhost}"
    common = {"src-protocol": "local", "dest-protocol": "local", "src-uri": uri, "dest-uri": uri}
    for ends, is_refused in (
        ({"src-queue": "feed", "dest-queue": "other"}, False),
        ({"src-queue": "feed", "dest-exchange": "amq.direct"}, False),
        ({"src-queue": "feed", "dest-exchange": "amq.fanout"}, True),
        ({"src-queue": "feed", "dest-queue": QUEUE}, True),
        ({"src-queue": QUEUE, "dest-queue": "other"}, True),
    ):
        api.put("parameters", "shovel", shop.vhost, "feeder", body={"value": common | ends})
        assert ("local shovels" in shop.plan("convert-to-quorum").refusal) == is_refused, ends
    api.delete("parameters", "shovel", shop.vhost, "feeder")


def test_conversion_aborts_when_a_consumer_survives_the_lock(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.fill([None] * 3)
    monkeypatch.setattr(to_quorum, "_wait_until_listed", lambda cluster, vhost: ())
    monkeypatch.setattr(to_quorum, "_disconnect_clients", lambda cluster, vhost: ())
    monkeypatch.setattr(to_quorum, "DISCONNECT_TIMEOUT_S", 1.0)
    with closing(shop.row.adapter().connector(vhost=shop.vhost)()) as client:
        client.consume(QUEUE, 1)
        assert "still in use" in run_until_finished(shop.order("convert-to-quorum")).error
    until(lambda: shop.count() == 3, "the consumer's message is requeued")
    assert shop.row.adapter().queue(shop.vhost, QUEUE).type == "classic"
