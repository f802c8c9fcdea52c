"""The keys of bindings. The expected values come from RabbitMQ 4.2.5."""

from __future__ import annotations

from decimal import Decimal

import pytest

from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.http_api.properties_key import normalize_key, properties_key


@pytest.mark.parametrize(
    ("routing_key", "arguments", "expected"),
    [
        ("", {}, "~"),
        ("a b/~#*.é-_+%", {}, "a+b%2F%7E%23%2A.%C3%A9-_%2B%25"),
        ("k", {"a": "b"}, "k~KCO9yA"),
        ("h", {"n": 1}, "h~hadFaw"),
        ("h", {"n": -7}, "h~bCdkJA"),
        ("h", {"n": 2**28}, "h~H0qpNQ"),
        ("h", {"n": 2**40}, "h~TJjKpw"),
        ("h", {"t": True, "f": False}, "h~pkJguw"),
        ("h", {"f": 1.5}, "h~fF0G0A"),
        ("h", {"l": [1, "a"], "e": []}, "h~atBu1w"),
        ("h", {"m": {"b": "", "a": "0123456789abcdefghijklmnopq"}}, "h~rR9l1w"),
        ("h", {"x-match": "all", "b": "c"}, "h~p8yuZA"),
    ],
)
def test_key_equals_rabbitmqs(routing_key: str, arguments: dict[str, object], expected: str) -> None:
    assert properties_key(routing_key, arguments) == expected
    assert normalize_key(expected) == expected


def test_values_that_only_amqp_clients_can_send_have_distinct_keys() -> None:
    values = [None, "undefined", b"1", "1", Decimal(1), Timestamp(1), 1, "\udcff", float("nan")]
    assert len({properties_key("\udcfe", {"a": value}) for value in values}) == len(values)


def test_key_is_recognized_without_its_percent_encoding() -> None:
    assert normalize_key("orders.*.#") == properties_key("orders.*.#", {})
