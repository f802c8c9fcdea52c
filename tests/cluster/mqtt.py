"""A cluster with MQTT listeners, and a paho-mqtt client whose callbacks a test can wait for."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from queue import SimpleQueue
from typing import Any, Self

from paho.mqtt.client import Client, MQTTMessage, MQTTv5, MQTTv311
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S


class MqttCluster(Cluster):
    first_mqtt_port = 0

    def env_of(self, name: str) -> dict[str, str]:
        return {"MQ_MQTT_PORT": str(self.first_mqtt_port)}

    def mqtt_port(self, name: str) -> int:
        return self.first_mqtt_port + self.names.index(name)


def properties(packet_type: int = PacketTypes.PUBLISH, **values: object) -> Properties:
    result = Properties(packet_type)
    for name, value in values.items():
        setattr(result, name, value)
    return result


class Device:
    """A client that keeps its own session state across calls of ``connect``, and never reconnects automatically."""

    def __init__(self, client_id: str, *, is_persistent: bool = False, is_v5: bool = True) -> None:
        self._is_persistent = is_persistent
        self._is_v5 = is_v5
        self.client = client = Client(
            CallbackAPIVersion.VERSION2,
            client_id,
            None if is_v5 else not is_persistent,
            protocol=MQTTv5 if is_v5 else MQTTv311,
            reconnect_on_failure=False,
        )
        self._connacks, self._replies, self.acks, self.disconnects = (SimpleQueue[Any]() for _ in range(4))
        self.messages = SimpleQueue[MQTTMessage]()
        self.has_session = False
        client.on_connect = lambda _client, _data, flags, reason, _: self._connacks.put((flags, reason))
        client.on_subscribe = client.on_unsubscribe = lambda *arguments: self._replies.put(arguments[3])
        client.on_publish = lambda *arguments: self.acks.put(arguments[3])
        client.on_disconnect = lambda *arguments: self.disconnects.put(arguments[3])
        client.on_message = lambda _client, _data, message: self.messages.put(message)

    def connect(self, port: int, expiry_s: int = 3600) -> Self:
        """Connect and wait for CONNACK. Raise ``ConnectionRefusedError`` with the reason."""
        self.client.loop_stop()
        if self._is_v5:
            options = properties(
                PacketTypes.CONNECT, SessionExpiryInterval=expiry_s if self._is_persistent else 0
            )
            self.client.connect("127.0.0.1", port, clean_start=not self._is_persistent, properties=options)
        else:
            self.client.connect("127.0.0.1", port)
        self.client.loop_start()
        flags, reason = self._connacks.get(timeout=WAIT_TIMEOUT_S)
        if reason.is_failure:
            raise ConnectionRefusedError(str(reason))
        self.has_session = flags.session_present
        return self

    def subscribe(self, topic_filter: str, qos: int = 1) -> int:
        """Subscribe, and return the reason code."""
        self.client.subscribe(topic_filter, qos)
        return int(self._replies.get(timeout=WAIT_TIMEOUT_S)[0].value)

    def unsubscribe(self, topic_filter: str) -> None:
        self.client.unsubscribe(topic_filter)
        self._replies.get(timeout=WAIT_TIMEOUT_S)

    def publish(
        self, topic: str, payload: bytes, qos: int = 1, retain: bool = False, **values: object
    ) -> int:
        """Publish, and return the reason code of the acknowledgement."""
        self.client.publish(topic, payload, qos, retain, properties(**values) if values else None)  # type: ignore[arg-type]
        return int(self.acks.get(timeout=WAIT_TIMEOUT_S).value)

    def receive(self) -> MQTTMessage:
        return self.messages.get(timeout=WAIT_TIMEOUT_S)

    def payloads(self, count: int) -> list[bytes]:
        return [bytes(self.receive().payload) for _ in range(count)]

    def drop(self) -> None:
        """End the connection without DISCONNECT."""
        connection = self.client.socket()
        assert isinstance(connection, socket.socket)
        connection.shutdown(socket.SHUT_RDWR)
        self.client.loop_stop()

    def close(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()


@contextmanager
def connected(
    port: int, client_id: str, *filters: str, will_topic: str = "", is_persistent: bool = True
) -> Iterator[Device]:
    """Connect a device and subscribe it to ``filters``. Disconnect it at the end of the block."""
    with closing(Device(client_id, is_persistent=is_persistent)) as device:
        if will_topic:
            device.client.will_set(will_topic, b"gone", 1)
        device.connect(port)
        for topic_filter in filters:
            device.subscribe(topic_filter)
        yield device
