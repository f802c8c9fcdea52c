"""The memory and the threads that all ports of the process share. See docs/design/protocols.md#management-api."""

from __future__ import annotations

import gzip
import math
import re
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Final

from anyio import CancelScope, CapacityLimiter, to_thread
from starlette.responses import Response
from starlette.types import Scope, Send

from brokers.embedded.http_api.console.proxy import CONNECTION
from brokers.embedded.http_api.gateway import RequestAbandoned
from brokers.system.environment import DEFAULT_MAX_BODY_BYTES
from brokers.system.network.fair_budget import FairBudget, FairSemaphore

BUFFER_BYTES: Final = 256 << 20
SCRAPE_BUFFER_BYTES: Final = 64 << 20
CHUNK_BYTES: Final = 64 << 10
"""The bytes that a request may buffer without a reservation. The connection limit bounds their total."""
MAX_REQUESTS: Final = 1024
MAX_SCRAPES: Final = 256
MIN_GZIP_BYTES: Final = 1024
BUSY_REASON: Final = "Too many requests or unread responses are in progress; retry later"

_ACCEPTS_GZIP: Final = re.compile(r"\bgzip\b(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)


class ProcessBudget:
    """Limits the requests, buffer memory and threads of the HTTP process, and shares them fairly among users.

    Prometheus scrapes need no password, so they have separate limits, which are shared by client address.
    """

    def __init__(self, max_body_bytes: int = DEFAULT_MAX_BODY_BYTES) -> None:
        self.requests = FairBudget(MAX_REQUESTS)
        self.buffers = FairBudget(max(BUFFER_BYTES, 12 * max_body_bytes))
        self.scrape_buffers = FairBudget(SCRAPE_BUFFER_BYTES)
        # The more memory a handler can need for its response, the fewer run at once.
        self.commands = FairSemaphore(32, MAX_REQUESTS)
        self.reads = FairSemaphore(8, MAX_REQUESTS)
        self.fetches = FairSemaphore(4, MAX_REQUESTS)
        self.scrapes = FairSemaphore(4, MAX_SCRAPES)


class Client:
    """A request's interface to its client connection. ``HttpConnection`` overrides these no-op defaults."""

    def cancel_on_disconnect(self) -> CancelScope:
        """Return a scope that is canceled when the client disconnects. It still waits for a running thread."""
        return CancelScope()

    def has_left(self) -> bool:
        """Return whether the client has closed the connection. Thread-safe."""
        return False

    def on_authenticated(self) -> None:
        """Protect a logged-in connection from eviction by new ones, and allow time to send the request body."""

    def on_response_ready(self) -> None:
        """Start the timeout within which the client must read the response."""


def client_of(scope: Scope) -> Client:
    return scope.get("state", {}).get(CONNECTION) or Client()


class Reservation:
    """The bytes that one request has reserved from the process's shared budget for buffer memory."""

    def __init__(self, buffers: FairBudget, owner: str) -> None:
        self._buffers = buffers
        self._owner = owner
        self._bytes = 0

    def resize(self, size: int, *, can_refuse: bool = True) -> None:
        """Change the reservation to ``size`` bytes.

        If they are unavailable, raise ``BudgetExceeded``, or take all free bytes if ``can_refuse`` is False.
        """
        # The cap admits the largest request even while another user holds a full share.
        growth = (min(size, self._buffers.capacity // 4) if size > CHUNK_BYTES else 0) - self._bytes
        if not can_refuse:
            growth = min(growth, self._buffers.available(self._owner))
        if growth > 0:
            self._buffers.acquire(self._owner, growth)
        else:
            self._buffers.release(self._owner, -growth)
        self._bytes += growth

    def close(self) -> None:
        self.resize(0)


async def run_in_thread[T](client: Client, work: Callable[[], T]) -> T:
    """Run ``work`` in a worker thread, or raise ``RequestAbandoned`` if the client has already disconnected.

    The caller must hold a slot of the ``ProcessBudget``.
    """
    if client.has_left():
        raise RequestAbandoned
    return await to_thread.run_sync(work, limiter=CapacityLimiter(math.inf))


def compressed_response(
    body: bytes, status: HTTPStatus, headers: Mapping[str, str], request_headers: Mapping[str, str]
) -> Response:
    """Return a response, which is compressed if it is large and the client accepts that."""
    headers = {**headers, "vary": "accept-encoding"}
    if len(body) >= MIN_GZIP_BYTES and _ACCEPTS_GZIP.search(request_headers.get("accept-encoding", "")):
        # The fastest level leaves the most CPU time to the nodes, and listings are very repetitive.
        body = gzip.compress(body, compresslevel=1)
        headers["content-encoding"] = "gzip"
    return Response(body, status, headers)


async def send_response(client: Client, response: Response, send: Send) -> None:
    """Send ``response`` as fast as the client reads it. One large write would outlive the ``Reservation``."""
    client.on_response_ready()
    await send(
        {"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers}
    )
    for start in range(0, len(response.body), CHUNK_BYTES):
        chunk = response.body[start : start + CHUNK_BYTES]
        await send({"type": "http.response.body", "body": chunk, "more_body": True})
    await send({"type": "http.response.body"})
