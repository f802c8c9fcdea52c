"""On RabbitMQ, a takeover repeats only the batch in flight, and the result counts it."""

from __future__ import annotations

from typing import Any

import pika
import pytest

from brokers.adapters.amqp.client import AmqpClient, PublishOutcome
from brokers.adapters.rabbitmq.dead_letters import redrive
from brokers.framework.operations import worker
from brokers.models import Operation
from tests.operations import run_to_success, run_until_finished
from tests.peers.harness import QUORUM, Broker, Message


def fill(shop: Broker, bodies: list[bytes], arguments: dict[str, Any] | None = None) -> None:
    shop.declare("source", arguments)
    shop.send(Message("source", body, pika.BasicProperties(delivery_mode=2)) for body in bodies)
    shop.wait_until_listed("source")


def numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


@pytest.mark.parametrize("bodies", [numbers(26), [b"identical"] * 26], ids=["distinct", "identical"])
def test_frozen_redrive_repeats_and_marks_only_its_last_batch(
    shop: Broker, bodies: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redrive, "MAX_BATCH_MESSAGES", 10)
    shop.declare("target")
    fill(shop, bodies)
    operation = shop.confirm("redrive", "source", queue="target")
    wait_for_confirms = AmqpClient.wait_for_confirms
    batch_sizes = []

    def take_over_before_the_acks(client: AmqpClient) -> dict[int, PublishOutcome]:
        outcomes = wait_for_confirms(client)
        batch_sizes.append(len(outcomes))
        if batch_sizes == [1, 10, 10, 5]:
            Operation.objects.update(leased_until=None)
            run_to_success(operation)
        return outcomes

    monkeypatch.setattr(AmqpClient, "wait_for_confirms", take_over_before_the_acks)
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    arrived = shop.peek("target")
    assert operation.result["done"] == 26
    assert operation.result["possible_duplicates"] == 5
    assert len(arrived) == 31
    assert sum("x-redrive-duplicate" in message.properties.headers for message in arrived) == 5
    assert shop.count("source") == 0


def test_redrive_removes_its_last_batch_from_a_quorum_queue(shop: Broker) -> None:
    shop.set_policy("unlimited", "^source$", {"delivery-limit": 1_000_000})
    shop.declare("target")
    fill(shop, numbers(250), QUORUM)
    run_to_success(shop.confirm("redrive", "source", queue="target"))
    assert shop.count("target") == 250
    assert shop.count("source") == 0


def test_replay_into_a_full_queue_fails_without_duplicates(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "RETRY_TIMEOUT_S", 0.2)
    shop.declare("target", {"x-max-length": 20, "x-overflow": "reject-publish"})
    fill(shop, numbers(10), {"x-queue-type": "stream"})
    operation = shop.confirm("replay", "source", to_queue="target")
    shop.publish("target", 15)
    run_until_finished(operation)
    assert operation.state == "failed"
    assert "full queue" in operation.error
    assert operation.result["published"] == 5
    assert "possible_duplicates" not in operation.result
    assert [message.body for message in shop.peek("target")][15:] == numbers(5)
