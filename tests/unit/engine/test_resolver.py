"""Name resolution with a DNS server that changes its answers, fails or hangs."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from brokers.embedded.engine import resolver
from brokers.embedded.engine.core import recent
from tests.timeouts import WAIT_TIMEOUT_S, until
from tests.unit import virtual_time


class Dns:
    """Stands in for ``getaddrinfo``. Lookups hang while ``is_up`` is clear."""

    def __init__(self) -> None:
        self.answer: list[str] | OSError = ["10.0.0.1", "10.0.0.2"]
        self.lookup_count = 0
        self.is_up = threading.Event()
        self.is_up.set()

    def getaddrinfo(self, *_: object, **__: object) -> list[Any]:
        self.lookup_count += 1
        self.is_up.wait()
        if isinstance(self.answer, OSError):
            raise self.answer
        return [(0, 0, 0, "", (address, 0)) for address in self.answer]


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[Dns]:
    server = Dns()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    monkeypatch.setattr(resolver, "_lookups", resolver.Lookups())
    monkeypatch.setattr(resolver, "MIN_LOOKUP_INTERVAL_S", 0)
    monkeypatch.setattr(resolver, "TIMEOUT_S", WAIT_TIMEOUT_S)
    yield server
    server.is_up.set()


def test_a_name_is_resolved_again_and_its_last_answer_outlives_the_server(dns: Dns) -> None:
    assert resolver.resolve_blocking("mq1") == ("10.0.0.1", "10.0.0.2")
    dns.answer = ["10.0.0.3"]
    assert asyncio.run(resolver.resolve("mq1")) == ("10.0.0.3",)
    dns.answer = socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
    assert resolver.resolve_blocking("mq1") == ("10.0.0.3",)
    dns.answer = socket.gaierror(socket.EAI_NONAME, "Name not known")
    with pytest.raises(resolver.ResolutionError, match=r"cannot resolve mq1: .*Name not known"):
        resolver.resolve_blocking("mq1")


def test_a_hanging_server_occupies_one_thread_per_name(dns: Dns, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "TIMEOUT_S", 0.01)
    dns.is_up.clear()

    async def retry() -> None:
        for _ in range(100):
            with pytest.raises(resolver.ResolutionError, match="did not answer in time"):
                await resolver.resolve("mq1")

    asyncio.run(retry())  # This would not return if the lookup were in the loop's thread pool.
    assert dns.lookup_count <= 1


def test_limited_lookups_wait_for_a_thread_and_do_not_delay_peers(dns: Dns) -> None:
    dns.is_up.clear()
    limited = resolver.Lookups(2)
    threads = set(threading.enumerate())
    lookups = [limited.current(f"remote{number}") for number in range(20)]
    assert sum(thread.name == "resolver" for thread in set(threading.enumerate()) - threads) == 2
    lookups.append(resolver._lookups.current("mq1"))
    until(lambda: dns.lookup_count >= 3, "the peer's lookup has started")
    dns.is_up.set()
    until(lambda: all(lookup.addresses for lookup in lookups), "all names are resolved")


def test_an_address_that_hangs_or_refuses_does_not_hide_the_next() -> None:
    discarded: list[str] = []

    async def connect(address: str) -> str:
        if address == "hangs":
            await asyncio.Event().wait()
        if address.startswith("refuses"):
            raise ConnectionRefusedError(address)
        return address

    assert (
        virtual_time.run(resolver.connect_first(["hangs", "refuses", "a"], connect, discarded.append)) == "a"
    )
    with pytest.raises(ConnectionRefusedError, match="refuses first"):
        virtual_time.run(resolver.connect_first(["refuses first", "refuses too"], connect, discarded.append))
    with pytest.raises(resolver.ResolutionError, match="no address"):
        virtual_time.run(resolver.connect_first([], connect, discarded.append))
    assert not discarded


@pytest.mark.usefixtures("dns")
def test_only_recent_names_are_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "MAX_RECENT_KEYS", 2)
    lookups = resolver.Lookups()
    for number in range(5):
        lookups.current(f"shovel-{number}.invalid.example")
    until(lambda: not lookups._thread_count, "the lookups have ended")
    assert len(lookups._by_name) == 2
