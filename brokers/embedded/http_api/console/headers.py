"""Rewrites the headers of proxied requests and responses (RFC 9110, section 7.6)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from starlette.datastructures import Headers
from starlette.types import Scope

from brokers.embedded.http_api.console.signature import SIGNATURE_HEADER
from brokers.embedded.http_api.errors import bad_request

RawHeaders = list[tuple[bytes, bytes]]

RELAY_HEADER: Final = b"x-mqconsole-relayed"
"""Marks a request from one management port to that of the console's machine."""

_HOP_BY_HOP: Final = frozenset(
    b"connection keep-alive proxy-connection proxy-authorization te trailer transfer-encoding upgrade".split()
)
_REWRITTEN: Final = frozenset(
    (
        b"host",
        b"content-length",
        b"expect",
        b"x-forwarded-for",
        b"x-forwarded-proto",
        SIGNATURE_HEADER.encode(),
        RELAY_HEADER,
    )
)


def is_websocket_handshake(scope: Scope) -> bool:
    headers = Headers(scope=scope)
    has_body = "transfer-encoding" in headers or headers.get("content-length", "0") != "0"
    return (
        (scope["method"], scope["http_version"]) == ("GET", "1.1")
        and headers.get("upgrade", "").lower() == "websocket"
        and b"upgrade" in _connection_options(scope["headers"])
        and not has_body
    )


def request_headers(scope: Scope, clients: str, signature: str) -> RawHeaders:
    """Return the request headers to forward to the console. Raises ``ApiError`` 400 for an ambiguous body length.

    The framing headers are derived from the parsed request, so the console cannot find another end of the body.
    """
    received = Headers(scope=scope)
    if "transfer-encoding" in received and "content-length" in received:
        raise bad_request("Send either Transfer-Encoding or Content-Length, not both")
    # A proxy in front may have terminated TLS. A false claim affects only the client that makes it.
    claimed_scheme = received.get("x-forwarded-proto", "").partition(",")[0].strip().lower()
    added = {
        "host": received.get("host", "localhost"),
        # The console believes the earlier entries only if this client is in MQ_TRUSTED_PROXIES.
        "x-forwarded-for": clients,
        "x-forwarded-proto": "https" if "https" in (scope["scheme"], claimed_scheme) else "http",
        SIGNATURE_HEADER: signature,
        "connection": "close",
    }
    if is_websocket_handshake(scope):
        added |= {"connection": "Upgrade", "upgrade": "websocket"}
    elif "transfer-encoding" in received:
        added["transfer-encoding"] = "chunked"
    elif "content-length" in received:
        added["content-length"] = str(int(received["content-length"]))
    # Django does not distinguish "X_Forwarded_For" from "X-Forwarded-For".
    kept = [
        item for item in _end_to_end(scope["headers"]) if item[0] not in _REWRITTEN and b"_" not in item[0]
    ]
    return [*((name.encode(), value.encode("latin-1")) for name, value in added.items()), *kept]


def response_headers(headers: Iterable[tuple[bytes, bytes]]) -> RawHeaders:
    """Return the console's response headers to forward to the client. uvicorn adds the omitted ones."""
    return [item for item in _end_to_end(list(headers)) if item[0] not in (b"date", b"server")]


def _end_to_end(headers: RawHeaders) -> RawHeaders:
    excluded = _HOP_BY_HOP | _connection_options(headers)
    return [item for item in headers if item[0] not in excluded]


def _connection_options(headers: RawHeaders) -> set[bytes]:
    values = (value for name, value in headers if name == b"connection")
    return {option.strip().lower() for value in values for option in value.split(b",")}
