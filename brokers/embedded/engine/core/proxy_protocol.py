"""Parses the header with which a proxy reports a client's address (HAProxy's PROXY protocol, versions 1 and 2)."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

V1_SIGNATURE: Final = b"PROXY "
V2_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
MAX_V1_BYTES: Final = 107

_V2_PREFIX: Final = struct.Struct("!12sBBH")
_V2_LOCAL = 0x20
_V2_PROXY = 0x21
_V2_ADDRESSES: Final = {0x11: struct.Struct("!4s4sHH"), 0x21: struct.Struct("!16s16sHH")}
"""The layouts for TCP over IPv4 and over IPv6."""

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A header of ``size`` bytes. It has no addresses if the proxy connects for itself, as for a health check."""

    size: int
    client: Address | None = None
    server: Address | None = None


def can_begin_header(data: bytes) -> bool:
    """Return whether ``data`` matches the signature of either version, as far as it goes."""
    return any(data.startswith(signature[: len(data)]) for signature in (V1_SIGNATURE, V2_SIGNATURE))


def parse_header(data: bytes) -> ProxyHeader | None:
    """Parse the header at the start of ``data``. Return None if it is incomplete, or raise ``ValueError``."""
    if not can_begin_header(data):
        raise ValueError("the connection does not begin with a PROXY protocol header")
    return _parse_v1(data) if data.startswith(V1_SIGNATURE[:1]) else _parse_v2(data)


def _parse_v1(data: bytes) -> ProxyHeader | None:
    line, end, _ = data[:MAX_V1_BYTES].partition(b"\r\n")
    if not end:
        if len(data) >= MAX_V1_BYTES:
            raise ValueError(f"the header is longer than {MAX_V1_BYTES} bytes")
        return None
    size = len(line) + len(end)
    match line.decode("ascii").split(" "):
        case [_, "UNKNOWN", *_]:
            return ProxyHeader(size)
        case [_, "TCP4" | "TCP6" as family, client, server, client_port, server_port] if b"%" not in line:
            parse = IPv4Address if family == "TCP4" else IPv6Address
            return ProxyHeader(
                size, _address(parse(client), _port(client_port)), _address(parse(server), _port(server_port))
            )
    raise ValueError(f"the header {line!r} is malformed")


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_PREFIX.size:
        return None
    _, command, family, length = _V2_PREFIX.unpack_from(data)
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise ValueError(f"the header has the unknown version and command {command:#04x}")
    size = _V2_PREFIX.size + length
    if len(data) < size:
        return None
    layout = _V2_ADDRESSES.get(family)
    if command == _V2_LOCAL or layout is None:
        return ProxyHeader(size)
    if length < layout.size:
        raise ValueError(f"the header has {length} bytes of addresses instead of {layout.size}")
    client, server, client_port, server_port = layout.unpack_from(data, _V2_PREFIX.size)
    return ProxyHeader(
        size, _address(ip_address(client), client_port), _address(ip_address(server), server_port)
    )


def _port(text: str) -> int:
    if not text.isdigit() or int(text) > 65535:
        raise ValueError(f"the header has the invalid port {text!r}")
    return int(text)


def _address(host: IPv4Address | IPv6Address, port: int) -> Address:
    return str((host.ipv4_mapped if isinstance(host, IPv6Address) else None) or host), port
