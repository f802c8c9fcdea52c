import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError, no_queue, queue_locked
from brokers.embedded.engine.core.amqp.frames import method_frame
from tests.unit.engine.amqp.recording import delivery, open_client, publish


def channel_error(code: int, text: str, class_id: int, method_id: int) -> m.ChannelClose:
    return m.ChannelClose(code, text, class_id, method_id)


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        (m.ExchangeDeclare("e"), m.ExchangeDeclareOk()),
        (m.ExchangeDelete("e"), m.ExchangeDeleteOk()),
        (m.ExchangeBind("e", "f", "k"), m.ExchangeBindOk()),
        (m.ExchangeUnbind("e", "f", "k"), m.ExchangeUnbindOk()),
        (m.QueueDeclare("q"), m.QueueDeclareOk("q", 0, 0)),
        (m.QueueBind("q", "e", "k"), m.QueueBindOk()),
        (m.QueueUnbind("q", "e", "k"), m.QueueUnbindOk()),
        (m.QueuePurge("q"), m.QueuePurgeOk(0)),
        (m.QueueDelete("q"), m.QueueDeleteOk(0)),
    ],
)
def test_topology_methods_are_forwarded_to_the_broker(method: m.Method, answer: m.Method) -> None:
    client = open_client()
    assert client.exchange(method) == [answer]
    assert client.broker.calls == [("call", 1, method)]


@pytest.mark.parametrize(
    "method",
    [
        m.ExchangeDeclare("e", nowait=True),
        m.ExchangeDelete("e", nowait=True),
        m.ExchangeBind("e", "f", nowait=True),
        m.ExchangeUnbind("e", "f", nowait=True),
        m.QueueDeclare("q", nowait=True),
        m.QueueBind("q", "e", nowait=True),
        m.QueuePurge("q", nowait=True),
        m.QueueDelete("q", nowait=True),
        m.BasicConsume("q", "t", nowait=True),
        m.BasicCancel("t", nowait=True),
        m.ConfirmSelect(nowait=True),
    ],
)
def test_nowait_suppresses_the_reply(method: m.Method) -> None:
    client = open_client()
    assert client.exchange(method) == []
    assert client.exchange(m.QueueDeclare("next")) == [m.QueueDeclareOk("next")]


def test_channel_error_discards_input_until_close_ok() -> None:
    client = open_client(1, 2)
    client.broker.replies[m.QueueDeclare] = no_queue("x", "/")
    assert client.exchange(m.QueueDeclare("x", passive=True)) == [
        channel_error(404, "NOT_FOUND - no queue 'x' in vhost '/'", 50, 10)
    ]
    assert client.exchange(m.QueueDeclare("y"), publish(1), m.ChannelOpen()) == []
    assert client.broker.calls == [("call", 1, m.QueueDeclare("x", passive=True)), ("release", 1, [])]
    assert client.exchange(m.ChannelCloseOk()) == []
    assert client.exchange(m.ChannelOpen()) == [m.ChannelOpenOk()]
    assert client.exchange(m.QueueBind("q", "e"), channel=2) == [m.QueueBindOk()]


def test_error_closes_the_channel_even_with_nowait() -> None:
    client = open_client()
    client.broker.replies[m.QueueDelete] = queue_locked("x", "/")
    (close,) = client.exchange(m.QueueDelete("x", nowait=True))
    assert isinstance(close, m.ChannelClose)
    assert close.reply_code == 405


def test_connection_level_error_closes_the_connection() -> None:
    client = open_client()
    client.broker.replies[m.ExchangeDeclare] = AmqpError(503, "COMMAND_INVALID - unknown exchange type 'x'")
    assert client.exchange(m.ExchangeDeclare("e", "x")) == [
        m.ConnectionClose(503, "COMMAND_INVALID - unknown exchange type 'x'", 40, 10)
    ]
    assert client.broker.calls[-2:] == [("release", 1, []), ("closed",)]


def test_simultaneous_channel_close_is_handled() -> None:
    client = open_client()
    client.broker.replies[m.QueueDelete] = no_queue("x", "/")
    client.exchange(m.QueueDelete("x"))
    assert client.exchange(m.ChannelClose(200, "bye")) == [m.ChannelCloseOk()]
    assert client.exchange(m.ChannelCloseOk(), m.ChannelOpen()) == [m.ChannelOpenOk()]


def test_reopened_channel_starts_with_fresh_state() -> None:
    client = open_client()
    client.exchange(m.QueueDeclare("q"), m.ConfirmSelect(), m.BasicConsume("q", "t"))
    client.broker.consumers[0].deliver([delivery(4)])
    assert client.exchange(m.ChannelClose(200, "bye"))[-1] == m.ChannelCloseOk()
    assert client.broker.calls[-1] == ("release", 1, ["t"])
    client.exchange(m.ChannelOpen(), publish(1))
    assert client.broker.calls_of("publish")[0][2] == 0
    (close,) = client.exchange(m.QueuePurge(""))
    assert isinstance(close, m.ChannelClose)


def test_an_empty_queue_name_means_the_last_declared() -> None:
    client = open_client()
    client.exchange(m.QueueDeclare("", exclusive=True, nowait=True))
    client.exchange(
        m.QueueBind("", "e", ""),
        m.QueueBind("", "e", "k"),
        m.QueueUnbind("", "e", "k"),
        m.QueuePurge(""),
        m.BasicConsume("", "t"),
        m.BasicGet(""),
        m.QueueDelete(""),
    )
    name = "amq.gen-1"
    assert [call[2] for call in client.broker.calls[1:]] == [
        m.QueueBind(name, "e", name),
        m.QueueBind(name, "e", "k"),
        m.QueueUnbind(name, "e", "k"),
        m.QueuePurge(name),
        m.BasicConsume(name, "t"),
        m.BasicGet(name),
        m.QueueDelete(name),
    ]


@pytest.mark.parametrize(
    "method",
    [
        m.QueueBind("", "e"),
        m.QueueUnbind("", "e"),
        m.QueuePurge(""),
        m.QueueDelete(""),
        m.BasicConsume(""),
        m.BasicGet(""),
    ],
)
def test_empty_queue_name_is_not_found_when_no_queue_was_declared(method: m.Method) -> None:
    client = open_client()
    assert client.exchange(method) == [
        channel_error(404, "NOT_FOUND - no previously declared queue", method.class_id, method.method_id)
    ]
    assert client.broker.calls == [("release", 1, [])]


def test_busy_channel_does_not_block_other_channels() -> None:
    client = open_client(1, 2)
    client.broker.hold = True
    assert client.exchange(m.QueueDeclare("a"), m.QueueDeclare("b"), publish(1), m.BasicQos(0, 5)) == []
    assert client.broker.calls == [("call", 1, m.QueueDeclare("a"))]
    assert client.exchange(m.BasicQos(), channel=2) == [m.BasicQosOk()]
    client.receive(publish(2))
    assert [call[1] for call in client.broker.calls_of("publish")] == [2]

    client.broker.release_reply()
    assert client.wake_count == 1
    assert client.methods() == [(1, m.QueueDeclareOk("a"))]
    assert [call[1] for call in client.broker.calls_of("publish")] == [2]
    client.broker.release_reply()
    assert client.methods() == [(1, m.QueueDeclareOk("b")), (1, m.BasicQosOk())]
    assert [call[1] for call in client.broker.calls_of("publish")] == [2, 1]
    client.receive(publish(1))
    assert len(client.broker.calls_of("publish")) == 3


def test_connection_pauses_when_channel_backlog_exceeds_limit() -> None:
    client = open_client(max_backlog_bytes=12_000)
    client.broker.hold = True
    client.exchange(m.QueueDeclare("a"))
    client.receive(publish(1, bytes(9000)))
    assert not client.connection.is_paused
    client.receive(publish(1, bytes(9000)))
    assert client.connection.is_paused
    client.broker.release_reply()
    assert not client.connection.is_paused
    assert client.wake_count
    assert len(client.broker.calls_of("publish")) == 2


def test_driver_is_woken_to_resume_reading_even_without_output() -> None:
    client = open_client(max_backlog_bytes=10)
    client.broker.hold = True
    client.exchange(m.QueueDeclare("a", nowait=True), publish(1))
    assert client.connection.is_paused
    client.broker.release_reply()
    assert client.output() == b""
    assert client.wake_count


def test_backlog_is_dropped_when_the_channel_closes() -> None:
    client = open_client(max_backlog_bytes=10)
    client.broker.hold = True
    client.broker.replies[m.QueueDeclare] = no_queue("a", "/")
    client.exchange(m.QueueDeclare("a"), publish(1))
    assert client.connection.is_paused
    client.broker.release_reply()
    assert not client.connection.is_paused
    assert client.broker.calls_of("publish") == []


def test_error_in_backlog_closes_the_channel() -> None:
    client = open_client()
    client.broker.hold = True
    client.exchange(m.QueueDeclare("a"), m.BasicAck(5), m.QueueDeclare("b"))
    client.broker.release_reply()
    assert client.methods() == [
        (1, m.QueueDeclareOk("a")),
        (1, channel_error(406, "PRECONDITION_FAILED - unknown delivery tag 5", 60, 80)),
    ]
    assert client.broker.waiting == []


def test_replies_for_a_closed_channel_are_discarded() -> None:
    client = open_client(1, 2)
    client.broker.hold = True
    client.exchange(m.QueueDeclare("a"))
    client.exchange(m.BasicConsume("a", "t"), channel=2)
    client.connection.on_socket_closed()
    client.output()
    client.broker.release_reply()
    client.broker.release_reply()
    assert client.output() == b""
    assert client.broker.calls_of("release") == [("release", 1, []), ("release", 2, ["t"])]


def test_duplicate_broker_reply_raises_runtime_error() -> None:
    client = open_client()
    client.broker.hold = True
    client.exchange(m.QueueDeclare("a"))
    answer = client.broker.waiting[0]
    answer()
    with pytest.raises(RuntimeError, match="completed the same AMQP method twice"):
        answer()


def test_error_raised_by_broker_is_handled_like_an_error_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    client = open_client()

    def raise_not_found(*_: object) -> None:
        raise no_queue("x", "/")

    monkeypatch.setattr(client.broker, "call", raise_not_found)
    assert client.exchange(m.QueuePurge("x")) == [
        channel_error(404, "NOT_FOUND - no queue 'x' in vhost '/'", 50, 30)
    ]


def test_channel_flow_matches_rabbitmq() -> None:
    client = open_client()
    assert client.exchange(m.ChannelFlow(True)) == [m.ChannelFlowOk(True)]
    assert client.exchange(m.ChannelFlow(False)) == [
        m.ConnectionClose(540, "NOT_IMPLEMENTED - active=false", 20, 20)
    ]


def test_access_request_returns_a_ticket() -> None:
    assert open_client().exchange(m.AccessRequest()) == [m.AccessRequestOk(1)]


@pytest.mark.parametrize(
    ("before", "method", "code", "text"),
    [
        (m.ConfirmSelect(), m.TxSelect(), 406, "PRECONDITION_FAILED - cannot switch from confirm to tx mode"),
        (m.TxSelect(), m.ConfirmSelect(), 406, "PRECONDITION_FAILED - cannot switch from tx to confirm mode"),
        (m.BasicQos(), m.TxCommit(), 406, "PRECONDITION_FAILED - channel is not transactional"),
        (m.BasicQos(), m.TxRollback(), 406, "PRECONDITION_FAILED - channel is not transactional"),
    ],
)
def test_transactions_and_confirms_exclude_each_other(
    before: m.Method, method: m.Method, code: int, text: str
) -> None:
    client = open_client()
    client.exchange(before)
    assert client.exchange(method) == [channel_error(code, text, method.class_id, method.method_id)]


def test_methods_for_several_channels_in_one_read() -> None:
    client = open_client(1, 2, 3)
    client.receive(b"".join(method_frame(number, m.BasicQos()) for number in (3, 1, 2, 1)))
    assert [number for number, _ in client.methods()] == [3, 1, 2, 1]
