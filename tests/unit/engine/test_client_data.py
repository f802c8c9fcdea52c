"""A canary in any field of any protocol reaches the client that sent it, and no log, row or close reason."""

from __future__ import annotations

import ast
import logging
from collections.abc import Iterator
from dataclasses import fields
from itertools import product
from pathlib import Path
from string import Formatter
from typing import Any, Final

import pytest

from brokers.embedded import engine
from brokers.embedded.engine.control.link_rows import LinkEnd, LinkRow
from brokers.embedded.engine.control.log_rows import LogQuery
from brokers.embedded.engine.control.rows import Refusal
from brokers.embedded.engine.core.amqp import errors as amqp_errors
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.connection import Connection
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.frames import frame, method_frame
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.metadata.authorization import UserAuthorizer
from brokers.embedded.engine.core.metadata.topology import TopicPermission
from brokers.embedded.engine.core.mqtt import packets
from brokers.embedded.engine.core.mqtt.packets import Property, encode_binary, encode_packet, with_length
from brokers.embedded.engine.core.stomp.frames import StompError, encode_frame
from brokers.embedded.engine.log_files import log_dir, read_node_log
from brokers.embedded.engine.node.listeners.refusals import Client
from brokers.text.client_data import PLACEHOLDER, ClientData, redact_client_data
from tests.unit.engine.amqp.recording import AmqpDriver, RecordingBroker, open_client, publish, route
from tests.unit.engine.mqtt.node import FakeSessionService
from tests.unit.engine.node.test_refusals import Table
from tests.unit.engine.stomp.client import StompDriver, connected

ENGINE: Final = Path(engine.__file__).parent
CANARY: Final = "41119"
VALUES: Final = (CANARY + "x", f"x{CANARY}", f"-{CANARY}", CANARY * 3, f"{CANARY}/#/'\"", CANARY + "é" * 200)
"""The canary in words, as a negative and a large number, in an invalid topic, and in a text that is too long."""
STOMP_HEADERS: Final = (
    "ack", "content-length", "content-type", "correlation-id", "destination", "expiration", "heart-beat", "id",
    "message-id", "prefetch-count", "priority", "reply-to", "timestamp", "transaction", "user-id", "x-priority",
)  # fmt: skip


def has_canary(text: str) -> bool:
    return CANARY in text or ",".join(map(str, CANARY.encode())) in text


def send_amqp() -> Iterator[Connection]:
    requests = [
        *(frame(kind, channel, CANARY.encode()) for kind, channel in product((1, 2, 3, 7, 8), (0, 1))),
        frame(3, 1, CANARY.encode())[:-1] + b"\0",
        method_frame(0, m.ConnectionClose(541, CANARY)),
    ]
    texts = [field.name for field in fields(BasicProperties) if field.type == "str | None"]
    for value in VALUES[:-1]:
        tables: list[Any] = [{name: value} for name in (value, "CC", "BCC", "x-death", "x-delay")]
        values: list[dict[str, Any]] = [{name: value} for name in texts]
        values += ({"headers": table} for table in tables)
        requests += (publish(1, properties=BasicProperties(**item)) for item in values)
        requests.append(publish(1, value.encode(), exchange="missing", routing_key=value))
    for request in requests:
        client = open_client()
        client.receive(request)
        yield client.connection
    client = AmqpDriver()
    client.receive(CANARY.encode() * 2)
    yield client.connection


def send_stomp() -> Iterator[Connection]:
    valid = {"destination": "/topic/a", "id": "1", "accept-version": "1.2"}
    commands = ("SEND", "SUBSCRIBE", "UNSUBSCRIBE", "ACK", "BEGIN", "COMMIT")
    headers = [{**valid, name: value} for name, value in product(STOMP_HEADERS, VALUES)]
    for prefix, value in product(("/", "/topic/", "/temp-queue/", "/exchange/logs/a/"), VALUES):
        headers.append({**valid, "destination": prefix + value})
    # A plain word as the destination, or a durable subscription's ID, names a queue.
    headers = [item for item in headers if "/" in item["destination"]]
    requests = [encode_frame(command, item) * 2 for command, item in product(commands, headers)]
    endings = ("\n\n", "\nx\n\n", "\nx:\\4\n\n")
    requests += (f"SEND\ndestination:/queue/q\n\nid\0{CANARY}{ending}\0".encode() for ending in endings)
    for request in requests:
        client = connected()
        client.connection.receive(request, 0.0)
        yield client.connection
    for value in VALUES:
        client = StompDriver()
        client.connection.receive(encode_frame("CONNECT", {"heart-beat": value}), 0.0)
        yield client.connection


def send_mqtt() -> Iterator[Connection]:
    connect = encode_packet(packets.CONNECT, b"\0\4MQTT\5\2\0\0\0" + encode_binary("device"))
    conversations = [[encode_packet(packets.CONNECT, encode_binary(CANARY) + b"\5\2\0\0\0\0\0")]]
    for value in VALUES:
        text = encode_binary(value)
        pairs = [(Property.RESPONSE_TOPIC, value), (Property.CONTENT_TYPE, value)]
        conversations.append([connect, encode_packet(0x30, text + b"\0" + text)])
        conversations.append([connect, encode_packet(0x82, b"\0\1\0" + text + b"\0")])
        conversations.append([connect, encode_packet(0xA2, b"\0\1\0" + text)])
        for pair in (*pairs, (Property.USER_PROPERTY, (value, value))):
            properties = with_length(packets.encode_properties([pair]))
            conversations.append([connect, encode_packet(0x30, encode_binary("a") + properties)])
    conversations.append([connect, encode_packet(0x82, b"\0\1\0" + encode_binary("#") + b"\0")])
    for conversation in conversations:
        service = FakeSessionService()
        connection = service.connect()
        for packet in conversation:
            connection.receive(packet, 0.0)
            service.run_until_idle()
        for consumer in service.broker.consumers:
            header = publish(1, b"")[-15:-1]
            consumer.deliver([(0, False, route("", f"{CANARY}.#"), header, b"")])
        yield connection


def send_denied_topic() -> Iterator[Connection]:
    permission = TopicPermission(write="^$", read="^$")
    connection = open_client().connection
    with pytest.raises(AmqpError) as caught:
        UserAuthorizer("guest", "/", None, {"logs": permission}).check_topic("write", "logs", CANARY)
    connection.fail(caught.value)
    yield connection


def list_calls(*packages: str) -> Iterator[tuple[str, ast.Call]]:
    """Yield the name of the function, and the syntax tree, of each call in these parts of the engine."""
    for package in packages:
        for path in ENGINE.glob(f"{package}.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Call):
                    yield ast.unparse(node.func).rpartition(".")[2], node


def test_canaries_reach_only_their_sender(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors: list[AmqpError] = []
    outputs: list[str] = []

    def refused(
        _broker: object,
        connection: Connection,
        error: AmqpError,
        channel: Channel | None = None,
        count: int = 1,
    ) -> None:
        table = Table()
        table.on_error(connection, error, channel, count, "")
        (row,) = table.report()
        errors.append(error)
        outputs.extend((repr(row), repr(table.report_data()), repr(error), str(error), repr(vars(error))))

    monkeypatch.setattr(RecordingBroker, "refused", refused)
    caplog.set_level(logging.DEBUG)
    for send in (send_amqp, send_stomp, send_mqtt, send_denied_topic):
        outputs.extend(connection.reason for connection in send())
    assert [text for text in (*outputs, *caplog.messages) if has_canary(text)] == []

    for error in errors:
        assert PLACEHOLDER not in error.reply_text()
        assert redact_client_data(str(error)) == str(error)
        if not isinstance(error, StompError):  # The other errors have the same wording in release 1.0.0.
            assert not has_canary(redact_client_data(error.reply_text()))

    # Each text that quotes client data must have occurred, so a new one needs a request above.
    literals = {part for error in errors for part in error.client_text.parts if isinstance(part, str)}
    for name, call in list_calls("core/**/*"):
        if name == "quote":
            template: str = ast.literal_eval(call.args[0])
            assert {literal for literal, *_ in Formatter().parse(template)} <= literals, template


REVIEWED_VALUES: Final = {
    "' or '.join(reserved)", "','.join(VERSIONS)", "HEADER.size", "Property(code).name", "alias", "argument",
    "body_size", "bound", "channel", "channel.number", "class_id", "cls.name", "code", "current",
    "description", "end - pos", "exchange_type", "expected", "first_byte", "flags", "flags & ~_KNOWN_FLAGS",
    "frame.command", "high", "key_count", "kind", "len(header)", "len(payload)", "len(self.channels)",
    "length", "level", "limit", "low", "max_payload", "mechanism", "method.prefetch_size", "method_id",
    "name", "name.name", "options", "pos", "reason", "received", "relation",
    "resource('exchange', name, vhost)", "resource('queue', name, vhost)", "resource(kind, name, vhost)",
    "self", "self._content_length", "self._end - self.position", "self._receive_interval_s",
    "self.channel_max", "self.heartbeat", "self.max_body_bytes", "self.owner.describe_excess()",
    "self.settings.max_message_size", "self.state.value", "settings.max_consumers", "size",
    "size - self._remaining_bytes", "state.value", "tag", "timeout_ms", "type(value).__name__",
    "type_name(headers[name])", "unlimited", "value", "vhost", "weight", "width",
}  # fmt: skip
"""The values that the errors of the protocols contain without ``ClientData``: numbers, and names of resources."""


def test_errors_contain_only_reviewed_values() -> None:
    """Wrap any other value in ``ClientData``, unless no part of a message can be in it."""
    factories = {name for name, value in vars(amqp_errors).items() if callable(value)}
    factories |= {"malformed", "protocol_error", "drop", "end", "quote"}
    values: set[str] = set()
    for name, call in list_calls(
        "core/amqp/*", "core/mqtt/*", "core/stomp/*", "core/links/frames", "core/routing/router"
    ):
        if name in factories or name.endswith("Error"):
            parts = [node.value for node in ast.walk(call) if isinstance(node, ast.FormattedValue)]
            values.update(ast.unparse(part) for part in parts)
    assert {value for value in values if not value.isupper()} - REVIEWED_VALUES == set()


@pytest.mark.parametrize(
    "template",
    [
        "406 PRECONDITION_FAILED - user_id property set to '{}' but authenticated user was 'shop'",
        "403 ACCESS_REFUSED - write access to topic 'a' in exchange {}' in exchange 'e' in vhost '/' refused",
        "403 ACCESS_REFUSED - access to topic 'the end of this key was cut off {}...",
        "503 Bad command - 'Could not interpret command \"{}\"'",
        "503 Invalid header - \"'priority' must be an integer, not '{}'.\"",
        "bad protocol header b'{}'",
        "connection 1 from a closed: closed by client: 541 cannot charge {}",
        "a message for exchange 'e' with routing key '{}' is unroutable at the destination",
        "cannot forward a message for queue 'q': its route or properties cannot be edited (KeyError('{}'))",
        "{{badarg,{{amqp_msg,{{'P_basic',undefined}},<<\"{}\">>}}}}",
    ],
)
def test_texts_of_other_releases_and_brokers_are_redacted(template: str, tmp_path: Path) -> None:
    text = template.format(CANARY)
    log_dir(tmp_path).mkdir()
    (log_dir(tmp_path) / "node1.log").write_text(f"{text}\n{text!r}\n")
    entries = read_node_log(tmp_path, "node1", LogQuery()).entries
    link = LinkRow("/", "shovel", "s", "error", LinkEnd(), LinkEnd(), error=text)
    for shown in (
        Refusal("shop", "/", "invalid", text=text).text,
        link.error,
        *(entry.text for entry in entries),
    ):
        assert PLACEHOLDER in shown
        assert CANARY not in shown
    assert not read_node_log(tmp_path, "node1", LogQuery(search=CANARY)).entries


def test_a_node_retains_bounded_data_of_clients_that_have_logged_in() -> None:
    table = Table()
    data = [ClientData("short", "user_id"), ClientData("x" * 60_000, "destination")]
    table.record(Client("host:1"), "error", data=data)
    table.record(Client("host:2", "shop", "/"), "error", data=data)
    retained = {row.refusal.user: row.data for row in table.report_data()}
    assert retained[""] == ()
    assert retained["shop"] == (data[0], ClientData("x" * 254 + "…"))
