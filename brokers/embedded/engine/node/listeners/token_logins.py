"""Logins with an OAuth 2 access token (JWT) as the password, as in ``rabbitmq_auth_backend_oauth2``."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import jwt
from jwt.utils import base64url_decode

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.client import (
    ClientConnection,
    CompletionCallback,
)
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.engine.core.metadata.oauth_scopes import Token
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.pacing import TimeSlice
from brokers.embedded.engine.node.listeners.oauth_settings import MAX_TOKEN_BYTES, OAuthSettings
from brokers.embedded.engine.node.listeners.signing_keys import SigningKeys
from brokers.embedded.engine.safe_log import unauthenticated_log
from brokers.system.environment import env
from brokers.text.json_input import check_json_depth

NOT_BEFORE_LEEWAY_S: Final = 30
"""The tolerance for a token's ``nbf`` time, in case the provider's clock is ahead. Expiry has none."""
EXPIRY_CHECK_INTERVAL_S: Final = 10.0
"""The interval at which token expiry is checked again, because the wall clock can jump."""
MAX_USER_NAME_LENGTH: Final = 255

_JWT = re.compile(r"e[wy][\w-]{16,}\.[\w-]{16,}\.[\w-]*", re.ASCII)
"""Two base64url JSON objects and a signature. The minimum lengths exclude passwords such as ``eye.of.tiger``."""


class InvalidToken(ValueError):
    """A token is rejected. The text is for the log, and never contains the token."""


class TokenLogins:
    """Verifies tokens for the connections of one node, and closes a connection when its token expires.

    Failures are not throttled like passwords: a signature cannot be guessed, and checking one is cheap.
    """

    def __init__(
        self,
        settings: OAuthSettings,
        metadata: Metadata,
        time_slice: TimeSlice,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._settings = settings
        self._metadata = metadata
        self._slice = time_slice
        self._loop = loop
        self._expiry_timers: dict[ClientConnection, asyncio.TimerHandle] = {}
        self.keys = SigningKeys(settings, loop)
        self.succeeded = 0
        self.failed = 0

    @staticmethod
    def is_token(password: str) -> bool:
        return _JWT.fullmatch(password) is not None

    def log_in(self, connection: ClientConnection, encoded: str, done: CompletionCallback) -> None:
        def finished(is_accepted: bool) -> None:
            if is_accepted:
                self.succeeded += 1
            else:
                self.failed += 1
            done(None if is_accepted else errors.login_refused(connection.mechanism))

        self.accept(connection, encoded, finished)

    def update(self, connection: ClientConnection, encoded: str, done: CompletionCallback) -> None:
        """Replace the connection's token with another one of the same user."""
        refusal = errors.not_allowed("New secret was refused by one of the backends")
        self.accept(connection, encoded, lambda is_accepted: done(None if is_accepted else refusal))

    def forget(self, connection: ClientConnection) -> None:
        self.keys.abandon(connection)
        if (timer := self._expiry_timers.pop(connection, None)) is not None:
            timer.cancel()

    def accept(
        self,
        connection: ClientConnection,
        encoded: str,
        done: Callable[[bool], None],
        *,
        may_refresh: bool = True,
    ) -> None:
        """Verify a token, set it as ``connection.token`` if it is valid, and report that to ``done``."""
        if connection.is_released:
            done(False)
            return
        try:
            key = self.keys.get(read_key_id(encoded, self._settings))
            if key is None and may_refresh:
                retry = partial(
                    connection.call_isolated, self.accept, connection, encoded, done, may_refresh=False
                )
                self.keys.refresh(connection, partial(self._slice.run, retry))
                return
            if key is None:
                raise InvalidToken("the identity provider has no key with the token's key ID")
            token = verify(encoded, key, self._settings)
            self._check_identity(token, connection.token)
        except InvalidToken as error:
            unauthenticated_log.warning("token from %s refused: %.300r", connection.peer, str(error))
            done(False)
            return
        self.forget(connection)
        connection.token = token
        self._watch_expiry(connection, token)
        done(True)

    def _check_identity(self, token: Token, previous: Token | None) -> None:
        # The name appears in user_id, limits, listings and traces, where it must mean exactly one user.
        is_taken = token.user in self._metadata.state.users and "oauth2/internal" not in env.MQ_AUTH_BACKENDS
        if token.user == CONSOLE_USER or is_taken:
            raise InvalidToken(f"the token's user name '{token.user}' belongs to an internal user")
        if previous is not None and (token.user, token.subject) != (previous.user, previous.subject):
            raise InvalidToken(f"the token is for a different user than the connection's, '{previous.user}'")

    def _watch_expiry(self, connection: ClientConnection, token: Token) -> None:
        remaining_s = token.expires_at - time.time()
        if remaining_s <= 0:
            connection.close_soon("credential expired")
        else:
            self._expiry_timers[connection] = self._loop.call_later(
                min(remaining_s, EXPIRY_CHECK_INTERVAL_S), self._watch_expiry, connection, token
            )


def read_key_id(encoded: str, settings: OAuthSettings) -> str | None:
    """Return the ID of the key that the token claims to be signed with. Raises ``InvalidToken``."""
    if len(encoded) > MAX_TOKEN_BYTES or not _JWT.fullmatch(encoded):
        raise InvalidToken(f"the token is not a signed JWT of at most {MAX_TOKEN_BYTES} bytes")
    try:
        header = jwt.get_unverified_header(encoded)
        check_json_depth(base64url_decode(encoded.partition(".")[0]))
    except (jwt.PyJWTError, RecursionError) as error:
        raise InvalidToken(f"the token's header is malformed: {error}") from error
    if header.get("alg") not in settings.algorithms:
        raise InvalidToken(f"algorithm {header.get('alg')!r} is not in MQ_OAUTH_ALGORITHMS")
    return header.get("kid")


def verify(encoded: str, key: jwt.PyJWK, settings: OAuthSettings) -> Token:
    """Check the signature, issuer, audience and lifetime of a token. Raises ``InvalidToken``."""
    try:
        claims = jwt.decode(
            encoded,
            key,
            algorithms=settings.algorithms,
            audience=settings.resource_server_id,
            issuer=[settings.issuer],
            leeway=NOT_BEFORE_LEEWAY_S,
            options={"require": ["exp", "iss", "aud"], "enforce_minimum_key_length": True},
        )
        expires_at = float(claims["exp"])
    except (jwt.PyJWTError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidToken(str(error)) from error
    if expires_at <= time.time():
        raise InvalidToken("the token has expired")
    names = (claims.get(claim) for claim in settings.username_claims)
    user = next((name for name in names if isinstance(name, str) and name), "")
    if not user or len(user) > MAX_USER_NAME_LENGTH or not user.isprintable():
        raise InvalidToken(f"the claims {', '.join(settings.username_claims)} contain no valid user name")
    prefix = settings.scope_prefix
    scopes = (scope for claim in settings.scope_claims for scope in _scopes_of(claims, claim, settings))
    return Token(user, [s.removeprefix(prefix) for s in scopes if s.startswith(prefix)], expires_at, claims)


def _scopes_of(claims: Mapping[str, Any], claim: str, settings: OAuthSettings) -> Iterator[str]:
    """Yield the scopes in ``claim``, which may be a path such as ``realm_access.roles``."""
    server_id = settings.resource_server_id
    for value in _find_claim_values(claims, [claim] if claim in claims else claim.split(".")):
        if isinstance(value, dict):  # A map from resource server IDs to scopes without the prefix.
            yield from (settings.scope_prefix + scope for scope in _to_string_list(value.get(server_id)))
        else:
            yield from _to_string_list(value)


def _find_claim_values(value: object, path: Sequence[str]) -> Iterator[object]:
    if not path:
        yield value
        return
    for item in value if isinstance(value, list) else [value]:
        if isinstance(item, dict) and path[0] in item:
            yield from _find_claim_values(item[path[0]], path[1:])


def _to_string_list(value: object) -> list[str]:
    if isinstance(value, str):
        return value.split(" ")
    return [item for item in value if isinstance(item, str)] if isinstance(value, list) else []
