"""STOMP and MQTT clients with the interface of the AMQP client, as far as the protocols allow."""

from __future__ import annotations

from tests.sim.system.clients import Arguments, Client, Headers
from tests.sim.system.mqtt.codec import FIRST_ERROR_REASON, Codec, Type, Will

CODEC = Codec(is_v5=True)
SESSION_EXPIRY_S = 3600
REPLY = (0, 0)
"""Stands for the reply to any request, because these clients send one at a time."""


class StompClient(Client):
    """Bodies must not contain NUL. The receipt of a message is its number on this connection."""

    def __init__(self) -> None:
        super().__init__()
        self._publish_count = 0
        self._ack_ids: list[str] = []
        self._headers: Headers = {}

    def read_headers(self) -> Headers:
        return self._headers

    def _send(self, command: str, headers: Headers, body: bytes = b"") -> None:
        lines = [command, *(f"{name}:{value}" for name, value in headers.items())]
        self._write("\n".join(lines).encode() + b"\n\n" + body + b"\0")

    async def _open(self) -> None:
        self._send("CONNECT", {"accept-version": "1.2", "host": "/", "login": "guest", "passcode": "guest"})
        await self._expect(REPLY)

    async def confirm(self) -> None:
        """Do nothing, because every message asks for a receipt."""

    def publish_to(self, exchange: str, key: str, body: bytes, headers: Headers, priority: int) -> None:
        self._publish_count += 1
        destination = f"/exchange/{exchange}/{key}" if exchange else f"/amq/queue/{key}"
        headers = {
            **headers,
            "destination": destination,
            "priority": priority,
            "receipt": self._publish_count,
        }
        self._send("SEND", headers, body)

    async def consume(self, queue: str, prefetch: int, arguments: Arguments | None = None) -> None:
        headers: Arguments = {"id": 0, "destination": f"/amq/queue/{queue}", "ack": "client-individual"}
        self._send("SUBSCRIBE", headers | {"prefetch-count": prefetch or 1000, "receipt": 0})
        await self._expect(REPLY)

    def ack(self, tag: int, multiple: bool = False) -> None:
        self._send("ACK", {"id": self._ack_ids[tag]})

    def reject(self, tag: int, requeue: bool) -> None:
        self._send("NACK", {"id": self._ack_ids[tag], "requeue": str(requeue).lower()})

    def data_received(self, data: bytes) -> None:
        *frames, self._buffer = (self._buffer + data).split(b"\0")
        for frame in frames:
            head, _, body = frame.lstrip(b"\n").partition(b"\n\n")
            command, *lines = head.decode().split("\n")
            headers = dict(line.split(":", 1) for line in lines)
            if command == "MESSAGE":
                self._ack_ids.append(headers["ack"])
                self._headers = headers
                self.on_message(len(self._ack_ids) - 1, headers["redelivered"] == "true", body)
            elif command == "ERROR":
                self.close(f"{'404 ' if 'not_found' in headers['message'].lower() else ''}{body.decode()}")
            elif receipt := int(headers.get("receipt-id", 0)):
                self.on_confirm(receipt, False, True)
            else:
                self._on_reply(REPLY, b"")


class MqttClient(Client):
    """Uses QoS 1, and retains its messages to the topics below ``status``."""

    _publish_count = 0
    retained_body = b""
    """The last message with the retain flag. It repeats a topic's value, so it is not passed on."""

    async def _open(self) -> None:
        """Leave that to ``log_in``."""

    async def log_in(
        self, client_id: str, will: Will | None = None, *, is_persistent: bool = False, keep_alive_s: int = 20
    ) -> None:
        self._write(
            CODEC.connect(
                client_id, not is_persistent, SESSION_EXPIRY_S if is_persistent else 0, keep_alive_s, will
            )
        )
        await self._expect(REPLY)

    def publish_to(self, exchange: str, key: str, body: bytes, headers: Headers, priority: int) -> None:
        self._publish_count += 1
        self._write(CODEC.publish(key, body, 1, self._publish_count, key.startswith("status/"), False))

    async def subscribe(self, topic_filter: str) -> None:
        self._write(CODEC.subscribe(1, [topic_filter], 1))
        await self._expect(REPLY)

    def ack(self, tag: int, multiple: bool = False) -> None:
        self._write(CODEC.acknowledge(Type.PUBACK, tag))

    def data_received(self, data: bytes) -> None:
        packets, self._buffer = CODEC.split(self._buffer + data)
        for packet in packets:
            if packet.type is Type.PUBLISH and packet.flags & 1 and not self.is_closed:
                self.retained_body = packet.payload
                self.ack(packet.packet_id)
            elif packet.type is Type.PUBLISH:
                self.on_message(packet.packet_id, bool(packet.flags & 8), packet.payload)
            elif packet.type is Type.PUBACK:
                self.on_confirm(packet.packet_id, False, packet.reason < FIRST_ERROR_REASON)
            elif packet.type is Type.DISCONNECT or packet.reason >= FIRST_ERROR_REASON:
                self.close(f"{packet.type.name} {packet.reason:#x}")
            else:
                self._on_reply(REPLY, b"")
