"""MQTT 3.1 permits flags that later versions forbid."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.mqtt.packets import CONNECT, encode_binary, encode_packet
from tests.sim.system.mqtt.codec import Codec, Type
from tests.unit.engine.mqtt.node import FakeSessionService

CLEAN_SESSION = 0x02
WILL_QOS_1 = 0x08
RESENT_PACKETS = b"\x8a\x06\0\1\0\1a\0" + b"\xaa\x05\0\2\0\1a" + b"\x6a\x02\0\3"


@pytest.mark.parametrize(
    ("name", "level", "flags", "replies"),
    [
        ("MQIsdp", 3, CLEAN_SESSION | WILL_QOS_1, [Type.CONNACK, Type.SUBACK, Type.UNSUBACK, Type.PUBCOMP]),
        ("MQTT", 4, CLEAN_SESSION, [Type.CONNACK]),
        ("MQTT", 4, CLEAN_SESSION | WILL_QOS_1, []),
    ],
)
def test_only_mqtt_3_1_accepts_dup_and_unused_will_flags(
    name: str, level: int, flags: int, replies: list[Type]
) -> None:
    node = FakeSessionService()
    connection = node.connect()
    connect = encode_packet(CONNECT, encode_binary(name) + bytes((level, flags, 0, 0)) + encode_binary("c"))
    connection.receive(connect + RESENT_PACKETS, 0.0)
    node.run_until_idle()
    received, _ = Codec(is_v5=False).split(b"".join(connection.take_output()))
    assert [packet.type for packet in received] == replies
