import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.frames import frame, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header
from tests.unit.engine.amqp.recording import open_client, publish, route

PUBLISH_FRAME = method_frame(1, m.BasicPublish("", "q"))


def header(size: int) -> bytes:
    return frame(2, 1, encode_header(BasicProperties(), size))


def test_published_message_reaches_its_target_unchanged() -> None:
    client = open_client()
    properties = BasicProperties(content_type="text/plain", headers={"a": 1})
    client.receive(
        publish(1, b"body", exchange="logs", routing_key="a.b", mandatory=True, properties=properties)
    )
    assert client.broker.calls == [
        ("resolve", route("logs", "a.b")),
        ("publish", 1, 0, route("logs", "a.b"), encode_header(properties, 4), b"body", True),
    ]
    assert client.output() == b""
    assert client.connection.counts.publish == 1


@pytest.mark.parametrize("size", [0, 1, 4088, 4089, 100_000])
def test_bodies_of_any_size_and_in_any_number_of_frames(size: int) -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 0))
    body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    client.receive(publish(1, body, frame_max=4096) + publish(1, b"next"))
    assert [call[5] for call in client.broker.calls_of("publish")] == [body, b"next"]
    assert client.connection.memory == 0


def test_body_frames_may_have_any_size_including_zero() -> None:
    client = open_client()
    pieces = (b"", b"ab", b"", b"c", b"de")
    client.receive(PUBLISH_FRAME + header(5) + b"".join(frame(3, 1, piece) for piece in pieces))
    assert [call[5] for call in client.broker.calls_of("publish")] == [b"abcde"]


def test_heartbeats_and_other_channels_may_interleave_with_content_frames() -> None:
    client = open_client(1, 2)
    heartbeat = frame(8, 0, b"")
    client.receive(
        PUBLISH_FRAME + heartbeat + header(2) + publish(2, b"two") + heartbeat + frame(3, 1, b"ab")
    )
    assert [(call[1], call[5]) for call in client.broker.calls_of("publish")] == [(2, b"two"), (1, b"ab")]


def test_route_is_resolved_once_while_it_is_cached() -> None:
    client = open_client()
    client.receive(publish(1) * 3)
    assert len(client.broker.calls_of("resolve")) == 1
    client.connection.routes.clear()
    client.receive(publish(1) * 3)
    assert len(client.broker.calls_of("resolve")) == 2
    client.connection.routes.clear()
    client.broker.keep_routes = False
    client.receive(publish(1) * 3)
    assert len(client.broker.calls_of("resolve")) == 5


def test_route_cache_is_bounded() -> None:
    client = open_client()
    for number in range(10_000):
        client.receive(publish(1, routing_key=str(number)))
    assert 1000 < len(client.connection.routes) <= 4096
    assert len(client.broker.calls_of("publish")) == 10_000


def test_route_cache_weights_routes_by_queue_count() -> None:
    client = open_client()
    routes = client.connection.routes
    for number in range(100):
        routes.store(bytes(number), client.broker, 10_000)
        assert len(routes) <= 6
    routes.store(b"all", client.broker, 100_000)
    assert list(routes) == [b"all"]


def test_an_unknown_exchange_closes_the_channel() -> None:
    client = open_client()
    client.receive(publish(1, exchange="nope") + publish(1))
    assert client.methods() == [
        (1, m.ChannelClose(404, "NOT_FOUND - no exchange 'nope' in vhost '/'", 60, 40))
    ]
    assert client.broker.calls_of("publish") == []


@pytest.mark.parametrize(
    ("data", "code", "text"),
    [
        (PUBLISH_FRAME + header(0)[:-1] + b"\x00", 501, "FRAME_ERROR - type 2, all octets = <<0,60,0,0,"),
        (
            PUBLISH_FRAME + header(1)[:-1] + b"\x00" + frame(3, 1, b"x"),
            501,
            "FRAME_ERROR - type 2, all octets = <<",
        ),
        (
            PUBLISH_FRAME + header(1) + frame(3, 1, b"x")[:-1] + b"\x00",
            501,
            "FRAME_ERROR - type 3, all octets",
        ),
        (
            PUBLISH_FRAME + PUBLISH_FRAME,
            505,
            "UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead",
        ),
        (
            PUBLISH_FRAME + frame(3, 1, b"x"),
            505,
            "UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead",
        ),
        (
            PUBLISH_FRAME + frame(2, 1, b"\x00\x32" + bytes(12)),
            505,
            "UNEXPECTED_FRAME - expected content header for class 60, got one for class 50 instead",
        ),
        (
            PUBLISH_FRAME + header(1) + header(1),
            505,
            "UNEXPECTED_FRAME - expected content body, got non content body frame instead",
        ),
        (
            PUBLISH_FRAME + header(1) + frame(3, 1, b"ab"),
            502,
            "SYNTAX_ERROR - content body is 1 octets longer",
        ),
        (
            PUBLISH_FRAME + header(0) + frame(3, 1, b"a"),
            505,
            "UNEXPECTED_FRAME - expected method frame, got non method frame instead",
        ),
        (PUBLISH_FRAME + frame(2, 1, b"\x00\x3c"), 502, "SYNTAX_ERROR - content header has 2 octets"),
        (PUBLISH_FRAME + frame(2, 1, b""), 502, "SYNTAX_ERROR - content header has 0 octets"),
        (
            PUBLISH_FRAME + frame(2, 1, b"\x00\x3c\x00\x00" + bytes(8) + b"\x20\x00\x00\x00\x00\x09"),
            502,
            "SYNTAX_ERROR - table at octet 14",
        ),
        (
            frame(1, 1, b"\x00\x3c\x00\x28\x00\x00\x01\xff\x00\x00") + header(0),
            502,
            "SYNTAX_ERROR - exchange of basic.publish is not UTF-8",
        ),
        (
            frame(1, 1, b"\x00\x3c\x00\x28\x00\x00\x05ab\x00\x00") + header(0),
            502,
            "SYNTAX_ERROR - malformed exchange or routing key in basic.publish",
        ),
        (
            frame(1, 1, b"\x00\x3c\x00\x28\x00\x00\x01a\x01bc\x00") + header(1) + frame(3, 1, b"x"),
            502,
            "SYNTAX_ERROR - malformed exchange or routing key in basic.publish",
        ),
    ],
)
def test_malformed_messages_close_the_connection(data: bytes, code: int, text: str) -> None:
    client = open_client()
    client.receive(data)
    ((_, close),) = client.methods()
    assert isinstance(close, m.ConnectionClose)
    assert close.reply_code == code
    assert close.reply_text[: len(text)] == text
    assert [call for call in client.broker.calls_of("publish") if call[5]] == []


@pytest.mark.parametrize("number", [2, 3])
def test_content_frames_must_use_the_channel_of_the_publish(number: int) -> None:
    """A header or body on another channel, open or not, does not belong to the message."""
    for stray in (
        PUBLISH_FRAME + frame(2, number, encode_header(BasicProperties(), 1)) + frame(3, 1, b"x"),
        PUBLISH_FRAME + frame(2, number, encode_header(BasicProperties(), 0)),
        PUBLISH_FRAME + header(1) + frame(3, number, b"x"),
    ):
        client = open_client(1, 2)
        client.receive(stray)
        ((_, close),) = client.methods()
        assert isinstance(close, m.ConnectionClose)
        assert close.reply_code == (505 if number == 2 else 504)
        assert client.broker.calls_of("publish") == []


def test_user_id_must_match_the_authenticated_user() -> None:
    client = open_client()
    client.receive(publish(1, properties=BasicProperties(user_id="guest")))
    assert len(client.broker.calls_of("publish")) == 1
    client.receive(publish(1, properties=BasicProperties(user_id="root")))
    text = "PRECONDITION_FAILED - user_id property set to 'root' but authenticated user was 'guest'"
    assert client.methods() == [(1, m.ChannelClose(406, text, 60, 40))]


def test_impersonator_may_set_any_user_id() -> None:
    client = open_client()
    client.broker.impersonators.add("guest")
    client.receive(publish(1, properties=BasicProperties(user_id="root")))
    assert len(client.broker.calls_of("publish")) == 1


def test_max_message_size_is_enforced_before_the_body_arrives() -> None:
    client = open_client(max_message_size=1000)
    client.receive(publish(1, bytes(1000)))
    assert len(client.broker.calls_of("publish")) == 1
    client.receive(PUBLISH_FRAME + header(1001))
    text = "PRECONDITION_FAILED - message size 1001 is larger than configured max size 1000"
    assert client.methods() == [(1, m.ChannelClose(406, text, 60, 40))]
    client.receive(publish(1, bytes(1001)))
    assert len(client.broker.calls_of("publish")) == 1
    client = open_client(max_message_size=1000)
    assert client.exchange(publish(1, bytes(1001))) == [m.ChannelClose(406, text, 60, 40)]


def test_partial_message_is_discarded_when_its_channel_closes() -> None:
    client = open_client(1, 2)
    client.receive(PUBLISH_FRAME + header(10) + frame(3, 1, b"abc"))
    assert client.connection.memory > 0
    client.connection.close("x")
    assert client.connection.memory == 0


def test_confirm_sequence_numbers_start_at_confirm_select() -> None:
    client = open_client(1, 2)
    client.receive(publish(1))
    assert client.exchange(m.ConfirmSelect()) == [m.ConfirmSelectOk()]
    client.receive(publish(1) * 2 + publish(2))
    assert client.exchange(m.ConfirmSelect()) == [m.ConfirmSelectOk()]
    client.receive(publish(1, bytes(200_000)))
    assert [(call[1], call[2]) for call in client.broker.calls_of("publish")] == [
        (1, 0),
        (1, 1),
        (1, 2),
        (2, 0),
        (1, 3),
    ]

    channel = client.connection.channels[1]
    client.wake_count = 0
    channel.on_acked(1, 2)
    channel.on_nacked(3, 3)
    assert client.wake_count == 1
    assert client.methods() == [(1, m.BasicAck(2, True)), (1, m.BasicNack(3, False, False))]


def test_confirms_for_a_closed_channel_are_discarded() -> None:
    client = open_client()
    client.exchange(m.ConfirmSelect())
    channel = client.connection.channels[1]
    client.receive(publish(1) + method_frame(1, m.ChannelClose()))
    client.output()
    channel.on_acked(1, 1)
    channel.on_nacked(1, 1)
    channel.returned(route("", "q"), header(0)[7:-1], b"")
    assert client.output() == b""


def test_unroutable_mandatory_message_is_returned() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 0))
    client.receive(publish(1, bytes(5000), mandatory=True, frame_max=4096))
    _, _, _, message_route, content_header, body, mandatory = client.broker.calls_of("publish")[0]
    assert mandatory
    client.connection.channels[1].returned(message_route, content_header, body)
    frames = client.frames()
    assert m.decode_method(frames[0][2]) == m.BasicReturn(312, "NO_ROUTE", "", "q")
    assert frames[1:] == [(2, 1, content_header), (3, 1, body[:4088]), (3, 1, body[4088:])]
