"""The leader of a transient queue announces itself when it must, with the term that the other nodes expect."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.queue_protocol import messages
from brokers.embedded.engine.node.queues.leaders import Leaders
from brokers.embedded.engine.node.queues.manager import Queues
from brokers.embedded.engine.node.queues.replicas import TRANSIENT_TERM
from tests.unit.engine.node.harness import Broker, Run
from tests.unit.engine.node.test_shares import connect
from tests.unit.virtual_time import until


def test_leader_that_waited_for_its_settings_announces_the_same_term(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await connect(broker)
        queues = broker.node.queues
        with monkeypatch.context() as patch:
            patch.setattr(Queues, "current_settings", lambda self, group: None)
            client.send(m.QueueDeclare("replies", exclusive=True))
            await until(lambda: queues.replicas)
        (replica,) = queues.replicas.values()
        queues.leaders.schedule(replica)
        await until(lambda: replica.leader and not replica.leader.attachments.awaited_nodes)
        assert replica.term == queues.term_of(replica.group) == TRANSIENT_TERM

    run(scenario)


def test_a_new_exclusive_queue_is_announced_to_a_peer_that_asks_and_later_to_the_others(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_deferred_hellos = Leaders.send_deferred_hellos
    monkeypatch.setattr(Leaders, "send_deferred_hellos", lambda self: None)

    async def scenario(broker: Broker) -> None:
        queues = broker.node.queues
        await (await broker.connect()).call(m.QueueDeclare("replies", exclusive=True))
        (replica,) = queues.replicas.values()

        def take_hellos() -> list[int]:
            assert replica.leader is not None
            sent = replica.leader.outbox.take()
            return [node for node, message in sent if isinstance(message, messages.Hello) and node != 1]

        with monkeypatch.context() as patch:
            patch.setattr(broker.node.peers, "connections", dict.fromkeys((2, 3)))
            for expected in ([2], []):
                queues._dispatch(2, messages.Query(replica.group, 0, False))
                assert take_hellos() == expected
            queues.leaders.suspend(replica)
            queues.leaders.resume_waiting()
            assert take_hellos() == [2]
            for expected in ([], [3], []):
                send_deferred_hellos(queues.leaders)
                assert take_hellos() == expected

    run(scenario)
