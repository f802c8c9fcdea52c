import sys
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp import unacked
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.amqp.errors import exclusive_use, no_queue
from brokers.embedded.engine.core.amqp.frames import method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from brokers.embedded.engine.core.client import Outcome
from tests.unit.engine.amqp.recording import (
    AmqpDriver,
    delivery,
    handshake,
    open_client,
    outstanding,
    publish,
    route,
)

ACK, REQUEUE, REJECT, UNSENT, NACK = Outcome


def client_with_consumers(*tags: str, no_ack: bool = False) -> tuple[AmqpDriver, list[Consumer]]:
    client = open_client()
    for tag in tags or ("t",):
        assert client.exchange(m.BasicConsume("q", tag, no_ack=no_ack)) == [m.BasicConsumeOk(tag)]
    return client, client.broker.consumers


def delivered(client: AmqpDriver) -> list[tuple[str, int]]:
    return [
        (method.consumer_tag, method.delivery_tag)
        for _, method in client.methods()
        if isinstance(method, m.BasicDeliver)
    ]


def unknown_tag(tag: int, class_id: int, method_id: int) -> m.ChannelClose:
    return m.ChannelClose(406, f"PRECONDITION_FAILED - unknown delivery tag {tag}", class_id, method_id)


def test_a_consumer_gets_messages_as_they_were_published() -> None:
    client, (consumer,) = client_with_consumers()
    header = encode_header(BasicProperties(message_id="1"), 2)
    consumer.deliver(
        [
            (40, False, route("logs", "a"), header, b"ab"),
            (41, True, route("logs", "a"), header, b"cd"),
            (42, False, route("logs", "long"), header, b"cd"),
            (43, False, route("", "q"), encode_header(BasicProperties(), 0), b""),
        ]
    )
    assert client.wake_count == 1
    frames = client.frames()
    assert [m.decode_method(payload) for kind, _, payload in frames if kind == 1] == [
        m.BasicDeliver("t", 1, False, "logs", "a"),
        m.BasicDeliver("t", 2, True, "logs", "a"),
        m.BasicDeliver("t", 3, False, "logs", "long"),
        m.BasicDeliver("t", 4, False, "", "q"),
    ]
    assert [(kind, payload) for kind, _, payload in frames if kind != 1] == [
        (2, header), (3, b"ab"), (2, header), (3, b"cd"), (2, header), (3, b"cd"),
        (2, encode_header(BasicProperties(), 0)),
    ]  # fmt: skip
    assert consumer.unsettled == 4
    assert outstanding(consumer) == [40, 41, 42, 43]
    assert client.connection.counts.deliver == 4


@pytest.mark.parametrize("size", [1, 4087, 4088, 4089, 8192, 8193, 20_000])
def test_bodies_are_split_at_the_negotiated_frame_max(size: int) -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 0))
    client.exchange(m.BasicConsume("q", "t"))
    body = bytes(n % 251 for n in range(size))
    client.broker.consumers[0].deliver([delivery(0, body), delivery(1, body), delivery(2, b"x")])
    frames = client.frames()
    assert all(len(payload) <= 4088 for _, _, payload in frames)
    assert b"".join(payload for kind, _, payload in frames if kind == 3) == body + body + b"x"
    assert [m.decode_method(p).delivery_tag for kind, _, p in frames if kind == 1] == [1, 2, 3]  # type: ignore[attr-defined]  # all are basic.deliver


def test_server_generates_consumer_tag_when_client_sends_none() -> None:
    client = open_client()
    assert client.exchange(m.BasicConsume("q"), m.BasicConsume("q")) == [
        m.BasicConsumeOk("amq.ctag-token1"),
        m.BasicConsumeOk("amq.ctag-token2"),
    ]
    assert client.broker.calls[0] == ("consume", 1, m.BasicConsume("q", "amq.ctag-token1"))


def test_duplicate_consumer_tag_is_rejected() -> None:
    client, _ = client_with_consumers()
    assert client.exchange(m.BasicConsume("q", "t")) == [
        m.ConnectionClose(530, "NOT_ALLOWED - attempt to reuse consumer tag 't'", 60, 20)
    ]


def test_max_consumers_per_channel_is_enforced() -> None:
    client = open_client(max_consumers=1)
    client.exchange(m.BasicConsume("q", "t"))
    assert client.exchange(m.BasicConsume("q", "u")) == [
        m.ConnectionClose(530, "NOT_ALLOWED - reached maximum (1) of consumers per channel", 60, 20)
    ]


def test_rejected_consumer_is_not_registered() -> None:
    client = open_client()
    client.broker.replies[m.BasicConsume] = exclusive_use("q", "/")
    assert client.exchange(m.BasicConsume("q", "t", exclusive=True)) == [
        m.ChannelClose(403, "ACCESS_REFUSED - queue 'q' in vhost '/' in exclusive use", 60, 20)
    ]
    assert client.broker.calls[-1] == ("release", 1, [])


def test_consume_options_are_stored_on_the_consumer() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "t", no_ack=True, exclusive=True, arguments={"x-priority": 5}))
    (consumer,) = client.broker.consumers
    assert consumer.no_ack is True
    assert consumer.exclusive is True
    assert consumer.arguments == {"x-priority": 5}
    assert consumer.handle is None


def test_deliveries_are_held_until_consume_ok_is_sent() -> None:
    client = open_client()
    client.broker.hold = True
    client.exchange(m.BasicConsume("q", "t"))
    (consumer,) = client.broker.consumers
    consumer.deliver([delivery(0)])
    assert client.output() == b""
    assert outstanding(consumer) == [0]
    client.broker.release_reply()
    assert [type(method) for _, method in client.methods()] == [m.BasicConsumeOk, m.BasicDeliver]


@pytest.mark.parametrize(
    ("sent", "settled"),
    [
        ([m.BasicAck(2)], [(11, ACK)]),
        ([m.BasicAck(3, True)], [(10, ACK), (11, ACK), (12, ACK)]),
        ([m.BasicAck(0, True)], [(10, ACK), (11, ACK), (12, ACK), (13, ACK), (14, ACK)]),
        ([m.BasicAck(2), m.BasicAck(4, True)], [(11, ACK), (10, ACK), (12, ACK), (13, ACK)]),
        ([m.BasicAck(5), m.BasicAck(1)], [(14, ACK), (10, ACK)]),
        ([m.BasicNack(2, True, True)], [(10, NACK), (11, NACK)]),
        ([m.BasicNack(2, False, False)], [(11, REJECT)]),
        ([m.BasicNack(0, True, False)], [(n, REJECT) for n in range(10, 15)]),
        ([m.BasicReject(3, True)], [(12, REQUEUE)]),
        ([m.BasicReject(3, False)], [(12, REJECT)]),
        ([m.BasicRecoverAsync(True)], [(n, NACK) for n in range(10, 15)]),
        ([m.BasicAck(1), m.BasicReject(2, False), m.BasicAck(3)], [(10, ACK), (11, REJECT), (12, ACK)]),
    ],
)
def test_settlement_maps_delivery_tags_to_queue_positions(
    sent: list[m.Method], settled: list[tuple[int, Outcome]]
) -> None:
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(position) for position in range(10, 15)])
    client.output()
    assert client.exchange(*sent) == []
    assert client.broker.settled() == [("t", position, outcome) for position, outcome in settled]
    assert consumer.unsettled == 5 - len(settled)
    assert outstanding(consumer) == [n for n in range(10, 15) if n not in dict(settled)]
    assert client.connection.counts.ack == sum(outcome is ACK for _, outcome in settled)


@pytest.mark.parametrize("single_read", [True, False])
@pytest.mark.parametrize(
    ("sent", "bad_tag"),
    [
        ([m.BasicAck(1), m.BasicAck(1)], 1),
        ([m.BasicAck(9)], 9),
        ([m.BasicAck(0)], 0),
        ([m.BasicAck(9, True)], 9),
        ([m.BasicAck(2, True), m.BasicAck(1, True)], 1),
        ([m.BasicReject(7)], 7),
        ([m.BasicNack(3, True), m.BasicNack(3)], 3),
        ([m.BasicAck(2**64 - 1, True)], 2**64 - 1),
    ],
)
def test_an_unknown_delivery_tag_closes_the_channel(
    sent: list[m.Method], bad_tag: int, single_read: bool
) -> None:
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(0), delivery(1), delivery(2)])
    client.output()
    if single_read:
        client.receive(b"".join(method_frame(1, method) for method in sent))
    else:
        for method in sent:
            client.receive(method_frame(1, method))
    assert client.methods() == [(1, unknown_tag(bad_tag, 60, sent[-1].method_id))]
    release = client.broker.calls[-1]
    assert release == ("release", 1, ["t"])


def test_acks_are_settled_before_the_error_that_follows_them(monkeypatch: pytest.MonkeyPatch) -> None:
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(0), delivery(1)])
    settled_at_release: list[int] = []

    def record_release(channel: Channel, consumers: Sequence[Consumer]) -> None:
        settled_at_release.append(len(client.broker.settled()))

    monkeypatch.setattr(client.broker, "release", record_release)
    client.receive(method_frame(1, m.BasicAck(1)) + publish(1, exchange="nope"))
    assert settled_at_release == [1]


def test_ack_all_is_accepted_when_nothing_is_unacked() -> None:
    client = open_client()
    assert client.exchange(m.BasicAck(0, True)) == []
    assert client.exchange(m.BasicQos()) == [m.BasicQosOk()]


def test_no_ack_deliveries_use_tags_but_are_not_tracked() -> None:
    client, (consumer,) = client_with_consumers(no_ack=True)
    consumer.deliver([delivery(0), delivery(1)])
    assert delivered(client) == [("t", 1), ("t", 2)]
    assert consumer.unsettled == 0
    assert outstanding(consumer) == []
    assert client.exchange(m.BasicAck(1)) == [unknown_tag(1, 60, 80)]


def test_delivery_tags_are_per_channel_and_multiple_ack_spans_consumers() -> None:
    client, (first, second) = client_with_consumers("one", "two")
    first.deliver([delivery(0), delivery(1)])
    second.deliver([delivery(0)])
    first.deliver([delivery(2)])
    assert delivered(client) == [("one", 1), ("one", 2), ("two", 3), ("one", 4)]
    client.exchange(m.BasicAck(3, True))
    assert client.broker.settled() == [("one", 0, ACK), ("one", 1, ACK), ("two", 0, ACK)]
    assert first.unsettled == 1
    assert second.unsettled == 0


@pytest.mark.parametrize(
    ("method", "outcome"),
    [
        (m.BasicAck(10, True), ACK),
        (m.BasicNack(0, True, False), REJECT),
        (m.BasicRecoverAsync(True), NACK),
    ],
)
def test_large_settlement_continues_in_later_slices_and_precedes_the_close(
    method: m.Method, outcome: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unacked, "MAX_SETTLED_PER_STEP", 3)
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(position) for position in range(10)])
    client.output()
    client.receive(method_frame(1, method) + method_frame(0, m.ConnectionClose()))
    assert len(client.broker.settled()) == 3
    assert client.connection.is_running
    while client.broker.slice.run_deferred():
        pass
    assert client.broker.settled() == [("t", position, outcome) for position in range(10)]
    assert not client.connection.is_running


def test_recover_requeues_all_deliveries_and_replies() -> None:
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(0), delivery(1)])
    client.output()
    assert client.exchange(m.BasicRecover(True)) == [m.BasicRecoverOk()]
    assert client.broker.settled() == [("t", 0, NACK), ("t", 1, NACK)]
    consumer.deliver([delivery(0, redelivered=True)])
    client.exchange(m.BasicAck(3, True))
    assert client.broker.settled()[-1] == ("t", 0, ACK)


@pytest.mark.parametrize("method", [m.BasicRecover(False), m.BasicRecoverAsync(False)])
def test_recover_without_requeue_is_not_implemented(method: m.Method) -> None:
    assert open_client().exchange(method) == [
        m.ConnectionClose(540, "NOT_IMPLEMENTED - requeue=false", 60, method.method_id)
    ]


def test_client_cancel_stops_deliveries_and_keeps_unacked_ones() -> None:
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(0)])
    client.output()
    assert client.exchange(m.BasicCancel("t")) == [m.BasicCancelOk("t")]
    assert client.broker.calls_of("cancel") == [("cancel", "t")]
    consumer.deliver([delivery(1)])
    assert client.output() == b""
    client.exchange(m.BasicAck(1))
    assert client.broker.settled() == [("t", 1, UNSENT), ("t", 0, ACK)]
    assert client.exchange(m.BasicConsume("q", "t")) == [m.BasicConsumeOk("t")]


def test_a_suspended_connection_returns_deliveries_without_holding_their_content() -> None:
    client, (consumer,) = client_with_consumers(no_ack=True)
    client.connection.suspend_deliveries()
    body = bytes(1 << 20)
    references = sys.getrefcount(body)
    consumer.deliver([(*delivery(3)[:4], body)])
    assert sys.getrefcount(body) == references
    assert client.output() == b""
    client.connection.on_socket_closed()
    assert client.broker.settled() == [("t", 3, UNSENT)]


def test_a_cancel_on_a_suspended_connection_returns_the_buffered_deliveries() -> None:
    client, (consumer,) = client_with_consumers()
    client.connection.suspend_deliveries()
    consumer.deliver([delivery(3)])
    client.exchange(m.BasicCancel("t"))
    assert client.broker.settled() == [("t", 3, UNSENT)]


def test_a_revoked_consumer_of_a_suspended_connection_returns_the_buffered_deliveries() -> None:
    client, (consumer,) = client_with_consumers()
    client.connection.suspend_deliveries()
    consumer.deliver([delivery(3)])
    consumer.on_revoked()
    assert client.broker.settled() == [("t", 3, UNSENT)]


def test_a_suspension_frees_the_deliveries_that_precede_consume_ok() -> None:
    client, (consumer,) = client_with_consumers()
    body = bytes(1 << 20)
    references = sys.getrefcount(body)
    consumer.buffered.append((*delivery(3)[:4], body))
    client.connection.suspend_deliveries()
    assert sys.getrefcount(body) == references
    assert client.output() == b""
    client.connection.on_socket_closed()
    assert client.broker.settled() == [("t", 3, UNSENT)]


def test_canceling_an_unknown_consumer_succeeds() -> None:
    client = open_client()
    assert client.exchange(m.BasicCancel("nobody")) == [m.BasicCancelOk("nobody")]
    assert client.broker.calls == []


def test_broker_cancel_notifies_the_client_once() -> None:
    client, (consumer,) = client_with_consumers()
    consumer.deliver([delivery(0)])
    client.output()
    channel = client.connection.channels[1]
    channel.cancelled_by_broker(consumer)
    channel.cancelled_by_broker(consumer)
    assert client.methods() == [(1, m.BasicCancel("t", True))]
    assert client.exchange(m.BasicCancelOk("t"), m.BasicAck(1)) == []
    client.exchange(m.ChannelClose())
    assert client.broker.calls_of("release") == [("release", 1, [])]


def test_broker_cancel_is_not_sent_without_consumer_cancel_notify() -> None:
    client = AmqpDriver()
    client.receive(handshake(m.ConnectionStartOk({}, "PLAIN", b"\0guest\0guest", "en_US")))
    client.receive(method_frame(1, m.ChannelOpen()) + method_frame(1, m.BasicConsume("q", "t")))
    client.output()
    client.connection.channels[1].cancelled_by_broker(client.broker.consumers[0])
    assert client.output() == b""
    assert client.connection.channels[1].consumers == {}


def test_release_includes_all_consumers_with_unacked_deliveries() -> None:
    client, (first, _) = client_with_consumers("one", "two")
    first.deliver([delivery(0)])
    client.exchange(m.BasicCancel("one"))
    client.broker.ready = [delivery(5), delivery(6)]
    client.exchange(m.BasicGet("q"), m.BasicGet("q"), m.BasicAck(3))
    client.exchange(m.ChannelClose())
    assert client.broker.calls_of("release") == [("release", 1, ["two", "one", ""])]
    first.deliver([delivery(9)])
    assert client.output() == b""
    assert outstanding(first) == []


def test_get_returns_a_message_or_get_empty() -> None:
    client = open_client()
    client.broker.ready = [delivery(7, b"body", redelivered=True), delivery(8)]
    client.receive(method_frame(1, m.BasicGet("q")))
    frames = client.frames()
    assert m.decode_method(frames[0][2]) == m.BasicGetOk(1, True, "", "q", 1)
    assert frames[2] == (3, 1, b"body")
    assert client.exchange(m.BasicGet("q", no_ack=True)) == [m.BasicGetOk(2, False, "", "q", 0)]
    assert client.exchange(m.BasicGet("q")) == [m.BasicGetEmpty()]
    assert client.broker.settled() == [("", 8, ACK)]
    assert client.exchange(m.BasicAck(1)) == []
    assert client.broker.settled() == [("", 8, ACK), ("", 7, ACK)]
    assert client.exchange(m.BasicAck(2)) == [unknown_tag(2, 60, 80)]


def test_get_from_missing_queue_closes_the_channel() -> None:
    client = open_client()
    client.broker.replies[m.BasicGet] = no_queue("q", "/")
    assert client.exchange(m.BasicGet("q")) == [
        m.ChannelClose(404, "NOT_FOUND - no queue 'q' in vhost '/'", 60, 70)
    ]


def test_get_result_is_returned_unsent_when_channel_has_closed() -> None:
    client = open_client()
    client.broker.hold = True
    client.broker.ready = [delivery(7)]
    client.exchange(m.BasicGet("q"))
    client.connection.on_socket_closed()
    client.broker.release_reply()
    assert client.broker.settled() == [("", 7, UNSENT)]


def test_prefetch_applies_only_to_later_consumers() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "a"), m.BasicQos(0, 5), m.BasicConsume("q", "b"), m.BasicQos(0, 0))
    client.exchange(m.BasicConsume("q", "c"))
    assert [consumer.prefetch for consumer in client.broker.consumers] == [0, 5, 0]


def test_prefetch_by_size_is_not_implemented() -> None:
    assert open_client().exchange(m.BasicQos(100, 0)) == [
        m.ConnectionClose(540, "NOT_IMPLEMENTED - prefetch_size!=0 (100)", 60, 10)
    ]


def test_queue_delete_ok_is_sent_before_consumer_cancel() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "t"))
    client.broker.hold = True
    client.receive(method_frame(1, m.QueueDelete("q")))
    (consumer,) = client.broker.consumers
    client.connection.channels[1].cancelled_by_broker(consumer)
    assert client.methods() == []
    client.broker.release_reply()
    assert [method for _, method in client.methods()] == [m.QueueDeleteOk(0), m.BasicCancel("t", True)]


def test_deliveries_over_global_prefetch_are_returned_and_acks_free_capacity() -> None:
    client = open_client()
    client.exchange(m.BasicQos(0, 3, True), m.BasicConsume("q", "one"), m.BasicConsume("q", "two"))
    first, second = client.broker.consumers
    queue = client.broker.queue("q")
    assert first.prefetch == 3
    assert second.prefetch == 3
    first.deliver([delivery(0), delivery(1)])
    second.deliver([delivery(2), delivery(3), delivery(4)])
    assert delivered(client) == [("one", 1), ("one", 2), ("two", 3)]
    assert client.broker.settled() == [("two", 3, UNSENT), ("two", 4, UNSENT)]
    assert outstanding(first) == [0, 1]
    assert outstanding(second) == [2]
    assert first.unsettled == 2
    assert second.unsettled == 1
    queue.ack_limits()
    client.receive(method_frame(1, m.BasicAck(1)))
    assert queue.promises == [("two", 0), ("two", 1)]
    second.deliver([delivery(3)])
    assert delivered(client) == [("two", 4)]


def test_queue_receives_the_lower_of_global_and_consumer_prefetch() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "free"), m.BasicQos(0, 3, False), m.BasicConsume("q", "own"))
    for limit in (2, 5, 0):
        client.receive(method_frame(1, m.BasicQos(0, limit, True)))
    assert client.broker.queue("q").limits == [("free", 2), ("own", 2), ("free", 5), ("own", 3), ("free", 0)]


@pytest.mark.parametrize(("product", "limits"), [("py-amqp", [("t", 5)]), ("Pika", [])])
def test_only_celerys_client_changes_the_prefetch_of_a_running_consumer(
    product: str, limits: list[tuple[str, int]]
) -> None:
    client = open_client()
    client.connection.client_properties = {"product": product}
    client.exchange(m.BasicQos(0, 1), m.BasicConsume("q", "t"), m.BasicQos(0, 5))
    assert client.broker.queue("q").limits == limits


def test_global_prefetch_can_be_changed_and_removed() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "t"), m.BasicQos(0, 2, True))
    (consumer,) = client.broker.consumers
    queue = client.broker.queue("q")
    consumer.deliver([delivery(n) for n in range(6)])
    assert delivered(client) == [("t", 1), ("t", 2)]
    queue.ack_limits()
    client.receive(method_frame(1, m.BasicQos(0, 3, True)))
    consumer.deliver([delivery(2)])
    assert delivered(client) == [("t", 3)]
    client.receive(method_frame(1, m.BasicQos(0, 0, True)))
    assert queue.limits == [("t", 2), ("t", 3), ("t", 0)]
    consumer.deliver([delivery(n) for n in range(3, 7)])
    assert delivered(client) == [("t", 4), ("t", 5), ("t", 6), ("t", 7)]


def test_late_delivery_is_returned_after_older_ones_to_preserve_order() -> None:
    client = open_client()
    client.exchange(m.BasicQos(0, 1, True), m.BasicConsume("q", "t"))
    (consumer,) = client.broker.consumers
    consumer.deliver([delivery(0), delivery(1)])
    client.receive(method_frame(1, m.BasicAck(1)))
    consumer.deliver([delivery(2)])
    assert client.broker.settled() == [("t", 1, UNSENT), ("t", 0, ACK), ("t", 2, UNSENT)]
    client.broker.queue("q").ack_limits()
    consumer.deliver([delivery(1)])
    assert delivered(client) == [("t", 1), ("t", 2)]


def test_new_consumer_prefetch_is_the_lower_of_both_limits() -> None:
    client = open_client()
    client.exchange(m.BasicQos(0, 5), m.BasicQos(0, 3, True), m.BasicConsume("q", "a"))
    client.exchange(m.BasicQos(0, 2), m.BasicConsume("q", "b"))
    assert [consumer.prefetch for consumer in client.broker.consumers] == [3, 2]


def test_global_prefetch_excludes_gets_and_no_ack_consumers() -> None:
    client = open_client()
    client.broker.ready = [delivery(90), delivery(91)]
    client.exchange(m.BasicQos(0, 1, True), m.BasicGet("q"), m.BasicGet("q"))
    client.exchange(m.BasicConsume("q", "free", no_ack=True), m.BasicConsume("q", "held"))
    free, held = client.broker.consumers
    free.deliver([delivery(0), delivery(1)])
    held.deliver([delivery(2), delivery(3)])
    assert delivered(client) == [("free", 3), ("free", 4), ("held", 5)]
    queue = client.broker.queue("q")
    queue.ack_limits()
    client.exchange(m.BasicAck(1), m.BasicAck(2, True))
    assert queue.limits == []
    client.receive(method_frame(1, m.BasicAck(5)))
    assert queue.limits == [("held", 1)]


def test_multiple_ack_of_gets_frees_no_global_prefetch_capacity() -> None:
    client = open_client()
    client.broker.ready = [delivery(90), delivery(91), delivery(92)]
    client.exchange(m.BasicQos(0, 1, True), *[m.BasicGet("q")] * 3, m.BasicConsume("q", "t"))
    (consumer,) = client.broker.consumers
    consumer.deliver([delivery(0), delivery(1)])
    assert delivered(client) == [("t", 4)]
    queue = client.broker.queue("q")
    queue.ack_limits()
    client.receive(method_frame(1, m.BasicAck(2, True)) + method_frame(1, m.BasicAck(3)))
    assert queue.limits == []
    client.receive(method_frame(1, m.BasicAck(4)))
    assert queue.limits == [("t", 1)]


def test_no_ack_consumers_are_blocked_while_global_prefetch_is_exhausted() -> None:
    client = open_client()
    client.exchange(m.BasicQos(0, 1, True), m.BasicConsume("q", "held"))
    client.exchange(m.BasicConsume("q", "free", no_ack=True))
    held, free = client.broker.consumers
    held.deliver([delivery(0)])
    free.deliver([delivery(1), delivery(2)])
    assert delivered(client) == [("held", 1)]
    assert client.broker.settled() == [("free", 1, UNSENT), ("free", 2, UNSENT)]
    client.broker.queue("q").ack_limits()
    client.receive(method_frame(1, m.BasicAck(1)))
    free.deliver([delivery(1)])
    client.broker.queue("q").ack_limits()
    free.deliver([delivery(2), delivery(3)])
    assert delivered(client) == [("free", 2), ("free", 3), ("free", 4)]


def test_non_destructive_reader_does_not_share_global_prefetch() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "reader"), m.BasicConsume("q", "t"))
    reader, consumer = client.broker.consumers
    reader.uses_shared_prefetch = False
    client.exchange(m.BasicQos(0, 2, True))
    assert reader.prefetch == 2
    assert consumer.prefetch == 2
    consumer.deliver([delivery(0), delivery(1)])
    reader.deliver([delivery(0), delivery(1)])
    assert delivered(client) == [("t", 1), ("t", 2), ("reader", 3), ("reader", 4)]
    assert client.broker.settled() == []


def test_held_deliveries_are_returned_unsent_when_the_channel_closes() -> None:
    client = open_client()
    client.broker.hold = True
    client.exchange(m.BasicConsume("q", "t"))
    (consumer,) = client.broker.consumers
    consumer.deliver([delivery(0), delivery(1)])
    client.connection.on_socket_closed()
    assert client.broker.settled() == [("t", 0, UNSENT), ("t", 1, UNSENT)]


def test_no_ack_delivery_is_settled_when_it_is_sent() -> None:
    client = open_client()
    client.broker.hold = True
    client.exchange(m.BasicConsume("q", "t", no_ack=True))
    (consumer,) = client.broker.consumers
    consumer.deliver([delivery(0), delivery(1)])
    assert client.broker.settled() == []
    client.broker.release_reply()
    assert client.broker.settled() == [("t", 0, ACK), ("t", 1, ACK)]


def test_credit_of_canceled_consumer_is_reassigned() -> None:
    client = open_client()
    client.exchange(m.BasicQos(0, 1, True), m.BasicConsume("q", "one"), m.BasicConsume("q", "two"))
    first, second = client.broker.consumers
    queue = client.broker.queue("q")
    first.deliver([delivery(0)])
    second.deliver([delivery(1)])
    first.deliver([delivery(2)])
    queue.ack_limits()
    client.receive(method_frame(1, m.BasicAck(1)))
    assert queue.promises[2:] == [("two", 1)]
    client.exchange(m.BasicCancel("two"))
    assert queue.limits == [("one", 1)]


@pytest.mark.slow
@given(st.data())
def test_settlement_matches_a_reference_model(data: st.DataObject) -> None:
    client, consumers = client_with_consumers("one", "two")
    model: dict[int, tuple[str, int]] = {}
    expected: list[tuple[str, int, Outcome]] = []
    position = tag = 0
    for _ in range(data.draw(st.integers(1, 30))):
        if data.draw(st.booleans()):
            consumer = data.draw(st.sampled_from(consumers))
            batch = data.draw(st.integers(1, 5))
            consumer.deliver([delivery(position + n) for n in range(batch)])
            for _ in range(batch):
                tag += 1
                model[tag] = (consumer.tag, position)
                position += 1
        elif model:
            chosen = data.draw(st.sampled_from(sorted(model)))
            multiple = data.draw(st.booleans())
            client.exchange(m.BasicAck(chosen, multiple))
            tags = [held for held in model if held <= chosen] if multiple else [chosen]
            expected += [(*model.pop(held), ACK) for held in tags]
    assert sorted(client.broker.settled()) == sorted(expected)
    for consumer in consumers:
        remaining = [place for name, place in model.values() if name == consumer.tag]
        assert outstanding(consumer) == remaining
        assert consumer.unsettled == len(remaining)
