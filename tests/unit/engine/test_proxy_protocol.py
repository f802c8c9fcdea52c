"""Parsing of PROXY protocol headers."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.proxy_protocol import V1_SIGNATURE, V2_SIGNATURE, ProxyHeader, parse_header


def v2_header(client: str, server: str = "192.0.2.9", extensions: bytes = b"") -> bytes:
    body = ip_address(client).packed + ip_address(server).packed + b"\0\1\0\2" + extensions
    return V2_SIGNATURE + (b"\x21\x21" if ":" in client else b"\x21\x11") + len(body).to_bytes(2) + body


@pytest.mark.parametrize(
    ("header", "client", "server"),
    [
        (b"PROXY TCP4 192.0.2.1 192.0.2.9 1 2\r\n", "192.0.2.1", "192.0.2.9"),
        (b"PROXY TCP6 2001:db8::1 ::ffff:192.0.2.9 1 2\r\n", "2001:db8::1", "192.0.2.9"),
        (b"PROXY UNKNOWN\r\n", "", ""),
        (v2_header("192.0.2.1", extensions=b"\4\0\1x"), "192.0.2.1", "192.0.2.9"),
        (v2_header("2001:db8::1", "::1"), "2001:db8::1", "::1"),
        (V2_SIGNATURE + b"\x20\0\0\0", "", ""),
    ],
)
def test_a_header_is_parsed_once_it_is_complete(header: bytes, client: str, server: str) -> None:
    assert not any(parse_header(header[:size]) for size in range(len(header)))
    addresses = ((client, 1), (server, 2)) if client else ()
    assert parse_header(header + b"AMQP") == ProxyHeader(len(header), *addresses)


@pytest.mark.parametrize(
    "header",
    [
        b"AMQP",
        b"PROXY " + b"x" * 101,
        b"PROXY TCP4 ::1 ::1 1 2\r\n",
        b"PROXY TCP4 192.0.2.1 192.0.2.9 1 65536\r\n",
        V2_SIGNATURE + b"\x31\x11\0\0",
        V2_SIGNATURE + b"\x21\x11\0\1x",
    ],
)
def test_an_invalid_header_is_rejected(header: bytes) -> None:
    with pytest.raises(ValueError, match="header|octets"):
        parse_header(header)


@given(st.sampled_from([V1_SIGNATURE, V2_SIGNATURE + b"\x21"]), st.binary())
def test_arbitrary_input_raises_only_value_errors(signature: bytes, rest: bytes) -> None:
    with suppress(ValueError):
        parse_header(signature + rest + b"\r\n")
