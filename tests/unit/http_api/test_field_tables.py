"""Conversion between the management API's JSON and AMQP field tables."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest

from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.field_tables import format_value, table_from_control, table_to_control


def test_json_round_trips_even_if_it_resembles_the_control_encoding() -> None:
    table = {"n": 1, "f": 1.0, "t": True, "s": "1", "l": [{"$time": 5}], "$bytes": {}}
    assert json.dumps(table_from_control(table_to_control(table))) == json.dumps(table)


@pytest.mark.parametrize("value", [None, [{"a": None}], 2**64, "\ud800", json.loads("[" * 200 + "]" * 200)])
def test_value_that_rabbitmq_cannot_store_is_a_bad_request(value: object) -> None:
    with pytest.raises(ApiError) as raised:
        table_to_control({"key": value})
    assert raised.value.status == 400


def test_values_without_a_json_type_are_formatted_as_standard_json() -> None:
    values = [None, b"ok", b"\xff", "\udcff", Timestamp(5), Decimal("1.5"), float("inf")]
    binary = "Not UTF-8, base64 is: /w=="
    encoded = json.dumps(format_value(values), allow_nan=False)
    assert json.loads(encoded) == ["undefined", "ok", binary, binary, 5, 1.5, "inf"]
