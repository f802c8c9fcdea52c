"""The catalog of the bystander test has an operation for every packet that a client may send."""

from __future__ import annotations

from brokers.embedded.engine.core.amqp import handlers
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.mqtt import packets
from brokers.embedded.engine.core.stomp import front_end
from tests.bench.rawclient import split
from tests.isolation.catalog import (
    AMQP_OPERATIONS,
    ATTACKS,
    MQTT_OPERATIONS,
    OPERATIONS,
    STOMP_OPERATIONS,
    Operation,
)
from tests.isolation.wire import AMQP_HEADER
from tests.unit.engine.stomp.client import parse

SERVER_AMQP_METHODS = {
    m.ConnectionStart,
    m.ConnectionSecure,
    m.ConnectionTune,
    m.ConnectionBlocked,
    m.ConnectionUnblocked,
    m.BasicReturn,
    m.BasicDeliver,
    m.BasicGetEmpty,
}
SERVER_MQTT_PACKETS = {packets.CONNACK, packets.SUBACK, packets.UNSUBACK, packets.PINGRESP}


def encode_samples(operations: tuple[Operation, ...]) -> list[bytes]:
    return [item.prelude + item.encode(0, 16) + item.encode(1, 16) for item in operations]


def test_every_amqp_method_has_an_operation() -> None:
    methods = {item for item in vars(m).values() if isinstance(item, type) and m.Method in item.__bases__}
    requests = {item for item in methods - SERVER_AMQP_METHODS if not item.__name__.endswith("Ok")}
    replies = {m.ConnectionStartOk, m.ConnectionTuneOk, m.ConnectionCloseOk, m.ChannelCloseOk}
    samples = {sample.replace(AMQP_HEADER, b"") for sample in encode_samples(AMQP_OPERATIONS)}
    payloads = {payload for sample in samples for kind, payload in split(sample)[0] if kind == 1}
    covered = {type(m.decode_method(payload)) for payload in payloads}
    assert m.BasicPublish in requests
    assert {*requests, *replies, *handlers._HANDLERS} - covered == set()


def test_every_mqtt_packet_has_an_operation() -> None:
    covered = set()
    for sample in encode_samples(MQTT_OPERATIONS):
        position = 0
        while position < len(sample):
            covered.add(sample[position] >> 4)
            position = sum(packets.decode_varint(sample, position + 1))
    # The remaining type is AUTH, which the broker does not support.
    accepted = set(range(1, 15)) - {first_byte >> 4 for first_byte in SERVER_MQTT_PACKETS}
    assert accepted - covered == set()


def test_every_stomp_command_has_an_operation() -> None:
    covered = {frame.command for frame in parse(*encode_samples(STOMP_OPERATIONS))}
    assert set(front_end._HANDLERS) - covered == set()


def test_every_operation_is_in_an_attack() -> None:
    used = [attack.operations[0] for attack in ATTACKS.values() if attack.mode != "refused"]
    assert [operation.name for operation in OPERATIONS if operation not in used] == []
