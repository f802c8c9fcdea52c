"""Every queue argument that a declaration accepts also works when the queue uses it."""

from __future__ import annotations

import asyncio
import json
import logging
from decimal import Decimal

import pytest

from brokers.embedded.engine.control.api import GetSnapshot
from brokers.embedded.engine.control.protocol import encode
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import MAX_TTL_MS, BasicProperties
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.queue.arguments import (
    DEDUPLICATION_SETTINGS,
    MAX_LONG,
    QUEUE_ARGUMENTS,
    STREAM_ARGUMENTS,
    check_queue_arguments,
)
from brokers.embedded.engine.core.queue.state import QueueState
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.engine.node.test_forwarding import get_replica
from tests.unit.virtual_time import until

pytestmark = pytest.mark.slow

NUMBERS = [-MAX_LONG - 1, -1, 0, 1, 99, 255, 1000, 2**31, MAX_TTL_MS, MAX_LONG]
TEXTS = ["", "\0", "\udcff", "é" * 127, "0", str(MAX_TTL_MS), "9" * 19, "0.001", "9" * 12 + "Y"]
OTHERS = [
    True,
    None,
    float("nan"),
    float("inf"),
    1e6,
    Decimal("0.5"),
    Timestamp(MAX_LONG),
    b"\xff",
    [1],
    {"a": 1},
]
ENABLING_ARGUMENTS: dict[str, object] = {
    "x-dead-letter-exchange": "amq.fanout",
    "x-message-deduplication": True,
    "x-delayed-retry-type": "all",
    "x-delayed-retry-min": 1,
    "x-retry-attempts": 1,
    "x-retry-backoff": "0",
    "x-breaker-threshold": 1,
    "x-breaker-min-deliveries": 1,
}
"""Other arguments have an effect only together with these."""


def list_accepted(name: str) -> list[dict[str, object]]:
    """Return arguments with each extreme value of ``name`` that a declaration accepts."""
    base: dict[str, object] = {"x-queue-type": "stream"} if name in STREAM_ARGUMENTS else ENABLING_ARGUMENTS
    accepted: list[dict[str, object]] = []
    for value in (*NUMBERS, *TEXTS, *OTHERS):
        for others in ({}, base):
            arguments = {**others, name: value}
            try:
                check_queue_arguments("a queue", arguments)
            except AmqpError:
                continue
            accepted.append(arguments)
    return accepted


@pytest.mark.parametrize("name", [*QUEUE_ARGUMENTS, *DEDUPLICATION_SETTINGS, "x-unknown"])
def test_an_accepted_value_causes_no_fault(run: Run, name: str, caplog: pytest.LogCaptureFixture) -> None:
    async def use(broker: Broker, queue: str, arguments: dict[str, object]) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare(queue, durable=True, arguments=arguments), m.ConfirmSelect())
        for number in range(3):
            properties = BasicProperties(headers={"x-deduplication-header": number}, priority=255)
            client.send(publish(1, routing_key=queue, properties=properties))
        await until(lambda: any(getattr(item, "delivery_tag", 0) == 3 for item in client.received))
        for is_requeued in (True, False, False) if arguments.get("x-queue-type") != "stream" else ():
            client.received.clear()
            client.send(m.BasicGet(queue))
            await until(lambda: client.received)
            if not isinstance(reply := client.received[0], m.BasicGetOk):
                break
            client.send(m.BasicReject(reply.delivery_tag, requeue=is_requeued))
        if queue in broker.node.metadata.state.vhosts["/"].queues:  # It may have expired.
            QueueState.load(get_replica(broker, queue).state.dump())
            await broker.call("queue_settings", name=queue)

    async def scenario(broker: Broker) -> None:
        await asyncio.gather(*(use(broker, f"q{i}", item) for i, item in enumerate(list_accepted(name))))
        line = encode({"result": await broker.node.api.call("snapshot", {})})
        GetSnapshot().parse_result(json.loads(line)["result"])
        assert not broker.node.queues.fences.local

    run(scenario)
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
