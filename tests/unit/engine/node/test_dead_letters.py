"""Routing of dead letters."""

from __future__ import annotations

import asyncio

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.virtual_time import until


def test_delayed_exchange_named_like_the_queue_is_not_a_cycle(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(
            m.QueueDeclare(
                "jobs", durable=True, arguments={"x-dead-letter-exchange": "jobs", "x-message-ttl": 0}
            ),
            m.ExchangeDeclare("jobs", "x-delayed-message", arguments={"x-delayed-type": "fanout"}),
            m.QueueBind("jobs", "jobs"),
        )
        client.send(publish(1, routing_key="jobs", properties=BasicProperties(headers={"x-delay": 60_000})))
        group = broker.node.metadata.state.vhosts["/"].delay_queues["jobs"].group
        await until(lambda: broker.node.queues.replicas[group].state.messages == 1)

    run(scenario)


def test_each_expired_message_is_dead_lettered_within_a_tenth_of_its_ttl(run: Run) -> None:
    """The scenario of the Java client's ``deadLetterQueueTTLPromptExpiry``."""
    ttl_s = 1.0
    message_count = 75

    async def scenario(broker: Broker) -> None:
        loop = asyncio.get_running_loop()
        client = await broker.connect()
        arguments = {
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "expired",
            "x-message-ttl": round(1000 * ttl_s),
        }
        await client.call(
            m.QueueDeclare("jobs", durable=True, arguments=arguments), m.QueueDeclare("expired", durable=True)
        )
        publish_times = []
        for _ in range(message_count):
            publish_times.append(loop.time())
            client.send(publish(1, routing_key="jobs"))
            await asyncio.sleep(ttl_s / 100)
        arrival_times: list[float] = []

        def have_all_arrived() -> bool:
            new_count = broker.messages("expired") - len(arrival_times)
            arrival_times.extend([loop.time()] * new_count)
            return len(arrival_times) == message_count

        await until(have_all_arrived)
        for published_at, arrived_at in zip(publish_times, arrival_times, strict=True):
            assert arrived_at - published_at == pytest.approx(ttl_s, abs=ttl_s / 10)

    run(scenario)
