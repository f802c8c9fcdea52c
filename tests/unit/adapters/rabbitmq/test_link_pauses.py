"""A link that is paused on RabbitMQ cannot reach its source, and keeps everything that resuming it needs."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.adapters.rabbitmq.link_pauses import PAUSED_HOST, as_paused, as_resumed, is_paused
from brokers.embedded.engine.core.links.definitions import parse_uris


@pytest.mark.parametrize("delay", [{}, {"reconnect-delay": 0}, {"reconnect-delay": 1.5}])
@pytest.mark.parametrize(
    "source",
    [
        {"src-uri": "amqp://"},
        {"src-uri": "amqp://", "src-protocol": "local"},
        {"src-uri": "amqp://ann@/%2F", "dest-uri": "amqp://elsewhere"},
        {"uri": "amqps://ann:secret@[::1]:5671/shop?heartbeat=5&verify=verify_none"},
        {"uri": ["amqp://one", "amqp://two:5673?heartbeat=5"]},
    ],
)
def test_resuming_restores_the_definition(source: dict[str, Any], delay: dict[str, Any]) -> None:
    value = source | delay
    paused = as_paused(value)
    assert {uri.host for uri in parse_uris(paused[next(iter(source))])} == {PAUSED_HOST}
    assert paused.get("src-protocol") != "local", "that protocol ignores the host"
    assert paused.get("dest-uri") == value.get("dest-uri")
    assert (is_paused(value), is_paused(paused)) == (False, True)
    assert as_paused(paused) == paused
    assert as_resumed(paused) == as_resumed(value) == value
