"""AMQP field table values and their JSON representation."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.messages.table_values import (
    arguments_from_json,
    arguments_to_json,
    canonical_json,
    to_json,
    type_name,
    values_equal,
)

scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.integers(0, 2**64 - 1).map(Timestamp),
    st.floats(allow_nan=False),
    st.decimals(allow_nan=False, allow_infinity=False),
    st.text(max_size=8),
    st.binary(max_size=8).map(lambda raw: raw.decode("utf-8", "surrogateescape")),
    st.binary(max_size=8),
)
keys = st.one_of(st.text(max_size=4), st.sampled_from(["$bytes", "$time", "$table", "$decimal", "$x"]))
tables = st.dictionaries(
    keys,
    st.recursive(
        scalars,
        lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(keys, inner, max_size=3)),
    ),
    max_size=4,
)


def with_types(value: object) -> object:
    """Pair every scalar in ``value`` with its type, so that ``==`` also compares types."""
    if isinstance(value, dict):
        return {key: with_types(item) for key, item in value.items()}
    if isinstance(value, list):
        return [with_types(item) for item in value]
    return (type(value), value)


@pytest.mark.slow
@given(tables)
def test_json_round_trip_is_lossless(table: dict[str, object]) -> None:
    text = json.dumps(arguments_to_json(table))
    assert with_types(arguments_from_json(json.loads(text))) == with_types(table)


@pytest.mark.slow
@given(tables)
def test_canonical_form_ignores_only_key_order(table: dict[str, object]) -> None:
    assert canonical_json(table) == canonical_json(dict(reversed(table.items())))
    assert canonical_json({**table, "one more": 1}) != canonical_json(table)


def test_types() -> None:
    for value, name in (
        (None, "void"),
        (True, "bool"),
        (2**31 - 1, "signedint"),
        (-(2**31) - 1, "long"),
        (Timestamp(5), "timestamp"),
        (1.5, "double"),
        (Decimal("1.5"), "decimal"),
        ("x", "longstr"),
        (b"x", "binary"),
        ([], "array"),
        ({}, "table"),
    ):
        assert type_name(value) == name
    for function in (type_name, to_json):
        with pytest.raises(TypeError, match="not an AMQP table value"):
            function(object())


def test_same_value_compares_types_loosely_but_not_too_loosely() -> None:
    assert values_equal(5, 5)
    assert values_equal(5, Decimal(5))
    assert not values_equal(1, True)
    assert values_equal(float("nan"), float("nan"))
    assert not values_equal(1, 1.0)
    assert not values_equal(5, Timestamp(5))
    assert not values_equal("5", 5)


def test_unknown_json_form_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"unknown encoding '\$future'"):
        arguments_from_json({"a": {"$future": 1}})
