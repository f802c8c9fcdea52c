"""The join secret (``MQ_JOIN_SECRET_FILE``): an invitation that every member accepts and that does not expire.

It uses the handshake of invitations, inside TLS 1.3, so it is never sent and an observer learns nothing that
could be used to guess it. A server that impersonates a peer does receive one proof; the key is derived with scrypt
to make guessing from that proof expensive.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.control.erlang_cookie import read_cookie
from brokers.embedded.engine.control.protocol import auth_failed
from brokers.system.environment import env

MIN_SECRET_LENGTH: Final = 16
RELOAD_INTERVAL_S: Final = 2.0
WEAK_COOKIE_WARNING: Final = (
    f"the Erlang cookie has fewer than {MIN_SECRET_LENGTH} characters, or looks like an example. Anyone who "
    "guesses it and can reach this machine can join the cluster and read all its data. Give all machines a new one "
    "from: openssl rand -hex 32"
)
_EXAMPLE_COOKIE: Final = re.compile(
    rb"cookie|secret|rabbit|erlang|cluster|passw|change.?me|example|something|1234567|abcdefg|qwerty"
    rb"|SWQOKODSQALRPCLNMEQG|^(.{1,8})\1+$",
    re.IGNORECASE,
)
"""Placeholder words, the cookie that most tutorials use, and repetitions."""

_log = logging.getLogger(__name__)


def read_key() -> bytes | None:
    """Return the handshake key for the join secret, or None if none is configured. Raises ``ConfigError``."""
    secret = _read_secret()
    return None if secret is None else derive_key(secret)


def is_secret_weak() -> bool:
    """Return whether the join secret is an Erlang cookie that is easy to guess. Raises ``ConfigError``."""
    secret = _read_secret()
    if secret is None or env.is_set_directly("MQ_JOIN_SECRET_FILE"):
        return False
    return len(secret) < MIN_SECRET_LENGTH or _EXAMPLE_COOKIE.search(secret) is not None


def _read_secret() -> bytes | None:
    if path := env.MQ_JOIN_SECRET_FILE:
        try:
            source = f"MQ_JOIN_SECRET_FILE: {path}"
            secret = Path(path).read_bytes().strip()
        except OSError as error:
            raise ConfigError(f"MQ_JOIN_SECRET_FILE: cannot read {path}: {error.strerror}") from error
    elif env.MQ_PEERS and (variable := env.values.get("RABBITMQ_ERLANG_COOKIE")):
        source = "RABBITMQ_ERLANG_COOKIE"
        secret = variable.encode().strip()
    # Outside the image, ~/.erlang.cookie may belong to any Erlang program.
    elif env.MQ_CONTAINER and env.MQ_ACCEPT_COOKIE is not False and (cookie := read_cookie()):
        source = "the Erlang cookie"
        secret = cookie
    else:
        return None
    # RabbitMQ accepts any cookie. The broker's own settings are strict.
    is_strict = env.is_set_directly("MQ_JOIN_SECRET_FILE") or env.is_set_directly("MQ_PEERS")
    if not secret or (is_strict and len(secret) < MIN_SECRET_LENGTH):
        raise ConfigError(
            f"{source} must hold at least {MIN_SECRET_LENGTH} characters, not {len(secret)}; create a secret "
            "with: openssl rand -hex 32"
        )
    return secret


def require_key() -> bytes:
    """Return the handshake key for the join secret. Raise ``ConfigError`` if none is configured."""
    key = read_key()
    if key is None:
        raise ConfigError(
            "MQ_PEERS needs MQ_JOIN_SECRET_FILE: a file with the same secret on every machine. With RabbitMQ's "
            "settings, give all machines the same RABBITMQ_ERLANG_COOKIE or ~/.erlang.cookie"
        )
    return key


@lru_cache(maxsize=1)
def derive_key(secret: bytes) -> bytes:
    """Return the handshake key for a join secret."""
    # The salt is fixed because machines that have never met must derive the same key.
    return hashlib.scrypt(secret, salt=b"mqconsole join secret, version 1", n=2**14, r=8, p=1, dklen=32)


def check_presented_certificate(hello: dict[str, Any], own_certificate: str | None) -> None:
    """Detect a man in the middle: raise ``ControlError`` unless the client saw this server's certificate."""
    if own_certificate is None or hello.get("shown") != own_certificate:
        raise auth_failed("a different server answered at this address; no secret was sent to it")


class JoinSecret:
    """The join secret of a running process, which follows changes to the file. Raises ``ConfigError``."""

    def __init__(self) -> None:
        self.current = read_key()
        self.is_weak = is_secret_weak()

    def key(self) -> bytes:
        """Return the current key. Raise ``ControlError`` if this machine has no join secret."""
        if self.current is None:
            raise auth_failed(
                "this member of the cluster has no join secret; set MQ_JOIN_SECRET_FILE and restart it"
            )
        return self.current

    async def follow_file(self) -> None:
        """Reload the file until canceled. While the file is invalid, the previous secret stays in use."""
        last_problem = ""
        while self.current is not None:
            await asyncio.sleep(RELOAD_INTERVAL_S)
            try:
                key = await asyncio.to_thread(read_key)
                self.is_weak = await asyncio.to_thread(is_secret_weak)
            except ConfigError as error:
                if str(error) != last_problem:
                    _log.warning("%s; the previous join secret stays in use", error)
                last_problem = str(error)
                continue
            if key != self.current:
                _log.info("the join secret has changed")
            self.current = key
            last_problem = ""
