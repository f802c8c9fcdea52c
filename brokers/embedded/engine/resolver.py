"""Resolves the names of other machines without blocking an event loop or its thread pool.

``getaddrinfo`` cannot be canceled, and waits many seconds for a DNS server that is down. In a shared pool,
repeated lookups would occupy the threads that disk I/O needs. Here, each name has at most one lookup in progress,
in a thread of its own, and callers stop waiting for it after ``TIMEOUT_S``. Users can define any number of
names for links, so those share a limited number of threads, apart from the names of peers.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, wait
from math import inf
from typing import Final

from brokers.embedded.engine.core.recent import RecentDict
from brokers.embedded.engine.hosts import UNKNOWN_SUFFIX, is_ip_address

TIMEOUT_S: Final = 1.0
MIN_LOOKUP_INTERVAL_S: Final = 0.25
"""Callers within this time share one lookup, so that retries do not flood the DNS server."""
NEXT_ADDRESS_DELAY_S: Final = 0.25
"""Time for which an address is tried alone, before the next one is tried too (RFC 8305, section 5)."""


class ResolutionError(OSError):
    """A name has no known address."""


class _Lookup:
    """One call of ``getaddrinfo``. ``addresses`` holds the previous answer until the DNS server gives a new one."""

    def __init__(self, name: str, addresses: tuple[str, ...]) -> None:
        self._name = name
        self._started = time.monotonic()
        self._problem = "the DNS server did not answer in time"
        self.addresses = addresses
        self.finished: Future[None] = Future()
        self.finished.set_running_or_notify_cancel()  # A caller that stops waiting must not cancel it.

    def run(self) -> None:
        try:
            rows = socket.getaddrinfo(self._name, None, type=socket.SOCK_STREAM)
            self.addresses = tuple(dict.fromkeys(str(row[4][0]) for row in rows))
        except (OSError, UnicodeError) as error:
            self._problem = str(error)
            if not (isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN):
                self.addresses = ()
        finally:
            self.finished.set_result(None)

    @property
    def is_outdated(self) -> bool:
        return self.finished.done() and time.monotonic() - self._started >= MIN_LOOKUP_INTERVAL_S

    @property
    def time_left_s(self) -> float:
        return max(0.0, self._started + TIMEOUT_S - time.monotonic())

    def result(self) -> tuple[str, ...]:
        if addresses := self.addresses:
            return addresses
        raise ResolutionError(f"cannot resolve {self._name}: {self._problem}")


class Lookups:
    """The latest lookup of each name. Beyond ``max_threads``, lookups wait in order."""

    def __init__(self, max_threads: float = inf) -> None:
        self._max_threads = max_threads
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._by_name = RecentDict[str, _Lookup]()
        self._waiting: deque[_Lookup] = deque()
        self._thread_count = 0

    def current(self, name: str) -> _Lookup:
        if name.endswith(UNKNOWN_SUFFIX):
            raise ResolutionError("the host is not known yet: another machine has taken its last address")
        with self._lock:
            lookup = self._by_name.get(name)
            if lookup is None or lookup.is_outdated:
                if self._thread_count < self._max_threads:
                    # A daemon thread does not delay the exit of the process.
                    threading.Thread(target=self._run_waiting, name="resolver", daemon=True).start()
                    self._thread_count += 1
                lookup = self._by_name[name] = _Lookup(name, lookup.addresses if lookup else ())
                self._waiting.append(lookup)
            return lookup

    def _run_waiting(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._thread_count -= 1
                    return
                lookup = self._waiting.popleft()
            lookup.run()


_lookups = Lookups()
os.register_at_fork(after_in_child=_lookups.reset)  # Threads do not survive a fork.


def resolve_blocking(host: str) -> tuple[str, ...]:
    """Return all IP addresses of ``host``. Raise ``ResolutionError`` if there is none.

    While the DNS server is slow or down, return its last answer. That is safe, because peers are identified by key.
    """
    if is_ip_address(host):
        return (host,)
    lookup = _lookups.current(host)
    wait([lookup.finished], lookup.time_left_s)
    return lookup.result()


async def resolve(host: str, lookups: Lookups | None = None) -> tuple[str, ...]:
    """Return all IP addresses of ``host`` like ``resolve_blocking``, without blocking the event loop."""
    if is_ip_address(host):
        return (host,)
    lookup = (lookups or _lookups).current(host)
    if not lookup.finished.done() and lookup.time_left_s:
        finished = asyncio.wrap_future(lookup.finished)
        try:
            await asyncio.wait([finished], timeout=lookup.time_left_s)
        finally:
            finished.cancel()  # The lookup may outlive the event loop.
    return lookup.result()


async def connect_first[T](
    addresses: Sequence[str], connect: Callable[[str], Awaitable[T]], discard: Callable[[T], object]
) -> T:
    """Return the first connection that ``connect`` opens to one of ``addresses``, and ``discard`` any other.

    An address that drops packets delays the next one only briefly. If all fail, raise the first one's error.
    Raise ``ResolutionError`` if there are no addresses.
    """
    if not addresses:
        raise ResolutionError("no address is known")
    if len(addresses) == 1:
        return await connect(addresses[0])
    attempts: list[asyncio.Future[T]] = []
    winner = None
    try:
        while winner is None:
            if len(attempts) < len(addresses):
                attempts.append(asyncio.ensure_future(connect(addresses[len(attempts)])))
            pending = [attempt for attempt in attempts if not attempt.done()]
            if not pending:
                return attempts[0].result()
            delay = NEXT_ADDRESS_DELAY_S if len(attempts) < len(addresses) else None
            await asyncio.wait(pending, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            winner = next(filter(_has_succeeded, attempts), None)
        return winner.result()
    finally:
        for attempt in attempts:
            if attempt is not winner and not attempt.cancel() and _has_succeeded(attempt):
                discard(attempt.result())


def _has_succeeded[T](attempt: asyncio.Future[T]) -> bool:
    return attempt.done() and not attempt.cancelled() and attempt.exception() is None


async def accepts_connections(host: str, port: int, timeout_s: float) -> bool:
    """Return whether any address of ``host`` accepts a connection on ``port``. Raises ``ResolutionError``."""
    addresses = await resolve(host)
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await connect_first(
                addresses,
                lambda address: asyncio.open_connection(address, port),
                lambda pair: pair[1].close(),
            )
    except OSError:  # Includes TimeoutError.
        return False
    writer.close()
    return True
