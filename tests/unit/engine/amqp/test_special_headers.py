"""Messages with routing-relevant properties are detected on both parser paths and never cached."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp.properties import BasicProperties
from tests.unit.engine.amqp.recording import open_client, publish, route

SPECIAL_PROPERTIES = [
    BasicProperties(headers={"CC": ["a"]}),
    BasicProperties(headers={"x": 1, "BCC": ["a"]}),
    BasicProperties(headers={"x-death": []}),
    BasicProperties(reply_to="amq.rabbitmq.reply-to"),
]


@pytest.mark.parametrize("properties", SPECIAL_PROPERTIES)
@pytest.mark.parametrize("pieces", [1, 1 << 20])
def test_special_message_is_resolved_on_every_publish(properties: BasicProperties, pieces: int) -> None:
    client = open_client()
    data = publish(1, properties=properties) * 2 + publish(1)
    for start in range(0, len(data), pieces):
        client.receive(data[start : start + pieces])
    assert [call[1] for call in client.broker.calls_of("resolve_special")] == [route("", "q")] * 2
    assert len(client.broker.calls_of("publish")) == 3


@pytest.mark.parametrize(
    "properties",
    [
        BasicProperties(headers={"C": ["a"]}),
        BasicProperties(reply_to="q"),
        BasicProperties(correlation_id="amq.rabbitmq.reply-to"),
    ],
)
def test_ordinary_message_is_not_resolved_as_special(properties: BasicProperties) -> None:
    client = open_client()
    client.receive(publish(1, properties=properties))
    assert client.broker.calls_of("resolve_special") == []
