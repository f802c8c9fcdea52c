"""The limit on the nesting depth of JSON input."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.adapters.rabbitmq import decoding
from brokers.embedded.engine.control import protocol
from brokers.text.json_input import MAX_DEPTH, load_json


def nest(depth: int, text: str = "") -> str:
    """Return JSON with ``depth`` levels, which has ``text`` in a string on each level."""
    string = json.dumps(text, ensure_ascii=False)
    return f"[{string}," * (depth - 1) + f"{{{string}:{string}}}" + "]" * (depth - 1)


@given(
    st.text('[]{}"\\a\u5b22', max_size=6), st.sampled_from([None, "utf-8", "utf-8-sig", "utf-16", "utf-32"])
)
def test_the_limit_is_exact_whatever_the_strings_contain(text: str, encoding: str | None) -> None:
    deepest = nest(MAX_DEPTH, text)
    too_deep = nest(MAX_DEPTH + 1, text)
    assert load_json(deepest.encode(encoding) if encoding else deepest)[0] == text
    with pytest.raises(ValueError, match=f"more than {MAX_DEPTH} levels"):
        load_json(too_deep.encode(encoding) if encoding else too_deep)


def test_siblings_do_not_add_to_the_depth() -> None:
    rows = [{"tags": ["a"]}] * 2 * MAX_DEPTH
    assert load_json(json.dumps(rows)) == rows


def test_other_text_with_many_brackets_is_invalid_instead_of_too_deep() -> None:
    with pytest.raises(json.JSONDecodeError):
        load_json("log " + "[" * 2 * MAX_DEPTH)


@pytest.mark.parametrize("other_value", ["0", "NaN"], ids=["msgspec", "standard library"])
def test_a_node_refuses_a_call_that_its_peers_could_not_parse(other_value: str) -> None:
    line = f'{{"params": {{"other": {other_value}, "extra": {nest(1200)}}}}}'
    with pytest.raises(protocol.ControlError, match="nested more than"):
        protocol.decode(line.encode())


def test_a_response_of_rabbitmq_has_the_same_limit() -> None:
    with pytest.raises(RecursionError):
        decoding.decode(nest(1200).encode(), list)
