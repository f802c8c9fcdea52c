from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers.embedded.engine.control.protocol import (
    MAX_DATA_BYTES,
    ControlError,
    LineBuffer,
    check_version,
    decode,
    encode,
    pop_data_length,
)
from tests.hypothesis_profiles import scale_examples

json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


@pytest.mark.slow
@settings(max_examples=scale_examples(50))
@given(st.lists(st.dictionaries(st.text(), json_values), max_size=5), st.integers(1, 50))
def test_messages_round_trip_with_any_chunk_size(messages: list[dict[str, object]], size: int) -> None:
    data = b"".join(map(encode, messages))
    buffer = LineBuffer()
    seen = []
    for start in range(0, len(data), size):
        buffer.feed(data[start : start + size])
        while (line := buffer.next_line()) is not None:
            seen.append(decode(line))
    assert seen == messages


def test_names_with_newlines_and_invalid_utf8_stay_on_one_line() -> None:
    name = "a\nb\r\x00" + b"\xff".decode(errors="surrogateescape")
    line = encode({"name": name})
    assert line.count(b"\n") == 1
    assert decode(line) == {"name": name}


def test_line_at_the_limit_is_accepted_and_a_longer_one_is_rejected() -> None:
    buffer = LineBuffer(max_line=8)
    buffer.feed(b"1234567\n")
    assert buffer.next_line() == b"1234567"
    buffer.feed(b"12345678\n")
    with pytest.raises(ControlError, match="exceeds the limit of 8 bytes"):
        buffer.next_line()


def test_overlong_line_is_rejected_before_its_newline_arrives() -> None:
    buffer = LineBuffer(max_line=8)
    buffer.feed(b"x" * 8)
    with pytest.raises(ControlError, match="exceeds the limit of 8 bytes"):
        buffer.next_line()


def test_encode_rejects_values_that_are_not_valid_json() -> None:
    with pytest.raises(ControlError, match="cannot be written as JSON"):
        encode({"lag": float("nan")})


def test_version_mismatch_error_names_both_versions() -> None:
    with pytest.raises(ControlError, match="version 1 .* version 7"):
        check_version({"v": 7})


def test_error_round_trip() -> None:
    error = ControlError.from_wire(ControlError("not-found", "no queue 'x'").as_dict())
    assert error.code == "not-found"
    assert error.text == "no queue 'x'"
    assert "malformed error: 7" in ControlError.from_wire(7).text


@pytest.mark.parametrize("part", ["params", "result"])
@pytest.mark.parametrize("data", [b"", b"\n{}\n" * 1000])
def test_binary_data_follows_the_line_unencoded(part: str, data: bytes) -> None:
    buffer = LineBuffer()
    buffer.feed(encode({"id": 1, part: {"name": "q", "data": data}}) + b"{}\n")
    line = buffer.next_line()
    assert line is not None
    message = decode(line)
    assert message[part] == {"name": "q"}
    assert pop_data_length(message) == len(data)
    assert buffer.take(len(data)) == data
    assert buffer.next_line() == b"{}"


@pytest.mark.parametrize("count", [-1, MAX_DATA_BYTES + 1, True, "7"])
def test_invalid_byte_count_is_rejected_before_reading_data(count: object) -> None:
    with pytest.raises(ControlError, match="'bytes' .* must be"):
        pop_data_length({"bytes": count})
