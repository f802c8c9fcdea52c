"""The probes of the table.

A limit's probe uses the given amount, and raises ``ConnectionError`` if the broker refuses it. A timeout's probe
returns the seconds until the broker acts, or infinity after ``max_s``. It starts at the most lenient phase of
RabbitMQ's periodic check, and reads the clock before it sends, so that load cannot shorten the result.
"""

from __future__ import annotations

import struct
import time
from math import inf
from typing import Final

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.constants import ACK_TIMEOUT_MARKER, DIRECT_REPLY_TO
from brokers.embedded.engine.core.amqp.frames import HEARTBEAT, method_frame
from tests.bench.rawclient import frame, long, short
from tests.peers.boundaries.clients import (
    AmqpClient,
    Client,
    MqttClient,
    Ports,
    RefusedError,
    StompClient,
    unique_name,
)
from tests.sim.system.mqtt.codec import Type, encode_packet, encode_string

HEARTBEAT_S: Final = 4
CONSUMER_TIMEOUT_MS: Final = 1000
"""Both brokers are started with this consumer timeout."""
EXPIRES_MS: Final = 5000
"""Equal to RabbitMQ's check interval for quorum queues, so that a new queue narrowly survives the first check."""
POLL_INTERVAL_S: Final = 0.2
QUORUM: Final[dict[str, object]] = {"x-queue-type": "quorum"}

_HEADERS_FLAG = b"\x20\0"
_REPLY_TO_FLAG = b"\x02\0"
_EXPIRATION_FLAG = b"\x01\0"
_TOPIC_ALIAS = b"\x23"
_USER_PROPERTY = b"\x26"

# Timeouts


def silent_login(listener: str, ports: Ports, max_s: float) -> float:
    started_at = time.monotonic()
    with Client(getattr(ports, listener)) as client:
        return client.time_until_end(started_at, max_s)


def silent_websocket_login(ports: Ports, max_s: float) -> float:
    started_at = time.monotonic()
    with Client(ports.web_mqtt) as client:
        client.socket.sendall(
            b"GET /ws HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Protocol: mqtt\r\n\r\n"
        )
        assert client.read_until(b"\r\n\r\n").startswith(b"HTTP/1.1 101")
        return client.time_until_end(started_at, max_s)


def amqp_heartbeat(ports: Ports, max_s: float) -> float:
    with AmqpClient(ports.amqp) as client:
        client.open(HEARTBEAT_S)
        started_at = time.monotonic()
        client.socket.sendall(HEARTBEAT)
        return client.time_until_end(started_at, max_s)


def mqtt_keep_alive(ports: Ports, max_s: float) -> float:
    with MqttClient(ports.mqtt) as client:
        client.open(keep_alive_s=HEARTBEAT_S)
        time.sleep(POLL_INTERVAL_S)  # RabbitMQ starts its checks after the CONNACK.
        started_at = time.monotonic()
        client.socket.sendall(encode_packet(Type.PINGREQ))
        return client.time_until_end(started_at, max_s)


def stomp_heartbeat(ports: Ports, max_s: float) -> float:
    with StompClient(ports.stomp) as client:
        client.open(1000 * HEARTBEAT_S)
        started_at = time.monotonic()
        client.socket.sendall(b"\n")
        return client.time_until_end(started_at, max_s)


def unanswered_close(ports: Ports, max_s: float) -> float:
    with AmqpClient(ports.amqp) as client:
        client.open()
        started_at = time.monotonic()
        client.send(m.BasicQos(), channel=2)  # The channel is not open, which is a connection error.
        return client.time_until_end(started_at, max_s)


def amqp_unacked(ports: Ports, max_s: float) -> float:
    with AmqpClient(ports.amqp) as client:
        client.open()
        queue = client.declare()
        client.call(m.BasicConsume(queue), m.BasicConsumeOk)
        started_at = time.monotonic()
        client.publish(queue)
        return client.time_until_end(started_at, max_s, ACK_TIMEOUT_MARKER.encode())


def stomp_unacked(ports: Ports, max_s: float) -> float:
    destination = f"destination:/queue/{unique_name()}"
    with StompClient(ports.stomp) as client:
        client.open()
        client.call(f"SUBSCRIBE\nid:1\nack:client\nreceipt:1\n{destination}\n\n\0".encode())
        started_at = time.monotonic()
        client.call(f"SEND\n{destination}\n\n\0".encode())
        return client.time_until_end(started_at, max_s, b"ERROR")


def mqtt_unacked(ports: Ports, max_s: float) -> float:
    topic = unique_name()
    with MqttClient(ports.mqtt) as client:
        client.open()
        client.call(client.codec.subscribe(1, [topic], qos=1))
        started_at = time.monotonic()
        client.publish(topic)
        return client.time_until_end(started_at, max_s)


def unused_queue(queue_type: str, ports: Ports, max_s: float) -> float:
    with AmqpClient(ports.amqp) as client:
        client.open()
        started_at = time.monotonic()
        queue = client.declare({"x-queue-type": queue_type, "x-expires": EXPIRES_MS})
        if queue_type == "quorum":
            time.sleep(POLL_INTERVAL_S)
            started_at = time.monotonic()
            client.call(m.BasicGet(queue), m.BasicGetEmpty)
        while time.monotonic() < started_at + max_s:
            time.sleep(POLL_INTERVAL_S)
            # Unlike a passive declaration, a publish does not renew the queue.
            client.publish(queue)
            client.send(m.BasicQos())
            if isinstance(client.receive(), m.BasicReturn):
                return time.monotonic() - started_at
        return inf


# Limits of AMQP


def login_frame(ports: Ports, size: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.start(size)


def body_frame(ports: Ports, size: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        client.send(m.BasicPublish("", unique_name()))
        client.socket.sendall(frame(2, 1, struct.pack(">HHQH", 60, 0, size, 0)) + frame(3, 1, bytes(size)))
        client.call(m.BasicQos(), m.BasicQosOk)


def channels(ports: Ports, count: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        for number in range(2, count + 1):
            client.send(m.ChannelOpen(), number)
            client.expect(m.ChannelOpenOk)


def consumers(ports: Ports, count: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        queue = client.call(m.QueueDeclare(exclusive=True), m.QueueDeclareOk).queue
        methods = (m.BasicConsume(queue, str(number), nowait=True) for number in range(count))
        client.socket.sendall(b"".join(method_frame(1, method) for method in methods))
        client.call(m.BasicQos(), m.BasicQosOk)


def _publish(ports: Ports, body: bytes = b"", properties: bytes = b"\0\0") -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        queue = client.call(m.QueueDeclare(exclusive=True), m.QueueDeclareOk).queue
        assert not client.is_returned(queue, body, properties)


def _publish_header(ports: Ports, name: str, value: bytes) -> None:
    _publish(ports, properties=_HEADERS_FLAG + long(short(name) + value))


def message_size(ports: Ports, size: int) -> None:
    _publish(ports, bytes(size))


def header_size(ports: Ports, size: int) -> None:
    _publish_header(
        ports, "h", b"S" + long(b"x" * (size - 25))
    )  # The rest of the frame's payload has 25 bytes.


def header_values(ports: Ports, count: int) -> None:
    _publish_header(ports, "h", b"A" + long(b"t\1" * (count - 1)))


def header_depth(ports: Ports, depth: int) -> None:
    value = b"t\1"
    for _ in range(depth - 1):
        value = b"A" + long(value)
    _publish_header(ports, "h", value)


def cc_keys(ports: Ports, count: int) -> None:
    _publish_header(ports, "CC", b"A" + long(b"".join(b"S" + long(b"%d" % key) for key in range(count))))


def expiration(ports: Ports, ttl_ms: int) -> None:
    _publish(ports, properties=_EXPIRATION_FLAG + short(str(ttl_ms)))


def queue_name(ports: Ports, size: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        client.call(m.QueueDeclare(unique_name().ljust(size, "x"), durable=True), m.QueueDeclareOk)


def _declare(ports: Ports, arguments: dict[str, object]) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        client.declare(arguments)


def queue_argument(name: str, ports: Ports, value: int) -> None:
    _declare(ports, {name: value})


def argument_values(ports: Ports, count: int) -> None:
    _declare(ports, {f"a{number}": True for number in range(count)})


def argument_size(ports: Ports, size: int) -> None:
    _declare(ports, {"a": "x" * (size - len('{"a":""}'))})


def hash_wildcards(ports: Ports, count: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        key = ".".join([unique_name(), *["#.a"] * count])
        client.call(m.QueueBind(client.declare(), "amq.topic", key), m.QueueBindOk)


def deliveries(ports: Ports, count: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        queue = client.declare(QUORUM)
        client.is_returned(queue)
        for _ in range(count):
            client.send(m.BasicGet(queue))
            reply = client.receive()
            if not isinstance(reply, m.BasicGetOk):
                raise RefusedError("the broker dropped the message")
            client.send(m.BasicNack(reply.delivery_tag))


def full_queue(queue_type: str, ports: Ports, count: int) -> None:
    with AmqpClient(ports.amqp) as client:
        client.open()
        queue = client.declare(
            {"x-queue-type": queue_type, "x-max-length": 5, "x-overflow": "reject-publish"}
        )
        for _ in range(count):
            client.is_returned(queue)
            time.sleep(POLL_INTERVAL_S)  # RabbitMQ notifies the channel of a full queue asynchronously.


# Limits of MQTT


def _user_property(size: int) -> bytes:
    """Return a user property of ``size`` bytes."""
    return _USER_PROPERTY + encode_string(b"p") + encode_string(b"x" * (size - 6))


def mqtt_connect_size(ports: Ports, size: int) -> None:
    with MqttClient(ports.mqtt) as client:
        client.open(properties=_user_property(size - 47))  # The other fields have 47 bytes.


def mqtt_client_id(ports: Ports, size: int) -> None:
    with MqttClient(ports.mqtt) as client:
        client.open(unique_name().ljust(size, "x"))


def _publish_mqtt(ports: Ports, topic: str = "t", payload: bytes = b"", properties: bytes = b"") -> None:
    with MqttClient(ports.mqtt) as client:
        client.open()
        client.publish(topic, payload, properties)


def mqtt_publish_size(ports: Ports, size: int) -> None:
    _publish_mqtt(ports, payload=bytes(size - 6))  # The other fields have 6 bytes.


def mqtt_topic(ports: Ports, size: int) -> None:
    _publish_mqtt(ports, "x" * size)


def mqtt_topic_alias(ports: Ports, alias: int) -> None:
    _publish_mqtt(ports, properties=_TOPIC_ALIAS + alias.to_bytes(2))


def mqtt_properties(ports: Ports, count: int) -> None:
    _publish_mqtt(ports, properties=_user_property(7) * count)


def mqtt_filters(ports: Ports, count: int) -> None:
    with MqttClient(ports.mqtt) as client:
        client.open()
        client.call(client.codec.subscribe(1, [f"filters/{number}" for number in range(count)], qos=0))


# Limits of STOMP

_SEND: Final = "SEND\ndestination:/topic/t\nreceipt:{receipt}\n{headers}\n{body}\0"


def _send_stomp(ports: Ports, receipt: str = "1", headers: str = "", body: str = "") -> None:
    with StompClient(ports.stomp) as client:
        client.open()
        client.call(_SEND.format(receipt=receipt, headers=headers, body=body).encode())


_EMPTY_SEND_BYTES: Final = len(_SEND.format(receipt="1", headers="", body=""))


def stomp_frame_size(ports: Ports, size: int) -> None:
    _send_stomp(ports, body="x" * (size - _EMPTY_SEND_BYTES))


def stomp_head_size(ports: Ports, size: int) -> None:
    _send_stomp(ports, headers=f"h:{'x' * (size - _EMPTY_SEND_BYTES - 2)}\n")


def stomp_headers(ports: Ports, count: int) -> None:
    _send_stomp(ports, headers="".join(f"h{number}:1\n" for number in range(count - 2)))


def stomp_receipt(ports: Ports, size: int) -> None:
    _send_stomp(ports, receipt="x" * size)


# Direct replies

RETURNED_REPLIES: Final = ["malformed", "unknown node"]


def find_returned_replies(requester_port: int, server_port: int) -> list[str]:
    """Send mandatory direct replies to several kinds of address, and name those that are returned."""
    with AmqpClient(requester_port) as requester, AmqpClient(server_port) as server:
        requester.open()
        server.open()
        queue = requester.declare()
        requester.call(m.BasicConsume(DIRECT_REPLY_TO, no_ack=True), m.BasicConsumeOk)
        requester.is_returned(queue, properties=_REPLY_TO_FLAG + short(DIRECT_REPLY_TO))
        server.call(m.BasicConsume(queue, no_ack=True), m.BasicConsumeOk)
        server.expect(m.BasicDeliver)
        address = server.read_properties().reply_to
        assert address is not None
        results = {"live": server.is_returned(address)}
        requester.expect(m.BasicDeliver)
        requester.send(m.ConnectionClose(), 0)
        requester.expect(m.ConnectionCloseOk)
        results["closed"] = server.is_returned(address)
        results["malformed"] = server.is_returned(f"{DIRECT_REPLY_TO}.malformed")
        results["unknown node"] = server.is_returned(f"{DIRECT_REPLY_TO}.999.token")
    return [name for name, is_returned in results.items() if is_returned]
