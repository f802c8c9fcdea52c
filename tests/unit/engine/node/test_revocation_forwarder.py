"""Celery's revocations on their way from a control exchange to the queues with scheduled tasks."""

from __future__ import annotations

import asyncio
import json

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.node.queues import revocations
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.virtual_time import until

QUEUES = [f"q{number}" for number in range(10)]


def test_the_keys_of_a_broadcast_are_charged_once_for_all_queues(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    task_ids = [str(number) for number in range(2 * api.MAX_REVOKED_KEYS + 1)]
    body = json.dumps({"method": "revoke", "arguments": {"task_id": task_ids}}).encode()
    monkeypatch.setattr(revocations, "MAX_PENDING_BYTES", 2 * len(body))

    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.ExchangeDeclare("celery.pidbox", "fanout"))
        for name in QUEUES:
            await client.call(m.QueueDeclare(name, durable=True, arguments={"x-due-header": "eta"}))
            await client.call(m.BasicConsume(name, name))
            task = BasicProperties(headers={"task": "job", "id": task_ids[-1], "eta": "9000-01-01"})
            client.send(publish(1, routing_key=name, properties=task))
        client.send(
            publish(1, body, exchange="celery.pidbox", properties=BasicProperties("application/json"))
        )
        periodic_work = asyncio.create_task(broker.api.run())
        await until(lambda: client.socket.connection.counts.deliver == len(QUEUES))
        periodic_work.cancel()

    run(scenario)
