"""A node's state does not grow with the number of virtual hosts and queues that have been deleted."""

from __future__ import annotations

from unittest.mock import create_autospec

import pytest

from brokers.embedded.engine.core import recent
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.node.queues.dead_letters import DeadLettering
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.engine.node.test_shares import check_confirmed, connect
from tests.unit.virtual_time import until


def test_the_stored_bytes_of_a_deleted_vhost_are_forgotten(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        shares = broker.node.clients.shares
        state = broker.node.metadata.state
        await check_confirmed(await connect(broker, "gone"), "q", is_durable=True)
        group = state.vhosts["gone"].queues["q"].group
        await until(lambda: shares.stored["gone"] > 0)
        await broker.call("delete_vhost", name="gone")
        await until(lambda: group not in shares._owners)
        shares.check()
        assert "gone" not in shares.stored

    run(scenario)


def test_only_recent_dead_letter_cycles_are_remembered(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        for count in range(1, 5):
            arguments = {"x-dead-letter-exchange": "", "x-message-ttl": 0}
            await client.call(m.QueueDeclare("q", arguments=arguments))
            client.send(publish(1, routing_key="q"))
            await until(lambda: caplog.text.count("dead-letter cycle") == count)  # noqa: B023  # awaited at once
            await client.call(m.QueueDelete("q"))
        assert len(report_cycle.call_args.args[0]._reported_cycles) == 2

    report_cycle = create_autospec(DeadLettering._report_cycle, side_effect=DeadLettering._report_cycle)
    monkeypatch.setattr(DeadLettering, "_report_cycle", report_cycle)
    monkeypatch.setattr(recent, "MAX_RECENT_KEYS", 2)
    run(scenario)


def test_the_key_that_was_set_longest_ago_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MAX_RECENT_KEYS", 2)
    items = recent.RecentDict[str, int]()
    for value, key in enumerate("abac"):
        items[key] = value
    assert dict(items) == {"a": 2, "c": 3}
