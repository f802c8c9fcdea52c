"""Channel 0: authentication, tuning, opening a virtual host and closing the connection."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import (
    EXTERNAL,
    FRAME_BODY,
    FRAME_HEADER,
    FRAME_HEARTBEAT,
    FRAME_METHOD,
    FRAME_MIN_SIZE,
    ConnectionState,
)
from brokers.embedded.engine.core.amqp.errors import (
    AmqpError,
    channel_error,
    command_invalid,
    not_allowed,
    syntax_error,
)
from brokers.embedded.engine.core.amqp.frames import frame_not_expected, unknown_frame
from brokers.embedded.engine.core.amqp.table import decode_table

if TYPE_CHECKING:
    from brokers.embedded.engine.core.amqp.connection import Connection


def handle_control_frame(connection: Connection, kind: int, payload: bytes) -> None:
    """Process a frame on channel 0. Raise ``AmqpError`` if it is invalid."""
    if kind == FRAME_METHOD:
        _handle_control_method(connection, m.decode_method(payload))
    elif kind != FRAME_HEARTBEAT and connection.state is not ConnectionState.CLOSING:
        raise (frame_not_expected if kind in (FRAME_HEADER, FRAME_BODY) else unknown_frame)(kind, payload)


def _handle_control_method(connection: Connection, method: m.Method) -> None:
    state = connection.state
    if isinstance(method, m.ConnectionClose):
        connection.closed_by_client(method)
    elif state is ConnectionState.CLOSING:
        if isinstance(method, m.ConnectionCloseOk):
            connection.end(connection.reason)
    elif isinstance(method, m.ConnectionStartOk) and state is ConnectionState.STARTING:
        _start_ok(connection, method)
    elif isinstance(method, m.ConnectionTuneOk) and state is ConnectionState.TUNING:
        _tune_ok(connection, method)
    elif isinstance(method, m.ConnectionOpen) and state is ConnectionState.OPENING:
        _open(connection, method)
    elif isinstance(method, m.ConnectionUpdateSecret) and state is ConnectionState.RUNNING:
        _update_secret(connection, method)
    else:
        raise channel_error(f"unexpected method in connection state {state.value}").during(
            method.class_id, method.method_id
        )


def _start_ok(connection: Connection, method: m.ConnectionStartOk) -> None:
    """Authenticate the client, possibly asynchronously, and then send ``connection.tune``."""
    connection.set_client_properties(method.client_properties)
    connection.mechanism = method.mechanism
    if method.mechanism == EXTERNAL and connection.certificate_user:
        user = connection.certificate_user
        password = ""
    else:
        user, password = parse_credentials(method.mechanism, method.response)

    def send_tune() -> None:
        settings = connection.settings
        connection.user = connection.user or user  # The broker has set it if a token names the user.
        connection.state = ConnectionState.TUNING
        connection.send(m.ConnectionTune(settings.channel_max, settings.frame_max, settings.heartbeat))

    done = connection.stall(send_tune, connection.reject_login)
    connection.authenticate(user, password, done)


def _tune_ok(connection: Connection, method: m.ConnectionTuneOk) -> None:
    """Apply the client's limits. Raise ``AmqpError`` 530 if they are out of range."""
    settings = connection.settings
    _check_negotiated("frame_max", method.frame_max, FRAME_MIN_SIZE, settings.frame_max)
    _check_negotiated("channel_max", method.channel_max, 1, settings.channel_max)
    connection.tune(method.channel_max, method.frame_max, method.heartbeat)
    connection.state = ConnectionState.OPENING


def _check_negotiated(name: str, value: int, minimum: int, maximum: int) -> None:
    """Check a negotiated limit. For both ``value`` and ``maximum``, 0 means no limit."""
    unlimited = " (no limit)" if value == 0 else ""
    if value and value < minimum:
        relation = "lower than the minimum"
        bound = minimum
    elif maximum and (not value or value > maximum):
        relation = "higher than the maximum"
        bound = maximum
    else:
        return
    raise not_allowed(f"negotiated {name} = {value}{unlimited} is {relation} allowed value ({bound})")


def _open(connection: Connection, method: m.ConnectionOpen) -> None:
    """Open the virtual host, possibly asynchronously, and then send ``connection.open-ok``."""

    def send_open_ok() -> None:
        connection.vhost = method.virtual_host
        connection.state = ConnectionState.RUNNING
        connection.send(m.ConnectionOpenOk())

    done = connection.stall(send_open_ok, partial(_fail, connection, method))
    connection.broker.open(connection, method.virtual_host, done)


def _update_secret(connection: Connection, method: m.ConnectionUpdateSecret) -> None:
    """Replace the token. Input is suspended, so that later frames are checked against the new token."""
    done = connection.stall(
        partial(connection.send, m.ConnectionUpdateSecretOk()), partial(_fail, connection, method)
    )
    connection.broker.update_secret(connection, method.new_secret.decode("utf-8", "replace"), done)


def _fail(connection: Connection, method: m.Method, error: AmqpError) -> None:
    connection.fail(error.during(method.class_id, method.method_id))


def parse_credentials(mechanism: str, response: bytes) -> tuple[str, str]:
    """Return (user, password) from a SASL response.

    Raise ``AmqpError`` 503 for an unsupported mechanism, or 502 for a malformed response. Error texts never
    include the response, because it contains the password.
    """
    if mechanism == "PLAIN":
        user, password = _parse_plain(response)
    elif mechanism == "AMQPLAIN":
        user, password = _parse_amqplain(response)
    else:
        raise command_invalid(f"unknown authentication mechanism '{mechanism}'")
    return user, password


def _parse_plain(response: bytes) -> tuple[str, str]:
    parts = response.split(b"\0")
    if len(parts) != 3:
        raise _invalid_response("PLAIN", "the response must have three parts separated by NUL octets")
    identity, raw_user, raw_password = parts
    if identity not in (b"", raw_user):
        raise _invalid_response("PLAIN", "acting as another user is not supported")
    try:
        return raw_user.decode(), raw_password.decode()
    except UnicodeDecodeError as exc:
        raise _invalid_response("PLAIN", "the response is not UTF-8") from exc


def _parse_amqplain(response: bytes) -> tuple[str, str]:
    encoded_table = len(response).to_bytes(4, "big") + response
    table, _ = decode_table(encoded_table, 0, len(encoded_table))
    user = table.get("LOGIN")
    password = table.get("PASSWORD")
    if not isinstance(user, str) or not isinstance(password, str):
        raise _invalid_response("AMQPLAIN", "the response is missing the LOGIN or PASSWORD field")
    return user, password


def _invalid_response(mechanism: str, reason: str) -> AmqpError:
    return syntax_error(f"response of authentication mechanism {mechanism} is invalid: {reason}")
