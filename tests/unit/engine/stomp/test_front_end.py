"""The STOMP state machine on a recording broker."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from functools import partial

import pytest

from brokers.embedded.engine import __version__
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.errors import AuthorizationPending
from brokers.embedded.engine.core.client import Outcome
from brokers.embedded.engine.core.pacing import TIME_SLICE_S
from brokers.embedded.engine.core.stomp import front_end
from tests.unit.engine.amqp.recording import RecordingBroker, delivery
from tests.unit.engine.stomp.client import StompDriver, connected, frame

send = partial(frame, "SEND", destination="/amq/queue/q")
BEGIN = frame("BEGIN", transaction="t")
COMMIT = frame("COMMIT", transaction="t", receipt="commit")


def subscribe(client: StompDriver, name: str, ack: str, *positions: int) -> list[str]:
    """Subscribe, deliver the messages at ``positions``, and return their IDs."""
    client.exchange(frame("SUBSCRIBE", destination="/amq/queue/q", id=name, ack=ack))
    client.broker.consumers[-1].deliver([delivery(position) for position in positions])
    return [message.headers["ack"] for message in client.exchange()]


def test_negotiation() -> None:
    client = StompDriver(hides_server_info=True)
    (reply,) = client.exchange(frame("STOMP", accept_version="1.0,1.1,2.0", heart_beat="10,4000"))
    assert reply.headers == {"version": "1.1", "session": "session-token1", "heart-beat": "4000,1000"}
    assert client.connection.protocol == "STOMP 1.1"


def test_server_header_names_the_real_product() -> None:
    (reply,) = StompDriver().exchange(frame("STOMP", accept_version="1.2"))
    assert reply.headers["server"] == f"mqconsole/{__version__} (compatible with RabbitMQ)"


@pytest.mark.parametrize(
    ("data", "detail"),
    [
        (frame("CONNECT", login="guest"), "Access refused for user 'guest'"),
        (frame("CONNECT", host="other"), "Virtual host 'other' access denied"),
        (frame("CONNECT", accept_version="2.0"), "Supported versions"),
        (frame("CONNECT", heart_beat="1"), "'heart-beat' must be"),
        (send(), "You must log in"),
        (b"CONNECT\ncontent-length:70000\n\n", "limit of 65536 bytes"),
    ],
)
def test_refused_login(data: bytes, detail: str) -> None:
    client = StompDriver()
    (reply,) = client.exchange(data, send())
    assert detail in reply.body.decode()
    assert client.connection.is_closed is True
    assert client.published() == []
    assert client.broker.memory.used == 0


def test_implicit_connect() -> None:
    client = StompDriver(has_implicit_connect=True)
    assert client.replies(frame("BEGIN", transaction="t", receipt="1")) == ["RECEIPT 1"]


@pytest.mark.parametrize(("is_enabled", "user"), [(True, "CN=a"), (False, "guest")])
def test_certificate_login(is_enabled: bool, user: str) -> None:
    client = StompDriver(has_certificate_login=is_enabled)
    client.connection.certificate_user = "CN=a"
    client.exchange(frame("CONNECT"))
    assert client.broker.calls[0] == ("authenticate", user)
    assert (client.connection.mechanism == "EXTERNAL") == is_enabled


def test_heartbeats() -> None:
    client = StompDriver()
    client.exchange(frame("CONNECT", accept_version="1.2", heart_beat="3000,2000"))
    client.connection.tick(1.0)
    assert client.connection.take_output() == [b"\n"]
    client.connection.receive(b"\n", 5.0)
    client.connection.tick(13.9)
    assert client.connection.is_running
    client.connection.tick(14.0)
    assert "missed heartbeats" in client.connection.reason


def test_receipts_follow_confirms_in_order() -> None:
    client = connected()
    assert (
        client.replies(send(receipt="a"), send(), send(receipt="b"), frame("DISCONNECT", receipt="c")) == []
    )
    channel = client.connection.channel
    channel.on_acked(2, 3)
    assert client.replies() == []
    channel.on_acked(1, 1)
    assert client.replies() == ["RECEIPT a", "RECEIPT b", "RECEIPT c"]
    assert client.connection.is_closed


def test_rejected_message_gets_an_error_and_ends_the_receipts() -> None:
    client = connected()
    client.exchange(send(receipt="a"), send(receipt="b"), send(receipt="c"))
    client.connection.channel.on_acked(3, 3)
    client.connection.channel.on_nacked(2, 2)
    client.connection.channel.on_acked(1, 1)
    assert client.replies() == ["RECEIPT a", "ERROR Message rejected b"]
    assert client.connection.is_closed


def test_rejected_message_without_receipt_fails_only_the_disconnect() -> None:
    client = connected()
    client.exchange(send(), send(receipt="a"))
    client.connection.channel.on_nacked(1, 1)
    client.connection.channel.on_acked(2, 2)
    assert client.replies(frame("DISCONNECT", receipt="b")) == ["RECEIPT a", "ERROR Message rejected b"]


def test_unconfirmed_messages_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(front_end, "MAX_UNCONFIRMED", 2)
    client = connected()
    client.exchange(send() * 3)
    assert len(client.published()) == 2
    assert client.connection.is_paused is True
    client.connection.channel.on_acked(1, 2)
    assert len(client.published()) == 3


def test_alarm_holds_a_message_until_it_ends() -> None:
    client = connected()
    client.broker.flow.hold("low on memory")
    client.exchange(send(b"1"), send(b"2"))
    assert client.published() == []
    assert client.connection.alarm == "low on memory"
    client.broker.flow.release(1)
    assert client.published() == [b"1", b"2"]


def test_subscriptions_overtake_a_blocked_message_but_transactions_do_not() -> None:
    client = connected()
    client.broker.flow.hold("low on memory")
    subscribe = frame("SUBSCRIBE", destination="/amq/queue/q", id="s", receipt="s")
    unsubscribe = frame("UNSUBSCRIBE", id="s", receipt="u")
    third = send(b"3")
    assert client.replies(send(b"1"), subscribe, send(b"2"), unsubscribe, third[:9]) == [
        "RECEIPT s",
        "RECEIPT u",
    ]
    assert client.published() == []
    assert client.connection.is_paused is False
    client.broker.flow.release(1)
    assert client.published() == [b"1", b"2"]
    client.broker.flow.hold("low on memory")
    assert client.replies(third[9:], frame("BEGIN", transaction="t", receipt="t")) == []
    assert client.connection.is_paused
    client.broker.flow.release(1)
    assert client.replies() == ["RECEIPT t"]
    assert client.published() == [b"1", b"2", b"3"]


def test_message_waits_for_the_http_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    client = connected()
    retries: list[Callable[[], None]] = []

    def resolve(channel: Channel, route: bytes) -> RecordingBroker:
        if not retries:
            raise AuthorizationPending(retries.append)
        return client.broker

    monkeypatch.setattr(client.broker, "resolve", resolve)
    client.exchange(send(b"1"), send(b"2"))
    assert client.published() == []
    retries[0]()
    assert client.published() == [b"1", b"2"]


def test_partial_frame_is_accounted_and_not_scanned_again() -> None:
    client = connected()
    client.exchange(b"SEND\ndestination:q\n\n")
    for _ in range(100):
        client.exchange(b"x" * 1000)
        assert not client.connection._read_buffer
    assert client.broker.memory.used > 100_000
    client.exchange(b"\0")
    assert client.published() == [b"x" * 100_000]
    assert client.broker.memory.used == 0


def test_invalid_request_leaves_the_connection_open() -> None:
    replies = connected().replies(frame("SEND", receipt="a"), frame("BEGIN", transaction="t", receipt="b"))
    assert replies == ["ERROR Missing destination a", "RECEIPT b"]


def test_durable_subscription() -> None:
    client = connected()
    durable = {"id": "s", "ack": "client", "durable": "true", "auto_delete": "false"}
    client.exchange(frame("SUBSCRIBE", b"", destination="/topic/a", x_expires=5, prefetch_count=7, **durable))
    client.exchange(frame("UNSUBSCRIBE", b"", **durable))
    queue = "stomp-subscription-HNMmuW_p38wsSWaL6EJEjw"  # RabbitMQ 4.2.5 chooses the same name.
    assert client.methods() == [
        m.QueueDeclare(queue, durable=True, arguments={"x-expires": 5}),
        m.QueueBind(queue, "amq.topic", "a"),
        m.BasicConsume(queue, "T_s"),
        m.QueueDelete(queue),
    ]
    assert client.broker.consumers[0].prefetch == 7


def test_first_messages_come_between_the_receipt_and_the_next_frame() -> None:
    client = connected()
    client.broker.hold = True
    client.exchange(
        frame("SUBSCRIBE", destination="/amq/queue/q", id="s", receipt="a"), frame("DISCONNECT", receipt="b")
    )
    client.broker.consumers[0].deliver([delivery(1)])
    client.broker.hold = False
    client.broker.release_reply()
    assert client.replies() == ["RECEIPT a", "MESSAGE", "RECEIPT b"]


def test_cumulative_ack_covers_only_its_subscription() -> None:
    client = connected()
    individual = subscribe(client, "i", "client-individual", 1, 2)
    subscribe(client, "other", "client", 3)
    cumulative = subscribe(client, "c", "client", 4, 5, 6)
    client.exchange(frame("ACK", id=cumulative[1]), frame("NACK", id=individual[1], requeue="false"))
    client.exchange(frame("UNSUBSCRIBE", id="c"), frame("NACK", id=cumulative[2]))
    assert client.broker.settled() == [
        ("T_c", 4, Outcome.ACK),
        ("T_c", 5, Outcome.ACK),
        ("T_i", 2, Outcome.REJECT),
        ("T_c", 6, Outcome.NACK),
    ]


def test_ack_from_another_session_is_refused() -> None:
    client = connected()
    (message_id,) = subscribe(client, "s", "client", 1)
    assert client.replies(frame("ACK", id=message_id.replace("token", "old"))) == ["ERROR Message not found"]


def test_commit_publishes_then_acknowledges_then_answers() -> None:
    client = connected()
    (message_id,) = subscribe(client, "s", "client", 1)
    waiters = client.broker.queue("q").settlement_waiters = list[Callable[[bool], None]]()
    client.exchange(BEGIN, frame("ACK", id=message_id, transaction="t"), send(b"1", transaction="t"))
    assert client.published() == []
    assert client.replies(COMMIT) == []
    assert client.published() == [b"1"]
    assert client.broker.settled() == []
    client.connection.channel.on_acked(1, 1)
    assert client.replies() == []
    assert len(client.broker.settled()) == 1
    waiters[0](True)
    assert client.replies() == ["RECEIPT commit"]
    assert client.connection.memory == 0


@pytest.mark.parametrize("is_ack_first", [True, False])
def test_disconnect_waits_for_the_acks_of_an_ended_subscription(is_ack_first: bool) -> None:
    client = connected()
    (message_id,) = subscribe(client, "s", "client", 1)
    ack = frame("ACK", id=message_id)
    unsubscribe = frame("UNSUBSCRIBE", id="s")
    client.exchange(ack if is_ack_first else unsubscribe)
    waiters = client.broker.queue("q").settlement_waiters = list[Callable[[bool], None]]()
    assert client.replies(unsubscribe if is_ack_first else ack, frame("DISCONNECT", receipt="end")) == []
    for on_committed in waiters:
        on_committed(True)
    assert client.replies() == ["RECEIPT end"]


def test_rejected_commit_acknowledges_nothing() -> None:
    client = connected()
    (message_id,) = subscribe(client, "s", "client", 1)
    client.exchange(BEGIN, frame("ACK", id=message_id, transaction="t"), send(transaction="t"), COMMIT)
    client.connection.channel.on_nacked(1, 1)
    assert client.replies() == ["ERROR Message rejected commit"]
    assert client.broker.settled() == []


@pytest.mark.parametrize("destination", ["/nowhere/a", "/exchange/missing"])
def test_invalid_frame_prevents_the_commit(destination: str) -> None:
    client = connected()
    client.exchange(BEGIN, send(transaction="t"), send(transaction="t", destination=destination), COMMIT)
    assert client.connection.is_closed is True
    assert client.published() == []


def test_commit_runs_in_time_slices() -> None:
    client = connected()
    client.broker.cost = TIME_SLICE_S * 0.6
    client.exchange(BEGIN, send(transaction="t") * 5, COMMIT)
    assert len(client.published()) == 2
    while client.broker.slice.run_deferred():
        pass
    assert len(client.published()) == 5


def test_transactions_are_limited_by_the_share_of_the_connection() -> None:
    client = connected()
    client.broker.memory.capacity = 10_000
    large = send(b"x" * 4000, transaction="t")
    assert client.replies(BEGIN, large, frame("ABORT", transaction="t"), BEGIN, large) == []
    assert client.replies(large, large) == ["ERROR resource_error"]
    assert client.broker.memory.used == 0


def test_an_http_request_of_a_web_page_does_not_log_in_implicitly() -> None:
    client = StompDriver(has_implicit_connect=True)
    request = b"POST / HTTP/1.1\r\nHost: localhost:61613\r\n\r\n\0"
    assert client.replies(request, frame("SEND", destination="/topic/a")) == ["ERROR Illegal command"]
    assert client.published() == []


@pytest.mark.parametrize(
    "request_frame",
    [frame("CONNECT", login="guest", passcode="x" * 60_000), frame("CONNECT", b"x" * 60_000)],
    ids=["password", "body"],
)
def test_a_client_is_charged_for_its_frame_while_its_password_is_checked(request_frame: bytes) -> None:
    client = StompDriver()
    client.broker.hold = True
    assert client.exchange(request_frame) == []
    assert client.connection.owner.size > 60_000


def test_a_waiting_login_holds_no_more_than_it_is_charged() -> None:
    client = StompDriver()
    client.broker.hold = True
    request_frame = frame("CONNECT", accept_version=",".join(["1.2", *map(str, range(10_000))]))
    tracemalloc.start()
    try:
        assert client.exchange(request_frame) == []
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 40_000 < held_bytes < client.connection.owner.size
