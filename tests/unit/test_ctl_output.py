"""The tools print the values of AMQP field tables, and not the control API's encoding of them."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest

from brokers.embedded.ctl.output import FieldTable, Table, format_table
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.table_values import arguments_to_json


@pytest.mark.parametrize(
    ("value", "term", "typed"),
    [
        (Timestamp(1577836800), "1577836800", ["timestamp", 1577836800]),
        (Decimal("1.5"), "1.5", ["decimal", 1.5]),
        (b"key", '"key"', ["binary", "key"]),
        (b"\xff\x00", "<<255,0>>", ["binary", [255, 0]]),
        (float("inf"), '"inf"', ["double", "inf"]),
        ({"$ref": 1}, '[{"$ref",1}]', ["table", [["$ref", "long", 1]]]),
        ([Timestamp(1)], "[1]", ["array", [["timestamp", 1]]]),
    ],
)
def test_field_table_values_are_decoded(value: object, term: str, typed: list[object]) -> None:
    table = Table(["arguments"], [{"arguments": FieldTable(arguments_to_json({"x": value}))}])
    assert list(format_table(table, "table", has_header=False)) == [f'[{{"x",{term}}}]']
    document = json.loads("".join(format_table(table, "json", has_header=False)))
    assert document == [{"arguments": [["x", *typed]]}]
