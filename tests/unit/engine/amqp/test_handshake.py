from dataclasses import replace

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.connection import ConnectionState
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, frame, method_frame
from brokers.embedded.engine.core.amqp.table import encode_table
from tests.unit.engine.amqp.recording import (
    OPEN,
    START_OK,
    TUNE_OK,
    AmqpDriver,
    handshake,
    open_client,
    publish,
)


def test_handshake_opens_the_connection_step_by_step() -> None:
    client = AmqpDriver()
    (start,) = client.exchange(PROTOCOL_HEADER, channel=0)
    assert isinstance(start, m.ConnectionStart)
    assert start.version_major == 0
    assert start.version_minor == 9
    assert set(start.mechanisms.split()) == {b"PLAIN", b"AMQPLAIN"}
    assert start.server_properties == client.broker.server_properties()

    assert client.exchange(START_OK, channel=0) == [m.ConnectionTune(2047, 131072, 60)]
    assert client.exchange(TUNE_OK, channel=0) == []
    assert client.exchange(OPEN, channel=0) == [m.ConnectionOpenOk()]

    connection = client.connection
    assert connection.state is ConnectionState.RUNNING
    assert connection.user == "guest"
    assert connection.vhost == "/"
    assert connection.frame_max == 131072
    assert connection.client_properties == START_OK.client_properties
    assert client.broker.calls == [("authenticate", "guest"), ("open", "/")]
    assert client.exchange(m.ChannelOpen()) == [m.ChannelOpenOk()]
    assert list(connection.channels) == [1]


def test_amqplain_accepts_a_table_without_length_prefix() -> None:
    client = AmqpDriver()
    response = encode_table({"LOGIN": "guest", "PASSWORD": "guest"})[4:]
    client.receive(handshake(replace(START_OK, mechanism="AMQPLAIN", response=response)))
    assert client.methods()[-1] == (0, m.ConnectionOpenOk())


@pytest.mark.parametrize(
    "garbage", [b"GET / HTTP/1.1\r\n\r\n", b"AMQP\x01\x01\x00\x0a", b"\x16\x03\x01", b"AMQQ"]
)
def test_invalid_protocol_header_is_answered_with_the_supported_header(garbage: bytes) -> None:
    client = AmqpDriver()
    client.receive(garbage)
    assert client.output() == PROTOCOL_HEADER
    assert client.connection.is_closed
    assert "bad protocol header" in client.connection.reason
    assert client.broker.calls == [("closed",)]


@pytest.mark.parametrize("protocol_id", [0, 2, 3], ids=["plain", "tls", "sasl"])
@pytest.mark.parametrize("first_read", range(1, 9))
def test_an_amqp_1_0_client_is_refused_with_the_remedy(protocol_id: int, first_read: int) -> None:
    client = AmqpDriver()
    header = b"AMQP%c\x01\x00\x00" % protocol_id
    client.receive(header[:first_read])
    client.receive(header[first_read:])
    assert client.output() == PROTOCOL_HEADER
    assert client.connection.reason.startswith("AMQP 1.0 is not supported; use an AMQP 0-9-1 client")


def assert_closes_with(client: AmqpDriver, code: int, text: str) -> m.ConnectionClose:
    """Assert that the last method is a connection.close with this code and text prefix. Return it."""
    number, method = client.methods()[-1]
    assert number == 0
    assert isinstance(method, m.ConnectionClose)
    assert method.reply_code == code
    assert method.reply_text.startswith(text), method.reply_text
    return method


def test_wrong_password_is_reported_with_authentication_failure_close() -> None:
    client = AmqpDriver()
    client.receive(handshake(replace(START_OK, response=b"\0guest\0wrong")))
    assert_closes_with(
        client,
        403,
        "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. "
        "For details see the broker logfile.",
    )
    assert not client.connection.is_closed
    client.receive(method_frame(0, m.ConnectionCloseOk()))
    assert client.connection.is_closed
    assert client.connection.user == ""


@pytest.mark.parametrize("response", [START_OK.response, b"\0guest\0wrong", b"malformed"])
def test_a_client_is_charged_for_its_properties_until_its_handshake_ends(response: bytes) -> None:
    client = AmqpDriver()
    connection = client.connection
    start_ok = replace(START_OK, client_properties={"a": [None] * 3000}, response=response)
    client.receive(PROTOCOL_HEADER + method_frame(0, start_ok))
    assert connection.owner.size > connection.fixed_bytes + 15_000  # Each value takes a pointer.
    client.advance_time(connection.settings.handshake_timeout + 1)
    assert connection.is_closed
    assert connection.owner.size == 0
    assert connection.client_properties == {}


def test_a_client_is_charged_for_its_password_while_it_is_checked() -> None:
    client = AmqpDriver()
    client.broker.hold = True
    password = ("x" * 4000 + "\N{KEY}").encode()  # One such character makes each of them take four bytes.
    client.receive(PROTOCOL_HEADER + method_frame(0, replace(START_OK, response=b"\0guest\0" + password)))
    assert client.connection.owner.size > client.connection.fixed_bytes + 10_000


def test_wrong_password_closes_socket_after_a_delay_without_the_capability() -> None:
    client = AmqpDriver()
    client.receive(handshake(replace(START_OK, client_properties={}, response=b"\0guest\0wrong")))
    assert [type(method) for _, method in client.methods()] == [m.ConnectionStart]
    client.advance_time(client.connection.settings.silent_close_delay - 0.1)
    assert not client.connection.is_closed
    client.receive(handshake())
    client.advance_time(0.2)
    assert client.connection.is_closed
    assert client.output() == b""
    assert client.connection.reason.startswith("403 ACCESS_REFUSED")
    assert client.broker.calls == [("authenticate", "guest"), ("closed",)]


@pytest.mark.parametrize(
    ("mechanism", "response", "code", "text"),
    [
        ("EXTERNAL", b"", 503, "COMMAND_INVALID - unknown authentication mechanism 'EXTERNAL'"),
        (
            "PLAIN",
            b"guest:secret",
            502,
            "SYNTAX_ERROR - response of authentication mechanism PLAIN is invalid",
        ),
        ("PLAIN", b"", 502, "SYNTAX_ERROR"),
        ("PLAIN", b"root\0guest\0secret", 502, "SYNTAX_ERROR"),
        ("PLAIN", b"\0\xff\0secret", 502, "SYNTAX_ERROR"),
        ("AMQPLAIN", b"\x05LOGINS\x00\x00\x00\x05guest", 502, "SYNTAX_ERROR"),
        ("AMQPLAIN", b"\xff\xff", 502, "SYNTAX_ERROR"),
    ],
)
def test_malformed_login_error_does_not_leak_the_password(
    mechanism: str, response: bytes, code: int, text: str
) -> None:
    client = AmqpDriver()
    client.receive(handshake(replace(START_OK, mechanism=mechanism, response=response)))
    assert "secret" not in assert_closes_with(client, code, text).reply_text
    assert client.broker.calls_of("authenticate") == []


@pytest.mark.parametrize(
    ("tune_ok", "text"),
    [
        (
            m.ConnectionTuneOk(2047, 131073, 60),
            "negotiated frame_max = 131073 is higher than the maximum allowed value (131072)",
        ),
        (
            m.ConnectionTuneOk(2047, 0, 60),
            "negotiated frame_max = 0 (no limit) is higher than the maximum allowed value (131072)",
        ),
        (
            m.ConnectionTuneOk(2047, 4095, 60),
            "negotiated frame_max = 4095 is lower than the minimum allowed value (4096)",
        ),
        (
            m.ConnectionTuneOk(2048, 131072, 60),
            "negotiated channel_max = 2048 is higher than the maximum allowed value (2047)",
        ),
        (
            m.ConnectionTuneOk(0, 131072, 60),
            "negotiated channel_max = 0 (no limit) is higher than the maximum allowed value (2047)",
        ),
    ],
)
def test_out_of_range_tune_ok_is_rejected(tune_ok: m.ConnectionTuneOk, text: str) -> None:
    client = AmqpDriver()
    client.receive(handshake(tune_ok=tune_ok))
    assert_closes_with(client, 530, f"NOT_ALLOWED - {text}")


def test_server_without_limits_accepts_any_tune_ok() -> None:
    client = AmqpDriver(frame_max=0, channel_max=0, heartbeat=0)
    client.receive(handshake(tune_ok=m.ConnectionTuneOk(0, 0, 0)))
    assert client.methods()[-1] == (0, m.ConnectionOpenOk())
    assert client.connection.frame_max == 0


def test_a_missing_vhost_is_not_allowed() -> None:
    client = AmqpDriver()
    client.receive(handshake(vhost=m.ConnectionOpen("nowhere")))
    close = assert_closes_with(client, 530, "NOT_ALLOWED - vhost nowhere not found")
    assert close.failing_class_id == 10
    assert close.failing_method_id == 40


@pytest.mark.parametrize(
    ("sent", "state"),
    [
        ([TUNE_OK], "starting"),
        ([OPEN], "starting"),
        ([START_OK, OPEN], "tuning"),
        ([START_OK, START_OK], "tuning"),
        ([START_OK, TUNE_OK, TUNE_OK], "opening"),
        ([START_OK, TUNE_OK, OPEN, OPEN], "running"),
        ([START_OK, TUNE_OK, OPEN, START_OK], "running"),
        ([START_OK, TUNE_OK, OPEN, m.ConnectionTune()], "running"),
        ([START_OK, TUNE_OK, OPEN, m.QueueDeclare("q")], "running"),
    ],
)
def test_methods_out_of_order_are_channel_errors(sent: list[m.Method], state: str) -> None:
    client = AmqpDriver()
    client.receive(PROTOCOL_HEADER + b"".join(method_frame(0, method) for method in sent))
    close = assert_closes_with(client, 504, f"CHANNEL_ERROR - unexpected method in connection state {state}")
    assert close.failing_class_id == sent[-1].class_id
    assert close.failing_method_id == sent[-1].method_id


def test_frame_size_is_limited_before_tuning() -> None:
    client = AmqpDriver()
    client.receive(PROTOCOL_HEADER + frame(1, 0, bytes(8193)))
    assert_closes_with(client, 501, "FRAME_ERROR - type 1, all octets = <<>>: {frame_too_large,8193,8184}")


def test_oversized_frame_is_rejected_from_its_header() -> None:
    client = AmqpDriver()
    client.receive(PROTOCOL_HEADER + b"\x01\x00\x00\xff\xff\xff\xff")
    assert_closes_with(client, 501, "FRAME_ERROR - type 1, all octets = <<>>: {frame_too_large,4294967295,")


def test_channel_open_before_handshake_is_rejected() -> None:
    client = AmqpDriver()
    client.receive(PROTOCOL_HEADER + method_frame(1, m.ChannelOpen()))
    assert_closes_with(client, 505, "UNEXPECTED_FRAME - type 1, all octets = <<0,20,0,10,0>>")


def test_handshake_times_out_after_ten_seconds() -> None:
    client = AmqpDriver()
    client.receive(PROTOCOL_HEADER)
    client.advance_time(9.9)
    client.receive(method_frame(0, START_OK))
    assert not client.connection.is_closed
    client.advance_time(0.2)
    assert client.connection.is_closed
    assert client.connection.reason == "timeout in state tuning"


def test_input_is_paused_during_authentication() -> None:
    client = AmqpDriver()
    client.broker.hold = True
    client.receive(handshake() + method_frame(1, m.ChannelOpen()))
    assert [type(method) for _, method in client.methods()] == [m.ConnectionStart]
    assert client.connection.is_paused
    client.receive(HEARTBEAT)
    client.broker.release_reply()
    assert [type(method) for _, method in client.methods()] == [m.ConnectionTune]
    assert client.broker.calls_of("open") == [("open", "/")]
    assert client.connection.is_paused
    client.broker.release_reply()
    assert [type(method) for _, method in client.methods()] == [m.ConnectionOpenOk, m.ChannelOpenOk]
    assert not client.connection.is_paused
    assert client.wake_count


def test_negotiated_limits_apply_from_the_next_frame() -> None:
    client = AmqpDriver()
    client.receive(handshake() + method_frame(1, m.ChannelOpen()) + publish(1, bytes(5000)) + publish(1))
    assert [len(call[5]) for call in client.broker.calls_of("publish")] == [5000, 5]


def test_broker_reply_after_connection_loss_is_ignored() -> None:
    client = AmqpDriver()
    client.broker.hold = True
    client.receive(handshake())
    client.connection.on_socket_closed()
    client.output()
    client.broker.release_reply()
    assert client.output() == b""
    assert client.broker.calls == [("authenticate", "guest"), ("closed",)]
    assert client.connection.user == ""


def test_shutdown_during_authentication_sends_connection_close() -> None:
    client = AmqpDriver()
    client.broker.hold = True
    client.receive(handshake())
    client.connection.close("broker shutdown")
    assert_closes_with(client, 320, "CONNECTION_FORCED - broker shutdown")
    client.receive(method_frame(0, m.ConnectionCloseOk()))
    assert not client.connection.is_closed
    client.broker.release_reply()
    assert client.output() == b""
    assert client.connection.is_closed


def test_heartbeats_are_sent_at_half_the_interval() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 4))
    client.advance_time(1.9)
    assert client.output() == b""
    client.advance_time(0.2)
    assert client.output() == HEARTBEAT
    client.advance_time(1.5)
    assert client.output() == b""
    client.advance_time(0.6)
    assert client.output() == HEARTBEAT


def test_any_output_resets_the_heartbeat_timer() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 4))
    client.advance_time(1.9)
    client.exchange(m.QueueDeclare("q"))
    client.advance_time(1.9)
    assert client.output() == b""


def test_connection_is_closed_after_three_missed_heartbeat_intervals() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 4))
    client.advance_time(7)
    client.receive(HEARTBEAT)
    client.advance_time(11.9)
    assert not client.connection.is_closed
    client.advance_time(0.2)
    assert client.connection.is_closed
    assert client.connection.reason == "missed heartbeats from client, timeout: 4s"
    assert [call[0] for call in client.broker.calls] == ["release", "closed"]


def test_idle_connection_stays_open_when_heartbeats_are_disabled() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 0))
    client.advance_time(1e6)
    assert client.output() == b""
    assert not client.connection.is_closed


def test_paused_connection_does_not_time_out() -> None:
    client = open_client(tune_ok=m.ConnectionTuneOk(10, 4096, 4), max_backlog_bytes=10)
    client.broker.hold = True
    client.exchange(m.QueueDeclare("q"), m.QueueDeclare("r"))
    assert client.connection.is_paused
    client.advance_time(100)
    assert not client.connection.is_closed
