"""Routes through bindings that do not exist yet."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from brokers.adapters.planned_routes import extend_router
from brokers.domain.definition_items import Item


def binding(source: str, destination: str, key: str, kind: str = "queue") -> Item:
    ends = {"source": source, "destination": destination, "destination_type": kind}
    return Item("bindings", {"vhost": "/", "routing_key": key, **ends})


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize(
    ("exchange_type", "key", "expected"),
    [
        ("direct", "a", ["a"]),
        ("direct", None, ["a", "b"]),
        ("topic", "b.failed", ["b"]),
        ("topic", "c", []),
        ("fanout", "c", ["a", "b"]),
    ],
)
def test_keys_are_matched(exchange_type: str, key: str | None, expected: list[str], is_new: bool) -> None:
    created, topology = [binding("dlx", "a", "a"), binding("dlx", "b", "b.*")], Mock()
    if is_new:
        created.append(Item("exchanges", {"vhost": "/", "name": "dlx", "type": exchange_type}))
    else:
        topology.exchange.return_value.type = exchange_type
    assert extend_router(lambda *_: [], topology, created)("/", "dlx", key) == expected


def test_a_cycle_of_new_bindings_reaches_existing_queues() -> None:
    created = [binding("a", "b", "", "exchange"), binding("b", "a", "", "exchange")]
    route = extend_router(lambda _vhost, exchange, _key: [f"behind-{exchange}"], Mock(), created)
    assert route("/", "a", None) == ["behind-a", "behind-b"]
