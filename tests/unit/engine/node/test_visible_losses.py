"""A loss that is too small or too ordinary for an alert still appears in a statistic or in the timeline."""

from __future__ import annotations

import uuid

from brokers.embedded.engine.core.amqp import methods as m
from tests.unit.engine.node.harness import AmqpClient, Broker, Run

EMPTY_CONTENT_FRAME = b"\x02\x00\x01\x00\x00\x00\x0e\x00\x3c" + bytes(12) + b"\xce"
"""The header of a message on channel 1 that has neither properties nor a body."""


async def publish(client: AmqpClient, key: str, *, mandatory: bool = False) -> None:
    client.send(m.BasicPublish(routing_key=key, mandatory=mandatory), EMPTY_CONTENT_FRAME)
    await client.expect(m.BasicAck)


def test_every_purge_that_removes_a_message_is_recorded(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.ConfirmSelect(), m.QueueDeclare(queue="jobs", durable=True))
        for count in (0, 0, 1, 2):
            for _ in range(count):
                await publish(client, "jobs")
            await client.call(m.QueuePurge(queue="jobs"))
        actions = broker.node.broker.activity.since(0)
        assert [action.messages for action in actions if action.act == "purged"] == [0, 1, 2]

    run(scenario)


def test_an_unroutable_celery_result_is_returned_or_counted_as_dropped(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.ConfirmSelect())
        reply_queue = str(uuid.uuid3(uuid.NAMESPACE_OID, "client"))
        await publish(client, reply_queue)
        await publish(client, reply_queue, mandatory=True)
        await client.expect(m.BasicReturn)
        counters = broker.node.broker.traffic.find(broker.node.service.metadata.state, "/", "")
        assert counters is not None
        assert counters.dropped == 1
        assert counters.returned == 1

    run(scenario)
