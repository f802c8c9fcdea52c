"""Routing of dead letters."""

from __future__ import annotations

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
