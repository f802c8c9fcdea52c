"""A leader follows its traffic only if the pause of its publishers cannot discard messages."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.table import Table
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.virtual_time import until


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"x-max-length": 10, "x-overflow": "reject-publish"}, "could discard"),
        ({"x-max-length-bytes": 1000}, "could discard"),
        ({"x-message-ttl": 0}, "could discard"),
        ({"x-message-ttl": 60_000}, "replica"),  # The queue is emptied, but the node has no peer.
    ],
)
def test_a_queue_that_a_burst_could_overflow_stays(run: Run, arguments: Table, reason: str) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.QueueDeclare("q", durable=True, arguments=arguments))
        await until(lambda: list(broker.node.queues.leaders.all()))
        with pytest.raises(ControlError, match=reason):
            await broker.call("transfer_leadership", name="q", if_empty=True)
        assert all(leader.publishes.withheld is None for _, leader in broker.node.queues.leaders.all())

    run(scenario)
