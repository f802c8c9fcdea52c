"""Authenticates clients by password or client certificate, and throttles failed attempts."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Protocol

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp.constants import EXTERNAL
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.client import (
    ClientConnection,
    CompletionCallback,
)
from brokers.embedded.engine.core.metadata.accounts import Account
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.login_throttle import LoginThrottle, source_key
from brokers.embedded.engine.core.metadata.passwords import DUMMY_HASH, verify_password
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.credentials import Keyring, attachment_key
from brokers.embedded.engine.node.listeners import addresses
from brokers.embedded.engine.node.listeners.refusals import Client, Refusals
from brokers.embedded.engine.safe_log import unauthenticated_log
from brokers.system.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.node.listeners.auth_chain import AuthChain

MAX_CACHED_LOGINS = 10_000


class LoginOrigin(Protocol):
    """The origin of a login: a client connection, or a request to the management API."""

    account: Account | None

    @property
    def peer(self) -> str: ...
    @property
    def loopback(self) -> bool: ...
    @property
    def mechanism(self) -> str: ...


class Logins:
    """Authenticates all connections of a node.

    Password hashes are computed in a thread. A verified password is cached until the user's hash changes.
    """

    def __init__(
        self, metadata: Metadata, console: Keyring, loop: asyncio.AbstractEventLoop, refusals: Refusals
    ) -> None:
        """Set up authentication. ``console`` holds the accepted passwords of the console's own user."""
        self._metadata = metadata
        self._console = console
        self._refusals = refusals
        self._loopback_users = {*env.MQ_LOOPBACK_USERS, CONSOLE_USER}
        self._guest_check: tuple[str, asyncio.Future[bool] | None] = ("", None)
        """The last checked password hash of guest, and whether it is that of the default password."""
        self._console_logins: dict[ClientConnection, bytes] = {}
        self.waiting: dict[ClientConnection, Callable[[], None]] = {}
        """Ends the wait of a login when its connection closes, because nothing is charged for its request then."""
        self._loop = loop
        self.succeeded = 0
        self.failed = 0
        self.throttle = LoginThrottle()
        self.chain: AuthChain | None = None
        """Set if ``MQ_AUTH_BACKENDS`` differs from the default."""
        self._verified: dict[str, bytes] = {}
        self._hashes_in_flight: Counter[str] = Counter()
        """The number of pending hash computations, by source address."""
        self._verify_key = secrets.token_bytes(32)
        self._executor = ThreadPoolExecutor(1, "password")
        """A single thread, so that unauthenticated clients cannot occupy more than one core."""

    def check(self, connection: ClientConnection, user: str, password: str, done: CompletionCallback) -> None:
        """Authenticate ``user``, and call ``done`` with None or an error, possibly after a delay.

        Only the console's user may use a port or mechanism that is closed to applications.
        """
        done = self._wrap_with_counters(done)
        if user == CONSOLE_USER and (connection.loopback or connection.is_tunneled):
            credentials = password.encode("utf-8", "surrogateescape")
            if connection.mechanism != EXTERNAL and any(
                hmac.compare_digest(credentials, known) for known in self._console_passwords(connection)
            ):
                self._console_logins[connection] = credentials
                done(None)
            else:
                self.reject(connection, user, "wrong console password or mechanism", done)
        elif user != CONSOLE_USER and connection.login_restriction:
            self.reject(connection, user, connection.login_restriction, done)
        else:
            self.check_user(connection, user, password, done, connection)

    def _console_passwords(self, connection: ClientConnection) -> list[bytes]:
        """Accept an attached console's password only in a tunnel, so that it ends with the tunnel's key."""
        derived = [attachment_key(known).hex().encode() for known in self._console if connection.is_tunneled]
        return [*self._console, *derived]

    def check_user(
        self,
        client: LoginOrigin,
        user: str,
        password: str,
        done: CompletionCallback,
        connection: ClientConnection | None = None,
    ) -> None:
        """Like ``check``, but never accept the console's own user. Only a ``connection`` can use a token."""
        if self.chain is not None and user != CONSOLE_USER:
            self.chain.log_in(client, user, password, done, connection)
        elif user in self._loopback_users and not client.loopback:
            self.reject(client, user, "loopback only", done)
        elif client.mechanism != EXTERNAL:
            self._check_password(client, user, password, done, connection)
        elif user in self._metadata.state.users:
            done(None)
        else:
            self.reject(client, user, "no such user", done)

    def is_loopback_only(self, user: str) -> bool:
        return user in self._loopback_users

    def check_remote_guest(self, host: str) -> asyncio.Future[bool] | None:
        """Check whether other machines can log in to the machine ``host`` as guest with the default password.

        Return None if they cannot log in as guest with any password. The result is cached until the password
        changes, and the check does not count as a login.
        """
        guest = self._metadata.state.users.get("guest")
        if guest is None or not guest.password_hash or "guest" in self._loopback_users:
            return None
        if self._guest_check[0] != guest.password_hash:
            listening = addresses.from_environment(host)
            amqp = map(ip_address, (*listening.plain, *listening.tls))
            management = (*env.MQ_MANAGEMENT_LISTEN, *env.MQ_MANAGEMENT_TLS_LISTEN)
            check = None
            if any(not address.is_loopback for address in (*amqp, *management)):
                check = self._loop.run_in_executor(
                    self._executor, verify_password, "guest", guest.password_hash
                )
            self._guest_check = guest.password_hash, check
        return self._guest_check[1]

    def forget(self, connection: ClientConnection) -> None:
        self._console_logins.pop(connection, None)
        if (end_wait := self.waiting.pop(connection, None)) is not None:
            end_wait()

    def revoked_connections(self) -> list[ClientConnection]:
        """Return the console's open connections whose password is no longer accepted."""
        return [
            connection
            for connection, password in self._console_logins.items()
            if password not in self._console_passwords(connection) and not connection.is_released
        ]

    def _wrap_with_counters(self, done: CompletionCallback) -> CompletionCallback:
        def count_and_complete(error: AmqpError | None) -> None:
            if error is None:
                self.succeeded += 1
            else:
                self.failed += 1
            done(error)

        return count_and_complete

    def _check_password(
        self,
        client: LoginOrigin,
        user: str,
        password: str,
        done: CompletionCallback,
        connection: ClientConnection | None,
    ) -> None:
        source = source_key(peer_host(client.peer))
        started = self._loop.time()
        if self.throttle.delay(user, source, started) is None:
            self.reject(client, user, "too many failed attempts", done)
            return
        password_hash = self._password_hash(user)

        def conclude(is_correct: bool) -> None:
            delay_s = self.throttle.record(user, source, self._loop.time(), is_correct=is_correct)
            if delay_s is None:
                self.reject(client, user, "too many failed attempts", done)
            elif delay_s:
                self._delay(delay_s, partial(answer, is_correct), connection)
            else:
                answer(is_correct)

        def answer(is_correct: bool) -> None:
            # The user may have been deleted or given another password since the check.
            current = self._metadata.state.users.get(user)
            if is_correct and current is not None and current.password_hash == password_hash:
                done(None)
            else:
                self.reject(client, user, "wrong user or password", done)

        self.verify(user, password, source, conclude)

    def _delay(self, delay_s: float, answer: Callable[[], None], connection: ClientConnection | None) -> None:
        """Call ``answer`` after ``delay_s``, or as soon as ``connection`` is closed and cannot see the answer."""
        if connection is None:
            self._loop.call_later(delay_s, answer)
            return

        def finish() -> None:
            self.waiting.pop(connection, None)
            answer()

        if connection.is_released:
            answer()
        else:
            timer = self._loop.call_later(delay_s, finish)
            self.waiting[connection] = partial(self._answer_early, timer, answer)

    def _answer_early(self, timer: asyncio.TimerHandle, answer: Callable[[], None]) -> None:
        timer.cancel()
        self._loop.call_soon(answer)

    def _password_hash(self, user: str) -> str:
        account = self._metadata.state.users.get(user)
        return account.password_hash if account is not None and account.password_hash else DUMMY_HASH

    def verify(self, user: str, password: str, source: str, conclude: Callable[[bool], None]) -> None:
        """Report whether an internal user's password is correct. The caller records the result in ``throttle``."""
        password_hash = self._password_hash(user)
        started = self._loop.time()
        credentials = f"{user}\0{password_hash}\0{password}".encode("utf-8", "surrogateescape")
        digest = hmac.digest(self._verify_key, credentials, "sha256")

        def is_cached() -> bool:
            return hmac.compare_digest(self._verified.get(user, b""), digest)

        def verify() -> bool:
            # A source that was blocked in the meantime must not keep the thread from other sources.
            is_blocked = self.throttle.delay(user, source, started) is None
            return is_cached() or (not is_blocked and verify_password(password, password_hash))

        def verified(future: asyncio.Future[bool]) -> None:
            self._hashes_in_flight[source] -= 1
            if not self._hashes_in_flight[source]:
                del self._hashes_in_flight[source]
            error = future.exception()
            if error is not None:
                unauthenticated_log.error("cannot verify the password hash of %r: %s", user, error)
            is_correct = error is None and future.result() and password_hash != DUMMY_HASH
            if is_correct:
                if len(self._verified) >= MAX_CACHED_LOGINS:
                    self._verified.clear()
                self._verified[user] = digest
            conclude(is_correct)

        # In a burst of guesses, the correct one must not overtake the failures that would have blocked it.
        if source not in self._hashes_in_flight and is_cached():
            conclude(True)
        else:
            self._hashes_in_flight[source] += 1
            self._loop.run_in_executor(self._executor, verify).add_done_callback(verified)

    def reject(self, client: LoginOrigin, user: str, reason: str, done: CompletionCallback) -> None:
        self._refusals.record(Client(client.peer, user), reason, "login")
        error = errors.login_refused(client.mechanism)
        error.is_counted = True  # With the reason, which the client must not learn.
        done(error)


def peer_host(peer: str) -> str:
    """Return the client's IP address in a connection name."""
    return peer.partition(" -> ")[0].rpartition(":")[0]
