"""Logins and permissions with the backends of ``MQ_AUTH_BACKENDS``.

See docs/design/protocols.md#authentication-backends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.core.amqp.constants import EXTERNAL
from brokers.embedded.engine.core.amqp.errors import AuthorizationPending
from brokers.embedded.engine.core.client import ClientConnection, CompletionCallback
from brokers.embedded.engine.core.metadata.accounts import Account, Check
from brokers.embedded.engine.core.metadata.login_throttle import MAX_NAME_CHARS, source_key
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.node.listeners.http_backend import (
    MAX_WAITING,
    BackendError,
    ExpiringCache,
    FairLimiter,
    HttpBackend,
)
from brokers.embedded.engine.node.listeners.logins import LoginOrigin, peer_host

if TYPE_CHECKING:
    from brokers.embedded.engine.node.listeners.broker import NodeBroker
    from brokers.embedded.engine.node.scheduler import Scheduler

DECISION_TTL_S: Final = 60.0
"""The time for which a connection reuses a permission."""
ROUTE_TTL_S: Final = 15.0
"""The time for which a route is cached without a permission check, even if the permission is revoked."""
HTTP_LOGIN_TIMEOUT_S: Final = 8.0
"""The total timeout of an HTTP login. It leaves time for the next backend within the handshake's 10 s."""
TOKEN_TIMEOUT_S: Final = 10.0
LEASE_POLL_INTERVAL_S: Final = 0.1


@dataclass(slots=True, repr=False)
class _Attempt:
    client: LoginOrigin
    user: str
    password: str
    source: str
    connection: ClientConnection | None
    http_deadline: float
    is_wrong: bool = False
    """True if a backend has rejected the password. An outage of a backend is not throttled as guessing."""
    is_at_backend: bool = False
    """True while a backend checks the password. Canceling that would evade its limits and the throttle."""

    @property
    def is_abandoned(self) -> bool:
        return self.connection is not None and self.connection.is_released

    @property
    def client_id(self) -> str | None:
        return None if self.connection is None else self.connection.client_id


class AuthChain:
    """Tries the backends in order. The first one that accepts a login also decides its permissions."""

    def __init__(
        self,
        backends: Sequence[str],
        http: HttpBackend,
        broker: NodeBroker,
        metadata: Metadata,
        scheduler: Scheduler,
    ) -> None:
        self.backends = backends
        self.http = http
        self.decisions: ExpiringCache[bool] = ExpiringCache(DECISION_TTL_S)
        """The cached permission decisions. All logins share them, which bounds the memory."""
        self._broker = broker
        self._logins = broker.logins
        self._metadata = metadata
        self._scheduler = scheduler
        # Internal users must find a slot while the HTTP backend's waiting list is full.
        self._attempts = FairLimiter(2 * MAX_WAITING, 2 * MAX_WAITING)
        self._tasks: set[asyncio.Task[None]] = set()
        self.start(self._expire_routes())

    def start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = self._scheduler.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    def resume(self, action: Callable[[], None]) -> None:
        """Continue a client's work within the time limit for client input."""
        self._broker.slice.run(action)
        self._scheduler.wake()

    async def await_topology(self) -> bool:
        """Wait until this node may route messages. Return False if a decision would be outdated by then."""
        for _ in range(int(DECISION_TTL_S / LEASE_POLL_INTERVAL_S)):
            if self._broker.flow.can_route():
                return True
            await asyncio.sleep(LEASE_POLL_INTERVAL_S)
        return False

    async def _expire_routes(self) -> None:
        while True:
            await asyncio.sleep(ROUTE_TTL_S)
            self._broker.router.invalidate_routes()

    def create_account(
        self, user: str, backend: str, tags: Sequence[str], peer: str, client_id: str | None = None
    ) -> Account | None:
        """Return the account of an authenticated user, or None if its backend or internal user is missing."""
        names = backend.split("/")
        internal = self._metadata.state.users.get(user) if "internal" in names else None
        if backend not in self.backends or ("internal" in names and internal is None):
            return None
        account = Account(user, backend, tuple(tags), internal)
        if names[-1] != "internal":
            account.remote = HttpPermissions(self, account, peer_host(peer), client_id)
        return account

    def log_in(
        self,
        client: LoginOrigin,
        user: str,
        password: str,
        done: CompletionCallback,
        connection: ClientConnection | None,
    ) -> None:
        """Authenticate ``client`` and set its ``account``. Tokens are accepted only with a ``connection``."""
        source = source_key(peer_host(client.peer))
        deadline = self._scheduler.loop.time() + HTTP_LOGIN_TIMEOUT_S
        attempt = _Attempt(client, user, password, source, connection, deadline)
        task = self.start(self._log_in(attempt, done))
        if connection is not None:
            self._logins.waiting[connection] = partial(self._abandon, attempt, task, done)

    async def _log_in(self, attempt: _Attempt, done: CompletionCallback) -> None:
        try:
            reason = await self._check_login(attempt)
        except BackendError as error:
            reason = str(error)
        self._finish(attempt, reason, done)

    def _abandon(self, attempt: _Attempt, task: asyncio.Task[None], done: CompletionCallback) -> None:
        if not attempt.is_at_backend and task.cancel():
            self._scheduler.loop.call_soon(self._finish, attempt, "the connection was closed", done)

    def _finish(self, attempt: _Attempt, reason: str | None, done: CompletionCallback) -> None:
        """Refuse the login for ``reason``, or accept it if there is none."""
        answer = partial(done, None)
        if reason:
            answer = partial(self._logins.reject, attempt.client, attempt.user, reason, done)
        if (connection := attempt.connection) is None:
            self.resume(answer)
        else:
            self._logins.waiting.pop(connection, None)
            self.resume(partial(connection.call_isolated, answer))

    async def _check_login(self, attempt: _Attempt) -> str | None:
        """Return why the login is refused, or None. The throttle counts the whole chain once."""
        user = attempt.user
        source = attempt.source
        throttle = self._logins.throttle
        clock = self._scheduler.loop.time
        internal = self._metadata.state.users.get(user)
        # In a burst of guesses, the correct one must not overtake the failures that would have blocked it.
        async with self._attempts.slot((source, user)):
            is_accepted = False
            delay_s = throttle.delay(user, source, clock())
            try:
                if delay_s is not None:
                    for backend in self.backends:
                        is_accepted = is_accepted or await self._try_backend(attempt, backend)
            finally:
                # A client that leaves while the next backend is slow has learned that its guess was wrong.
                if is_accepted or attempt.is_wrong:
                    delay_s = throttle.record(user, source, clock(), is_correct=is_accepted)
        if delay_s is None:
            return "too many failed attempts"
        await asyncio.sleep(0 if attempt.is_abandoned else delay_s)
        if self._metadata.state.users.get(user) != internal:
            return "the user was changed during the login"
        return None if is_accepted else f"not accepted by {', '.join(self.backends)}"

    async def _try_backend(self, attempt: _Attempt, backend: str) -> bool:
        authn, _, authz = backend.partition("/")
        connection = attempt.connection
        tokens = self._broker.token_logins
        user = attempt.user
        if attempt.is_abandoned:
            return False
        if connection is not None and tokens is not None:
            # The previous backend may have accepted a token, but not authorized it.
            tokens.forget(connection)
            connection.token = None
        tags: Sequence[str] | None = None
        if authn == "internal":
            tags = () if await self._check_internal(attempt) else None
        elif authn != "oauth2":
            tags = await self._ask_http_backend(attempt, user, authn)
        elif connection is not None and tokens is not None and tokens.is_token(attempt.password):
            checked = asyncio.Event()
            tokens.accept(connection, attempt.password, lambda is_accepted: checked.set())
            # A connection that closes while it waits for the signing keys gets no callback.
            with suppress(TimeoutError):
                async with asyncio.timeout(TOKEN_TIMEOUT_S):
                    await checked.wait()
            if connection.token is not None:
                user = connection.token.user
                tags = connection.token.tags
        if tags is None or (self._logins.is_loopback_only(user) and not attempt.client.loopback):
            return False
        if backend in ("internal", "oauth2"):
            return True
        # As in RabbitMQ, an HTTP backend that only authorizes must accept the login too, but adds no tags.
        if authz.endswith("http") and await self._ask_http_backend(attempt, user, authz) is None:
            return False
        attempt.client.account = self.create_account(
            user, backend, tags, attempt.client.peer, attempt.client_id
        )
        return attempt.client.account is not None

    async def _check_internal(self, attempt: _Attempt) -> bool:
        # No dummy hash for unknown users: every login of the other backends would wait for one.
        if attempt.user not in self._metadata.state.users:
            return False
        if attempt.client.mechanism == EXTERNAL:
            return True
        results: asyncio.Queue[bool] = asyncio.Queue()
        attempt.is_at_backend = True
        self._logins.verify(attempt.user, attempt.password, attempt.source, results.put_nowait)
        is_correct = await results.get()
        attempt.is_at_backend = False
        attempt.is_wrong |= not is_correct
        return is_correct

    async def _ask_http_backend(self, attempt: _Attempt, user: str, name: str) -> list[str] | None:
        """Return the user's tags, or None if the login is not accepted."""
        if attempt.is_abandoned or not user or len(user) > MAX_NAME_CHARS or not user.isprintable():
            return None
        parameters = {"username": user}
        if attempt.client.mechanism != EXTERNAL:
            parameters["password"] = attempt.password
        if attempt.client_id is not None:
            parameters["client_id"] = attempt.client_id
        remaining_s = attempt.http_deadline - self._scheduler.loop.time()

        def on_send() -> None:
            attempt.is_at_backend = True

        verdict = await self.http.ask(
            "user",
            parameters,
            attempt.source,
            uses_cache=name == "cached_http",
            max_wait_s=remaining_s,
            on_send=on_send,
        )
        attempt.is_at_backend = False
        if verdict is None:
            return None
        attempt.is_wrong |= not verdict.is_allowed
        return verdict.tags.split() if verdict.is_allowed else None


class HttpPermissions:
    """The HTTP backend's permission decisions for one login. Implements ``accounts.RemotePermissions``.

    A refusal is retained only until no operation is waiting, so the next attempt asks the backend again.
    """

    def __init__(self, chain: AuthChain, account: Account, host: str, client_id: str | None) -> None:
        self._chain = chain
        self._account = account
        self._host = host
        self._client_id = client_id
        self._grants_key = object()
        self._refusals_key = object()
        """Parts of the keys in ``AuthChain.decisions``. Replacing one discards its entries."""
        self._pending_count = 0
        self.has_failed = False

    def allows(self, check: Check) -> bool:
        for key in (self._refusals_key, self._grants_key):
            if (is_allowed := self._chain.decisions.get((key, check))) is not None:
                return is_allowed
        raise AuthorizationPending(partial(self._start_permission_query, check))

    def forget(self) -> None:
        if not self._pending_count:
            self._grants_key = object()

    def _start_permission_query(self, check: Check, retry: Callable[[], None]) -> None:
        def finish(is_allowed: bool) -> None:
            key = self._grants_key if is_allowed else self._refusals_key
            self._chain.decisions.store((key, check), is_allowed)
            retry()
            self._pending_count -= 1
            if not self._pending_count:
                self._refusals_key = object()

        async def run() -> None:
            is_allowed = await self._query_backend(check)
            if is_allowed and check.permission == "write":
                # The topology lease under which a publish was received may have expired.
                is_allowed = await self._chain.await_topology()
            self._chain.resume(partial(finish, is_allowed))

        self._pending_count += 1
        self._chain.start(run())

    async def _query_backend(self, check: Check) -> bool:
        user = self._account.user
        uses_cache = self._account.backend.endswith("cached_http")
        path = check.resource if check.resource in ("vhost", "topic") else "resource"
        parameters = {"username": user, "vhost": check.vhost}
        if path == "vhost":
            parameters["ip"] = self._host
        else:
            parameters |= {"resource": check.resource, "name": check.name, "permission": check.permission}
        parameters["tags"] = " ".join(self._account.tags)
        if path == "topic":
            parameters["routing_key"] = check.routing_key
            parameters |= {"variable_map.username": user, "variable_map.vhost": check.vhost}
        if self._client_id is not None:
            parameters["variable_map.client_id" if path == "topic" else "client_id"] = self._client_id
        verdict = await self._chain.http.ask(path, parameters, user, uses_cache=uses_cache)
        self.has_failed |= verdict is None
        return verdict is not None and verdict.is_allowed
