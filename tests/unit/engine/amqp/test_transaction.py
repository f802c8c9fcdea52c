"""Transactions take effect only on commit, and not at all after a rollback."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.client import Outcome
from tests.unit.engine.amqp.recording import AmqpDriver, RecordingQueue, delivery, open_client, publish


def transactional_client() -> AmqpDriver:
    client = open_client()
    assert client.exchange(m.TxSelect()) == [m.TxSelectOk()]
    return client


def consume_and_deliver(client: AmqpDriver, messages: int) -> None:
    client.exchange(m.BasicConsume("q", "c"))
    client.broker.consumers[0].deliver([delivery(position) for position in range(messages)])
    client.output()


def test_publishes_wait_for_commit_and_commit_waits_for_confirms() -> None:
    client = transactional_client()
    client.receive(publish(1, b"one") + publish(1, b"two"))
    assert client.broker.calls_of("publish") == []
    assert client.exchange(m.TxCommit()) == []
    sent = client.broker.calls_of("publish")
    assert [(call[2], call[5]) for call in sent] == [(1, b"one"), (2, b"two")]
    channel = client.connection.channels[1]
    channel.on_acked(1, 1)
    assert client.methods() == []
    channel.on_acked(2, 2)
    assert client.methods() == [(1, m.TxCommitOk())]


def test_empty_commit_is_answered_immediately() -> None:
    assert transactional_client().exchange(m.TxCommit()) == [m.TxCommitOk()]


def test_input_after_commit_waits_and_belongs_to_the_next_transaction() -> None:
    client = transactional_client()
    client.receive(publish(1, b"one"))
    assert client.exchange(m.TxCommit(), publish(1, b"two"), m.TxCommit()) == []
    assert len(client.broker.calls_of("publish")) == 1
    client.connection.channels[1].on_acked(1, 1)
    assert client.methods() == [(1, m.TxCommitOk())]
    assert [call[2] for call in client.broker.calls_of("publish")] == [1, 2]
    client.connection.channels[1].on_acked(2, 2)
    assert client.methods() == [(1, m.TxCommitOk())]


def test_rollback_discards_publishes() -> None:
    client = transactional_client()
    client.receive(publish(1, b"one"))
    assert client.connection.memory > 0
    assert client.exchange(m.TxRollback()) == [m.TxRollbackOk()]
    assert client.connection.memory == 0
    assert client.exchange(m.TxCommit()) == [m.TxCommitOk()]
    assert client.broker.calls_of("publish") == []


def test_acks_are_deferred_until_commit() -> None:
    client = transactional_client()
    consume_and_deliver(client, 4)
    assert client.exchange(m.BasicAck(2, multiple=True), m.BasicReject(3, requeue=False)) == []
    assert client.broker.settled() == []
    assert client.exchange(m.TxCommit()) == [m.TxCommitOk()]
    assert client.broker.settled() == [
        ("c", 0, Outcome.ACK),
        ("c", 1, Outcome.ACK),
        ("c", 2, Outcome.REJECT),
    ]
    assert list(client.connection.channels[1].unacked) == [4]


def test_rollback_leaves_messages_unacked() -> None:
    client = transactional_client()
    consume_and_deliver(client, 2)
    assert client.exchange(m.BasicAck(1), m.TxRollback()) == [m.TxRollbackOk()]
    assert client.exchange(m.BasicAck(1), m.TxCommit()) == [m.TxCommitOk()]
    assert client.broker.settled() == [("c", 0, Outcome.ACK)]


def test_duplicate_ack_in_a_transaction_closes_the_channel() -> None:
    client = transactional_client()
    consume_and_deliver(client, 1)
    (close,) = client.exchange(m.BasicAck(1), m.BasicAck(1))
    assert isinstance(close, m.ChannelClose)
    assert close.reply_text == "PRECONDITION_FAILED - unknown delivery tag 1"


def test_acks_take_effect_only_after_publishes_are_confirmed() -> None:
    client = transactional_client()
    consume_and_deliver(client, 1)
    client.exchange(publish(1), m.BasicAck(1), m.TxCommit())
    assert client.broker.settled() == []
    client.connection.channels[1].on_acked(1, 1)
    assert client.broker.settled() == [("c", 0, Outcome.ACK)]


def test_rejected_publish_fails_the_commit() -> None:
    client = transactional_client()
    consume_and_deliver(client, 1)
    client.exchange(publish(1), publish(1), m.BasicAck(1), m.TxCommit())
    client.connection.channels[1].on_nacked(1, 1)
    client.connection.channels[1].on_acked(2, 2)
    assert client.methods() == [
        (1, m.ChannelClose(406, "PRECONDITION_FAILED - partial tx completion", 90, 20))
    ]
    assert client.broker.settled() == []


def test_recover_skips_deliveries_acked_in_the_transaction() -> None:
    client = transactional_client()
    consume_and_deliver(client, 3)
    assert client.exchange(m.BasicAck(2), m.BasicRecover(True)) == [m.BasicRecoverOk()]
    assert client.broker.settled() == [("c", 0, Outcome.NACK), ("c", 2, Outcome.NACK)]


def test_recover_async_is_not_answered() -> None:
    client = open_client()
    consume_and_deliver(client, 1)
    assert client.exchange(m.BasicRecoverAsync(True)) == []
    assert client.broker.settled() == [("c", 0, Outcome.NACK)]


def test_closing_the_channel_drops_the_transaction() -> None:
    client = transactional_client()
    consume_and_deliver(client, 1)
    client.receive(publish(1, b"12345"))
    client.exchange(m.BasicAck(1), m.ChannelClose(200, "", 0, 0))
    assert client.broker.calls_of("publish") == []
    assert client.broker.settled() == []
    assert client.connection.memory == 0


def test_message_is_not_routed_again_at_the_commit() -> None:
    client = transactional_client()
    client.broker.keep_routes = False
    client.receive(publish(1, b"x", exchange="logs", mandatory=True))
    client.broker.exchanges.discard("logs")
    client.receive(method_frame(1, m.TxCommit()))
    assert len(client.broker.calls_of("resolve")) == len(client.broker.calls_of("publish")) == 1
    client.connection.channels[1].on_acked(1, 1)
    assert client.methods() == [(1, m.TxCommitOk())]


def test_update_secret_is_acknowledged() -> None:
    client = open_client()
    assert client.exchange(m.ConnectionUpdateSecret(b"new", "because"), channel=0) == [
        m.ConnectionUpdateSecretOk()
    ]


def test_commit_waits_until_the_queue_has_committed_the_acks() -> None:
    client = transactional_client()
    consume_and_deliver(client, 2)
    waiters: list[Callable[[bool], None]] = []
    cast(RecordingQueue, client.broker.consumers[0].queue).settlement_waiters = waiters
    assert client.exchange(m.BasicAck(1), m.TxCommit()) == []
    waiters.pop()(True)
    assert client.methods() == [(1, m.TxCommitOk())]
    assert client.exchange(m.BasicAck(2), m.TxCommit()) == []
    waiters.pop()(False)
    [(_, close)] = client.methods()
    assert isinstance(close, m.ChannelClose)
    assert close.reply_code == 406


@pytest.mark.parametrize(
    ("methods", "outcome"),
    [((m.BasicAck(10, True), m.TxCommit()), Outcome.ACK), ((m.BasicRecoverAsync(True),), Outcome.NACK)],
)
def test_large_settlement_continues_in_later_slices(
    methods: tuple[m.Method, ...], outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.embedded.engine.core.amqp.channel.MAX_SETTLED_PER_STEP", 3)
    client = transactional_client()
    consume_and_deliver(client, 10)
    assert client.exchange(*methods, m.TxRollback()) == []
    assert len(client.broker.settled()) == 3
    while client.broker.slice.run_deferred():
        pass
    assert client.broker.settled() == [("c", position, outcome) for position in range(10)]
    assert client.methods()[-1] == (1, m.TxRollbackOk())
