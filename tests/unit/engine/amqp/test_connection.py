import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.connection import ConnectionState
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, frame, method_frame
from tests.unit.engine.amqp.recording import START_OK, AmqpDriver, open_client, publish


def assert_closes_with(client: AmqpDriver, code: int, text: str) -> None:
    """Assert that the only output is a connection.close with this code and text prefix."""
    ((number, method),) = client.methods()
    assert number == 0
    assert isinstance(method, m.ConnectionClose)
    assert method.reply_code == code
    assert method.reply_text[: len(text)] == text


def test_client_initiated_close_releases_all_channels() -> None:
    client = open_client(1, 2)
    assert client.exchange(m.ConnectionClose(200, "bye"), channel=0) == [m.ConnectionCloseOk()]
    assert client.connection.is_closed
    assert client.connection.reason == "closed by client: 200"
    assert client.broker.calls == [("release", 1, []), ("release", 2, []), ("closed",)]
    assert client.connection.channels == {}


def test_the_server_closes_and_waits_for_close_ok() -> None:
    client = open_client()
    client.connection.close("broker forced connection closure with reason 'shutdown'")
    assert client.wake_count == 1
    assert_closes_with(
        client, 320, "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'"
    )
    assert client.broker.calls == [("release", 1, []), ("closed",)]
    client.receive(publish(1) + method_frame(1, m.QueueDeclare("q")) + HEARTBEAT + frame(3, 9, b"x"))
    assert client.output() == b""
    assert not client.connection.is_closed
    client.receive(method_frame(0, m.ConnectionCloseOk()))
    assert client.connection.is_closed
    assert client.broker.calls == [("release", 1, []), ("closed",)]


def test_wait_for_close_ok_times_out() -> None:
    client = open_client()
    client.connection.close("x")
    client.advance_time(29.9)
    assert not client.connection.is_closed
    client.advance_time(0.2)
    assert client.connection.is_closed
    assert client.connection.reason == "320 CONNECTION_FORCED - x"


def test_simultaneous_connection_close_is_handled() -> None:
    client = open_client()
    client.connection.close("x")
    client.output()
    assert client.exchange(m.ConnectionClose(200, "bye"), channel=0) == [m.ConnectionCloseOk()]
    assert client.connection.is_closed


def test_close_before_protocol_header_sends_nothing() -> None:
    client = AmqpDriver()
    client.connection.close("x")
    assert client.output() == b""
    assert client.connection.is_closed


def test_a_lost_socket_releases_everything_once() -> None:
    client = open_client()
    client.exchange(m.BasicConsume("q", "t"))
    client.connection.on_socket_closed()
    client.connection.on_socket_closed()
    client.advance_time(1000)
    client.receive(publish(1))
    assert [call for call in client.broker.calls if call[0] in ("release", "closed", "publish")] == [
        ("release", 1, ["t"]),
        ("closed",),
    ]


@pytest.mark.parametrize(
    ("data", "code", "text"),
    [
        (
            b"\x08\x00\x00\x00\x00\x00\x00\xcd",
            501,
            "FRAME_ERROR - type 8, all octets = <<>>: {invalid_frame_end_marker,205}",
        ),
        (
            b"\x01\x00\x01\x00\x02\x00\x01",
            501,
            "FRAME_ERROR - type 1, all octets = <<>>: {frame_too_large,131073,131064}",
        ),
        (frame(7, 0, b"abc"), 501, "FRAME_ERROR - type 7, all octets = <<97,98,99>>: unknown_frame"),
        (frame(7, 1, b""), 501, "FRAME_ERROR - type 7, all octets = <<>>: unknown_frame"),
        (frame(8, 1, b""), 505, "UNEXPECTED_FRAME - type 8, all octets = <<>>"),
        (frame(3, 0, b"x" * 17), 505, "UNEXPECTED_FRAME - type 3, first 16 octets = <<120,120,"),
        (frame(2, 1, b"x"), 505, "UNEXPECTED_FRAME - expected method frame, got non method frame instead"),
        (frame(3, 1, b"x"), 505, "UNEXPECTED_FRAME - expected method frame, got non method frame instead"),
        (frame(1, 1, b"\x00\x3c"), 502, "SYNTAX_ERROR - method frame has 2 octets"),
        (frame(1, 0, b""), 502, "SYNTAX_ERROR - method frame has 0 octets"),
        (frame(1, 1, b"\x00\x63\x00\x01"), 503, "COMMAND_INVALID - unknown method 99.1"),
        (frame(1, 1, b"\x00\x32\x00\x0a\x00"), 502, "SYNTAX_ERROR - queue.declare ends before"),
        (frame(1, 1, b"\x00\x3c\x00\x28"), 502, "SYNTAX_ERROR - malformed exchange or routing key in"),
        (frame(1, 1, b"\x00\x3c\x00\x50\x00"), 502, "SYNTAX_ERROR - basic.ack ends before"),
        (frame(1, 1, b"\x00\x3c\x00\x50" + bytes(10)), 502, "SYNTAX_ERROR - 1 octets too many"),
        (method_frame(1, m.QueueDeclareOk("q")), 503, "COMMAND_INVALID - unimplemented method"),
        (method_frame(1, START_OK), 503, "COMMAND_INVALID - unimplemented method"),
        (method_frame(1, m.ChannelOpen()), 504, "CHANNEL_ERROR - second 'channel.open' seen"),
        (method_frame(2, m.QueueDeclare("q")), 504, "CHANNEL_ERROR - expected 'channel.open'"),
        (publish(2), 504, "CHANNEL_ERROR - expected 'channel.open'"),
        (frame(3, 2, b"x"), 504, "CHANNEL_ERROR - expected 'channel.open'"),
        (
            frame(1, 1, b"\x00\x32\x00\x0a\x00\x00\x01q\x00\xff\xff\xff\xff"),
            502,
            "SYNTAX_ERROR - table at octet",
        ),
        (publish(1, immediate=True), 540, "NOT_IMPLEMENTED - immediate=true"),
    ],
)
def test_invalid_input_closes_the_connection_with_the_specified_reply_code(
    data: bytes, code: int, text: str
) -> None:
    client = open_client()
    client.receive(data + method_frame(1, m.QueueDeclare("after")))
    assert_closes_with(client, code, text)
    assert client.broker.calls == [("release", 1, []), ("closed",)]
    assert client.connection.state is ConnectionState.CLOSING
    client.receive(method_frame(0, m.ConnectionCloseOk()))
    client.advance_time(3.1)
    assert client.connection.is_closed


def test_input_is_ignored_after_framing_error_until_delayed_close() -> None:
    client = open_client()
    client.receive(b"\x08\x00\x00\x00\x00\x00\x00\xcd")
    client.output()
    client.receive(method_frame(0, m.ConnectionClose()))
    assert client.output() == b""
    client.advance_time(client.connection.settings.silent_close_delay)
    assert client.connection.is_closed


def test_framing_error_does_not_affect_other_connections() -> None:
    good = open_client()
    bad = open_client()
    bad.receive(b"\x08\x00\x00\x00\x00\x00\x00\xcd")
    assert good.exchange(m.QueueDeclare("q")) == [m.QueueDeclareOk("q")]


def test_channel_max_is_enforced() -> None:
    client = open_client(1, 2, tune_ok=m.ConnectionTuneOk(2, 4096, 0))
    client.receive(method_frame(3, m.ChannelOpen()))
    assert_closes_with(
        client, 530, "NOT_ALLOWED - number of channels opened (2) has reached the negotiated channel_max (2)"
    )


def test_closed_channel_does_not_count_toward_channel_max() -> None:
    client = open_client(1, 2, tune_ok=m.ConnectionTuneOk(2, 4096, 0))
    assert client.exchange(m.ChannelClose(), channel=2) == [m.ChannelCloseOk()]
    assert client.exchange(m.ChannelOpen(), channel=3) == [m.ChannelOpenOk()]


def test_update_secret_is_accepted() -> None:
    client = open_client()
    update = m.ConnectionUpdateSecret(b"new", "old one expires")
    assert client.exchange(update, channel=0) == [m.ConnectionUpdateSecretOk()]


def test_driver_is_woken_once_for_pending_output() -> None:
    client = open_client()
    client.exchange(m.QueueDeclare("q"))
    assert client.wake_count == 0
    client.connection.write(HEARTBEAT)
    client.connection.write(HEARTBEAT)
    assert client.wake_count == 1
    client.output()
    client.connection.write(HEARTBEAT)
    assert client.wake_count == 2


def test_driver_is_not_woken_for_output_produced_during_receive() -> None:
    client = open_client()
    client.receive(method_frame(1, m.QueueDeclare("q")))
    client.connection.write(HEARTBEAT)
    assert client.wake_count == 0
    assert len(client.frames()) == 2


def test_frame_received_byte_by_byte_is_parsed_in_linear_time() -> None:
    client = open_client()
    body = bytes(100_000)
    data = publish(1, body)
    for octet in data:
        client.receive(bytes((octet,)))
    assert client.broker.calls_of("publish")[0][5] == body


def test_exception_in_reply_callback_closes_only_that_connection() -> None:
    client = open_client()
    reported: list[Exception] = []
    client.connection.report_error = reported.append
    exception = ZeroDivisionError()

    def done() -> None:
        raise exception

    client.connection.call_isolated(done)
    assert reported == [exception]
    assert_closes_with(client, 541, "INTERNAL_ERROR")


@pytest.mark.parametrize("heartbeat_s", [0, 60])
def test_client_that_stops_reading_stays_connected(heartbeat_s: int) -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(2047, 131072, heartbeat_s))
    for _ in range(100):
        client.now += 45
        if heartbeat_s:
            client.receive(HEARTBEAT)
        client.connection.tick(client.now, buffered_bytes=1000)
    assert client.connection.is_running


@pytest.mark.parametrize("read_bytes", [0, 1])
def test_reading_replaces_the_heartbeats_that_the_node_does_not_read(read_bytes: int) -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(2047, 131072, 60))
    client.connection.counts.sent = 1000
    for step in range(10):
        client.now += 45
        client.connection.tick(client.now, is_reading=False, buffered_bytes=1000 - step * read_bytes)
    assert client.connection.is_running == bool(read_bytes)
