"""Unauthenticated connections are limited, and a flood displaces only itself."""

from __future__ import annotations

import asyncio
import ssl
from functools import partial

import pytest

from brokers.embedded.engine.control import connection_limiter
from brokers.embedded.engine.control.connection_limiter import Admission, ConnectionLimiter
from tests.unit import virtual_time


def connect(limiter: ConnectionLimiter, closed: list[str], host: str, label: str = "") -> Admission | None:
    return limiter.admit(host, partial(closed.append, label or host))


def test_a_source_over_its_limit_loses_its_oldest_handshake() -> None:
    limiter = ConnectionLimiter("test", 100, 2)
    closed = list[str]()
    for number in range(4):
        connect(limiter, closed, f"2001:db8::{number}", str(number))
    assert closed == ["0", "1"]


def test_a_full_gate_displaces_the_largest_source() -> None:
    limiter = ConnectionLimiter("test", 10, 8)
    closed = list[str]()
    connect(limiter, closed, "10.0.0.9")
    for _ in range(100):
        connect(limiter, closed, "10.0.0.1")
        connect(limiter, closed, "10.0.0.2")
    assert set(closed) == {"10.0.0.1", "10.0.0.2"}
    assert limiter.pending_count == limiter.open_count == 10


def test_authenticated_connections_are_never_displaced_and_count_toward_the_total() -> None:
    limiter = ConnectionLimiter("test", 10, 10, max_open=3)
    closed = list[str]()
    connect(limiter, closed, "10.0.0.1", "idle")
    admissions = []
    for _ in range(3):
        admission = connect(limiter, closed, "10.0.0.2")
        assert admission is not None
        admission.authenticated()
        admissions.append(admission)
    assert connect(limiter, closed, "10.0.0.3") is None
    assert closed == ["idle"]
    for admission in admissions * 2:
        admission.release()
    assert limiter.open_count == 0
    assert limiter._pending == {}
    assert limiter._sources_by_count == {}


def test_an_unfinished_tls_handshake_is_closed_when_too_many_follow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_limiter, "MIN_TLS_HANDSHAKES", 2)

    async def scenario() -> None:
        limiter = ConnectionLimiter("test", 10, 10)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        async with await limiter.listen(
            lambda _: asyncio.Protocol(), "127.0.0.1", 0, lambda: context
        ) as server:
            clients = [await asyncio.open_connection(*server.sockets[0].getsockname()) for _ in range(3)]
            before_timeout_s = connection_limiter.TLS_HANDSHAKE_TIMEOUT_S / 2
            assert await asyncio.wait_for(clients[0][0].read(), before_timeout_s) == b""
            assert not clients[1][0].at_eof()
            for _, writer in clients:
                writer.close()

    virtual_time.run(scenario())
