"""Session messages round-trip through the peer codec, and invalid input is rejected."""

from __future__ import annotations

from typing import get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.peer_messages import MAX_COPIED_BYTES
from brokers.embedded.engine.core.peer_stream import frame_parts
from brokers.embedded.engine.core.queue.empty_check import EmptyCheck
from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue_protocol import messages as m
from brokers.embedded.engine.core.queue_protocol.codec import decode, encode

u64 = st.integers(0, 2**64 - 1)
runs = st.lists(st.tuples(u64, u64), max_size=5)


@st.composite
def pieces(draw: st.DrawFn) -> list[m.Piece]:
    result: list[m.Piece] = []
    for _ in range(draw(st.integers(0, 3))):
        sizes = draw(st.lists(st.integers(0, 9) | st.just(MAX_COPIED_BYTES), min_size=1, max_size=4))
        ends = [sum(sizes[: i + 1]) for i in range(len(sizes))]
        result.append((draw(u64), draw(st.booleans()), ends, b"x" * ends[-1]))
    return result


fields: dict[object, st.SearchStrategy[object]] = {
    int: u64,
    bool: st.booleans(),
    str | None: st.none() | st.text(max_size=50),
    EmptyCheck: st.sampled_from(EmptyCheck),
    bytes: st.binary(max_size=50) | st.just(bytes(MAX_COPIED_BYTES + 1)),
    list[Run]: runs,
    tuple[Run, ...]: runs.map(tuple),
    list[m.Piece]: pieces(),
}


def instances(cls: type[m.Message]) -> st.SearchStrategy[m.Message]:
    hints = get_type_hints(cls)
    strategies = {name: fields[hints[name]] for name in cls.__struct_fields__}
    if "priority" in strategies:
        strategies["priority"] = st.integers(-32768, 32767)
    if "mode" in strategies:
        strategies["mode"] = st.integers(0, 4)
    if "outcome" in strategies:
        strategies["outcome"] = st.integers(0, 2)
    if "rest" in strategies:
        strategies["rest"] = st.just(b"")
    return st.builds(cls, **strategies)


@pytest.mark.slow
@pytest.mark.parametrize("cls", m.Message.__args__, ids=lambda cls: cls.__name__)
@given(data=st.data())
def test_round_trip(cls: type, data: st.DataObject) -> None:
    message = data.draw(instances(cls))
    assert decode(b"".join(frame_parts(encode(message)))) == [message]


@given(st.binary(max_size=80))
def test_random_bytes_decode_or_raise_value_error(data: bytes) -> None:
    try:
        messages = decode(data)
    except ValueError:
        return
    assert all(isinstance(message, m.Message) for message in messages)


@pytest.mark.parametrize("length", [6, MAX_COPIED_BYTES + 1])
def test_truncated_message_is_rejected(length: int) -> None:
    encoded = b"".join(frame_parts(encode(m.Deliver(7, 3, [(5, True, [3, length], bytes(length))]))))
    for size in range(len(encoded)):
        with pytest.raises(ValueError, match="."):
            decode(encoded[:size])
