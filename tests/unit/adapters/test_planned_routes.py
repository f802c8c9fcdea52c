"""Routes through exchanges and bindings that do not exist yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from brokers.adapters.interfaces.topology import ExchangeRow
from brokers.adapters.listing import paginate_rows
from brokers.adapters.planned_routes import extend_router
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.decoding import convert
from brokers.adapters.rabbitmq.model import parse_binding
from brokers.domain.definition_items import Item, extract_policies


def binding(source: str, destination: str, key: str, kind: str = "queue") -> Item:
    ends = {"source": source, "destination": destination, "destination_type": kind}
    return Item("bindings", {"vhost": "/", "routing_key": key, **ends})


def exchange(name: str, kind: str = "direct", **arguments: Any) -> Item:
    return Item("exchanges", {"vhost": "/", "name": name, "type": kind, "arguments": arguments})


def assert_routed(items: Sequence[Item], key: str | None, expected: list[str]) -> None:
    """Check the queues behind ``dlx`` for each way to divide ``items`` into new and existing ones."""
    for mask in range(1, 1 << len(items)):
        created = [item for index, item in enumerate(items) if mask >> index & 1]
        topology = create_topology([item for item in items if item not in created])
        assert extend_router(lambda *_: [], topology, created)("/", "dlx", key) == expected, created


def create_topology(items: Sequence[Item]) -> Mock:
    exchanges = [ExchangeRow(**item.row) for item in items if item.section == "exchanges"]
    bindings = [
        parse_binding(convert(item.row, responses.Binding)) for item in items if item.section == "bindings"
    ]
    return Mock(
        exchanges=lambda query: paginate_rows(exchanges, query),
        bindings=lambda _vhost, query: paginate_rows(bindings, query),
        policies=lambda _vhost: extract_policies(items),
    )


@pytest.mark.parametrize(
    ("exchange_type", "key", "expected"),
    [
        ("direct", "a", ["a"]),
        ("direct", "b.failed", []),
        ("direct", None, ["a", "b"]),
        ("topic", "b.failed", ["b"]),
        ("topic", "c", []),
        ("fanout", "c", ["a", "b"]),
        ("headers", "c", ["a", "b"]),
        ("x-plugin", "c", ["a", "b"]),
    ],
)
def test_keys_are_matched(exchange_type: str, key: str | None, expected: list[str]) -> None:
    items = [exchange("dlx", exchange_type), binding("dlx", "a", "a"), binding("dlx", "b", "b.*")]
    assert_routed(items, key, expected)


def test_a_cycle_of_exchanges_reaches_its_queues() -> None:
    cycle = [binding("dlx", "amq.fanout", "", "exchange"), binding("amq.fanout", "dlx", "", "exchange")]
    assert_routed([exchange("dlx"), *cycle, binding("amq.fanout", "failed", "")], None, ["failed"])


@pytest.mark.parametrize(("key", "expected"), [("a", ["a"]), ("b", ["rest"]), (None, ["a", "rest"])])
def test_unmatched_keys_reach_the_alternate_exchange(key: str | None, expected: list[str]) -> None:
    setting = {"alternate-exchange": "amq.fanout"}
    policy = Item("policies", {"vhost": "/", "name": "rest", "pattern": "^dlx$", "definition": setting})
    bindings = [binding("dlx", "a", "a"), binding("amq.fanout", "rest", "")]
    assert_routed([exchange("dlx", **setting), *bindings], key, expected)
    assert_routed([exchange("dlx"), policy, *bindings], key, expected)


@pytest.mark.parametrize(
    ("apply_to", "expected"), [("all", ["rest"]), ("exchanges", ["rest"]), ("queues", [])]
)
def test_a_pattern_that_only_rabbitmq_supports_may_set_the_alternate_exchange(
    apply_to: str, expected: list[str]
) -> None:
    rule = {
        "pattern": r"^(d)lx\1?$",
        "apply-to": apply_to,
        "definition": {"alternate-exchange": "amq.fanout"},
    }
    policy = Item("policies", {"vhost": "/", "name": "rest", **rule})
    assert_routed([exchange("dlx"), policy, binding("amq.fanout", "rest", "")], "b", expected)
