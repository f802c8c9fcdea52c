"""The leader of a transient queue has the term that the other nodes expect."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.node.queues.manager import Queues
from brokers.embedded.engine.node.queues.replicas import TRANSIENT_TERM
from tests.unit.engine.node.test_bounded_work import Broker, Run, run, until
from tests.unit.engine.node.test_shares import connect

__all__ = ["run"]


def test_leader_that_waited_for_its_settings_announces_the_same_term(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client, queues = await connect(broker), broker.node.queues
        with monkeypatch.context() as patch:
            patch.setattr(Queues, "current_settings", lambda self, group: None)
            client.send(m.QueueDeclare("replies", exclusive=True))
            await until(lambda: queues.replicas)
        (replica,) = queues.replicas.values()
        queues.schedule_leader(replica)
        await until(lambda: replica.leader and not replica.leader.attachments.awaited_nodes)
        assert replica.term == queues.term_of(replica.group) == TRANSIENT_TERM

    run(scenario)
