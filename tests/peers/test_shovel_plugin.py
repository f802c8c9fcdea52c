"""RabbitMQ's own shovel, with this broker as its source and as its destination."""

from __future__ import annotations

from itertools import islice

import pika
import pytest

from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

BODIES = [bytes([number]) * (200_000 if number % 50 == 1 else number) for number in range(200)]
OPTIONS: dict[str, dict[str, object]] = {
    "on-confirm": {"src-prefetch-count": 7, "dest-add-forward-headers": True},
    "on-publish": {"ack-mode": "on-publish"},
    "no-ack": {"ack-mode": "no-ack"},
    "once": {"src-delete-after": "queue-length"},
    "quorum": {"dest-queue-args": {"x-queue-type": "quorum"}},
    "exchange": {"src-exchange": "amq.topic", "src-exchange-key": "shovel.#"},
}


@pytest.mark.parametrize("role", ["source", "destination"])
@pytest.mark.parametrize("case", OPTIONS)
def test_shovel_moves_every_message(rabbit: RabbitCluster, nodes: Cluster, role: str, case: str) -> None:
    name = f"shovel.{role}.{case}"
    ports = (nodes.node("node1").amqp, rabbit.ports[0])
    source_uri, target_uri = (
        f"amqp://guest:guest@127.0.0.1:{port}" for port in (ports if role == "source" else reversed(ports))
    )
    definition = {"src-uri": source_uri, "dest-uri": target_uri, "dest-queue": name, **OPTIONS[case]}
    with (
        rabbit.open_api() as api,
        pika.BlockingConnection(pika.URLParameters(source_uri)) as source,
        pika.BlockingConnection(pika.URLParameters(target_uri)) as target,
    ):
        path = f"parameters/shovel/%2F/{name}"
        publisher = source.channel()
        consumer = target.channel()
        publisher.confirm_delivery()

        def publish(exchange: str) -> None:
            for body in BODIES:
                publisher.basic_publish(
                    exchange, name, body, pika.BasicProperties(headers={"size": len(body)})
                )

        def has_started() -> bool:
            if case == "once":
                return api.get(path).status_code == 404
            return any(
                row.get("name") == name and row["state"] == "running" for row in api.get("shovels").json()
            )

        if case != "exchange":
            definition["src-queue"] = name
            publisher.queue_declare(name, durable=True)
            publish("")
        api.put(path, json={"value": definition}).raise_for_status()
        try:
            until(has_started, "the shovel has declared its queues")
            if case == "exchange":
                publish("amq.topic")
            deliveries = consumer.consume(name, auto_ack=True, inactivity_timeout=WAIT_TIMEOUT_S)
            received = [
                (body, properties.headers["size"]) for _, properties, body in islice(deliveries, len(BODIES))
            ]
            assert received == [(body, len(body)) for body in BODIES]
            if role == "source" and case != "exchange":
                until(lambda: nodes.queue(name)["messages"] == 0, "the shovel has acknowledged every message")
        finally:
            api.delete(path)
            publisher.queue_delete(name)
            consumer.queue_delete(name)
