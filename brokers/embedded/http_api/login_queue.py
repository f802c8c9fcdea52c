"""Shares the threads that wait for logins fairly among clients.

A node delays the answer to a throttled login by up to 8 seconds, and the call occupies a thread and a control
connection meanwhile. A client that guesses passwords may therefore wait only behind its own attempts.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable
from http import HTTPStatus
from typing import Final
from weakref import WeakValueDictionary

from anyio import CapacityLimiter, to_thread

from brokers.embedded.engine.core.metadata.login_throttle import MAX_KEYS, MAX_NAME_CHARS, source_key
from brokers.embedded.http_api.errors import ApiError
from brokers.embedded.http_api.messages import User

MAX_THREADS: Final = 32
"""Maximum login threads for known clients. Unknown clients have a separate limit of the same size."""
MAX_THREADS_PER_CLIENT: Final = 4
MAX_THREADS_PER_SOURCE: Final = 8
"""Maximum login threads for the unknown clients of one IP address."""
MAX_WAITING: Final = 1024
"""Maximum waiting logins of known clients. Unknown clients have a separate limit of the same size."""
MAX_WAITING_PER_CLIENT: Final = 256

_Client = tuple[str, str | None]
"""A source address and a user name. None stands for all unknown clients of the address."""


class LoginQueue:
    """Queues one node's password checks, and shares threads fairly among clients. Use it from one event loop.

    A *known* client is a user who has logged in from the same address before. The password has no influence on the
    order, because a faster answer would reveal a correct guess in spite of the throttle.
    """

    def __init__(self) -> None:
        self._known: OrderedDict[_Client, None] = OrderedDict()
        self._threads = {is_known: CapacityLimiter(MAX_THREADS) for is_known in (True, False)}
        self._total_waiting: Counter[bool] = Counter()
        self._waiting: Counter[_Client] = Counter()
        self._slots: WeakValueDictionary[tuple[_Client, bool], asyncio.Semaphore] = WeakValueDictionary()

    async def run(self, host: str, name: str, log_in: Callable[[], User]) -> User:
        """Call ``log_in`` in a thread. Raise its errors, or ``ApiError`` 429 if too many logins are waiting."""
        source = source_key(host)
        client: _Client = source, name[:MAX_NAME_CHARS]
        is_known = client in self._known
        group = client if is_known else (source, None)
        if self._waiting[group] >= MAX_WAITING_PER_CLIENT or self._total_waiting[is_known] >= MAX_WAITING:
            raise ApiError(
                HTTPStatus.TOO_MANY_REQUESTS,
                "too_many_requests",
                "Too many requests are waiting for authentication; check the credentials and retry later",
            )
        client_slots = self._slots.setdefault((client, False), asyncio.Semaphore(MAX_THREADS_PER_CLIENT))
        group_slots = self._slots.setdefault((group, True), asyncio.Semaphore(MAX_THREADS_PER_SOURCE))
        self._waiting[group] += 1
        self._total_waiting[is_known] += 1
        try:
            async with client_slots, group_slots:
                user = await to_thread.run_sync(log_in, limiter=self._threads[is_known])
        finally:
            self._total_waiting[is_known] -= 1
            self._waiting[group] -= 1
            if not self._waiting[group]:
                del self._waiting[group]
        self._known[client] = None
        self._known.move_to_end(client)
        if len(self._known) > MAX_KEYS:
            self._known.popitem(last=False)
        return user
