"""Converting definitions for import into RabbitMQ."""

from __future__ import annotations

import pytest

from brokers.adapters.compat.definitions import for_rabbitmq, omissions, with_omitted_fields
from brokers.embedded.engine.control.definitions import Item


def test_undefined_queue_type_is_normalized() -> None:
    unchanged = {"name": "new", "metadata": {"default_queue_type": "quorum"}}
    old = {"name": "old", "metadata": {"default_queue_type": "undefined", "tags": []}}
    queue = {"name": "orders", "arguments": {"x-queue-type": "undefined"}}
    converted = for_rabbitmq({"vhosts": [unchanged, old], "queues": [queue]})
    assert converted["vhosts"] == [unchanged, {"name": "old", "metadata": {"tags": []}}]
    assert converted["queues"][0]["arguments"] == {"x-queue-type": "classic"}


def test_omitted_fields_get_their_defaults() -> None:
    def complete(section: str, **row: object) -> object:
        return with_omitted_fields(Item(section, row)).row

    defaults = {"durable": True, "auto_delete": False, "arguments": {}}
    assert complete("queues", auto_delete=None) == defaults
    assert complete("exchanges", type="topic", durable=False) == {
        **defaults,
        "type": "topic",
        "durable": False,
    }
    assert complete("bindings") == {"routing_key": "", "arguments": {}}
    assert complete("users") == {}


@pytest.mark.parametrize("others", [{}, {"max-queues": 5}])
def test_max_bytes_is_omitted_and_reported(others: dict[str, int]) -> None:
    row = {"component": "vhost-limits", "vhost": "/", "name": "limits", "value": {"max-bytes": 9, **others}}
    assert for_rabbitmq({"parameters": [row]})["parameters"] == ([{**row, "value": others}] if others else [])
    [omission] = omissions(Item("parameters", row), (4, 2), (), ())
    assert "max-bytes" in omission.reason
    assert omission.is_whole == (not others)
