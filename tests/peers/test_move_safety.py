"""Moves and conversions to quorum queues conserve messages, or are refused before anything changes."""

from __future__ import annotations

import uuid
from contextlib import ExitStack, closing
from typing import Any

import pytest
from paho.mqtt.client import Client as MqttClient
from paho.mqtt.enums import CallbackAPIVersion

from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.domain.errors import NotFound
from brokers.features.moves import shovels
from brokers.features.moves.operations import to_quorum
from brokers.framework.operations import worker
from brokers.framework.operations.risks import types_of
from brokers.models import Operation
from tests.bench.rabbitmq import RabbitCluster
from tests.operations import run_to_success, run_until_finished
from tests.peers.amqp10 import amqp10_connection, require_proton
from tests.peers.harness import QUEUE, Broker
from tests.plans import refusal_of
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def shorten_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 2.0)
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)


@pytest.fixture
def api(rabbit: RabbitCluster, options: dict[str, Any]) -> Management:
    return Management(tuple(rabbit.urls), "guest", "guest")


def test_a_move_into_a_limit_is_refused_and_an_accepted_loss_is_counted(
    embedded: Broker, shop: Broker
) -> None:
    embedded.fill([None] * 1000)
    shop.set_policy("cap", ".*", {"max-length": 100}, operator=True)
    for kind in ("move-queue", "move-vhost"):
        assert "max-length: 100" in refusal_of(embedded.plan(kind))
    with pytest.raises(NotFound):
        shop.adapter.queue(shop.vhost, QUEUE)
    operation = run_until_finished(embedded.confirm("move-queue", accept_risks=["loss"]))
    assert operation.state == "partial"
    assert "900 of 1,000 messages are missing" in operation.result["problems"][0]


def test_a_burst_of_publishes_cannot_overfill_the_destination(embedded: Broker, shop: Broker) -> None:
    shop.fill([None] * 10)
    embedded.set_policy("cap", ".*", {"max-length": 100}, operator=True)
    operation = shop.confirm("move-queue")
    worker.run_slice(operation.pk, 0)
    shop.fill([None] * 500)
    until(lambda: embedded.count() == 100, "the shovel fills the destination")
    assert "max-length: 100" in run_until_finished(operation).error
    assert embedded.peek_numbers() + shop.peek_numbers() == [*range(10), *range(500)]


def test_a_move_of_mixed_priorities_into_a_quorum_queue_is_refused(embedded: Broker) -> None:
    embedded.fill([0, 9])
    assert types_of(embedded.plan("move-queue").risks) == ["reordering"]
    assert not embedded.plan("move-queue", type="classic").risks


def test_a_move_waits_for_amqp10_and_mqtt_clients(
    embedded: Broker, shop: Broker, rabbit: RabbitCluster
) -> None:
    shop.fill([])
    shop.bind(QUEUE, "amq.topic", "orders")
    with ExitStack() as clients:
        mqtt = MqttClient(CallbackAPIVersion.VERSION2)
        mqtt.username_pw_set(f"{shop.vhost}:guest", "guest")
        mqtt.connect("127.0.0.1", rabbit.mqtt_ports[0])
        mqtt.loop_start()
        clients.callback(mqtt.loop_stop)
        clients.callback(mqtt.disconnect)
        connection = clients.enter_context(amqp10_connection(shop.port, shop.vhost))
        sender = connection.create_sender(f"/queues/{QUEUE}")
        until(
            lambda: "AMQP 1-0" in (shop.plan("move-queue").refusal or ""), "the AMQP 1.0 publisher is listed"
        )
        operation = shop.confirm("move-queue", accept_risks=["alteration"])
        sent = 0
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
    assert embedded.peek_numbers() == list(range(sent))


def _run_until_idle(operation: Operation, source: Broker, destination: Broker, messages: int) -> None:
    """Run the move until the destination holds ``messages`` and the shovel has been stopped."""

    def is_idle() -> bool:
        assert worker.run_slice(operation.pk, 0), "the move ended"
        return destination.count() == messages and not source.adapter.shovels().started(source.vhost)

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
    shop.adapter.administration().set_limits(shop.vhost, limits)
    run_to_success(shop.confirm("convert-to-quorum"))
    assert api.get(list, "vhost-limits", shop.vhost)[0]["value"] == limits
    with amqp10_connection(shop.port, shop.vhost) as connection:
        received = connection.create_receiver(f"/queues/{QUEUE}").receive()
    for name in ("body", "id", "subject", "group_sequence"):
        assert getattr(received, name) == getattr(message, name)


def test_mixed_priorities_are_not_converted(shop: Broker) -> None:
    shop.fill([0] * 20 + [9] * 10)
    assert types_of(shop.plan("convert-to-quorum").risks) == ["reordering"]
    # The plan does not read a queue that has a length limit, so the run finds the priorities.
    shop.set_policy("cap", ".*", {"max-length": 1000}, operator=True)
    assert "different priorities" in run_until_finished(shop.confirm("convert-to-quorum")).error
    adapter = shop.adapter
    assert [queue.type for queue in adapter.snapshot().queues if queue.vhost == shop.vhost] == ["classic"]
    assert not adapter.administration().stored_limits(shop.vhost)
    assert shop.peek_numbers() == list(range(30))
    assert types_of(shop.plan("convert-to-quorum").risks) == ["reordering"]


def test_a_conversion_without_local_shovels_keeps_the_order(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RabbitMQShovels, "supports_local", lambda self: False)
    shop.fill([1, 3] * 600, **{"x-single-active-consumer": True})
    operation = run_to_success(shop.confirm("convert-to-quorum"))
    assert operation.result["counts"][QUEUE]["arrived"] == 1200
    assert shop.peek_numbers() == list(range(1200))


def test_local_shovels_are_found_before_the_lock(shop: Broker, api: Management) -> None:
    shop.fill([None])
    shop.bind(QUEUE, "amq.fanout")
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
        assert ("local shovels" in (shop.plan("convert-to-quorum").refusal or "")) == is_refused, ends
    api.delete("parameters", "shovel", shop.vhost, "feeder")


def test_conversion_aborts_when_a_consumer_survives_the_lock(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.fill([None] * 3)
    monkeypatch.setattr(to_quorum, "_wait_until_listed", lambda cluster, vhost: ())
    monkeypatch.setattr(to_quorum, "_disconnect_clients", lambda cluster, vhost: ())
    monkeypatch.setattr(to_quorum, "DISCONNECT_TIMEOUT_S", 1.0)
    with closing(shop.adapter.connector(vhost=shop.vhost)()) as client:
        client.consume(QUEUE, 1)
        assert "still in use" in run_until_finished(shop.confirm("convert-to-quorum")).error
    until(lambda: shop.count() == 3, "the consumer's message is requeued")
    assert shop.adapter.queue(shop.vhost, QUEUE).type == "classic"
