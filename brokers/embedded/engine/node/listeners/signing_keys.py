"""The identity provider's public keys (JWKS, RFC 7517), downloaded off the event loop."""

from __future__ import annotations

import asyncio
import http.client
import logging
import socket
import threading
from collections.abc import Callable, Hashable
from contextlib import closing, suppress
from math import inf
from typing import Any, Final
from urllib.parse import urlsplit

import jwt

from brokers.embedded.engine.node.listeners.oauth_settings import OAuthSettings
from brokers.system.environment.variable import is_secure_url
from brokers.text.json_input import load_json

DOWNLOAD_TIMEOUT_S: Final = 3.0
MIN_REFRESH_INTERVAL_S: Final = 3.0
"""Minimum time between key downloads, because any client can trigger one with an unknown key ID."""
REFRESH_INTERVAL_S: Final = 300.0
"""The interval between key downloads. A key that the provider withdraws is accepted for up to this long."""
MAX_DOCUMENT_BYTES: Final = 256 * 1024
MAX_KEYS: Final = 100

_log = logging.getLogger(__name__)


class SigningKeys:
    """Caches the identity provider's public keys. While the provider is unreachable, the last keys stay in use."""

    def __init__(self, settings: OAuthSettings, loop: asyncio.AbstractEventLoop) -> None:
        self._settings = settings
        self._loop = loop
        self._keys: dict[str | None, jwt.PyJWK] = {}
        self._waiting: dict[Hashable, Callable[[], None]] = {}
        self._refresh_requested = asyncio.Event()
        self._task = loop.create_task(self._refresh_forever())

    def close(self) -> None:
        self._task.cancel()

    def get(self, key_id: str | None) -> jwt.PyJWK | None:
        """Return the key with this ID. A token may omit the ID if the provider has a single key."""
        if key_id is None and len(self._keys) == 1:
            return next(iter(self._keys.values()))
        return self._keys.get(key_id)

    def refresh(self, waiter: Hashable, done: Callable[[], None]) -> None:
        """Request a download of the signing keys, and call ``done`` afterward, whether or not it succeeds."""
        self._waiting[waiter] = done
        self._refresh_requested.set()

    def abandon(self, waiter: Hashable) -> None:
        self._waiting.pop(waiter, None)

    async def _refresh_forever(self) -> None:
        started_at = -inf
        while True:
            await asyncio.sleep(max(0.0, started_at + MIN_REFRESH_INTERVAL_S - self._loop.time()))
            started_at = self._loop.time()
            try:
                self._keys = await asyncio.to_thread(download_keys, self._settings)
            except Exception as error:  # Whatever the provider sends, later refreshes must still happen.
                _log.error("cannot download the signing keys of %s: %.300r", self._settings.issuer, error)
            self._refresh_requested.clear()
            waiting, self._waiting = self._waiting, {}
            for done in waiting.values():
                done()
            with suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_INTERVAL_S):
                    await self._refresh_requested.wait()


def download_keys(settings: OAuthSettings) -> dict[str | None, jwt.PyJWK]:
    """Return the provider's public signing keys by ID. Blocks.

    Raises ``OSError``, ``HTTPException`` or ``ValueError``.
    """
    entries = _download_object(settings.jwks_url or _discover(settings), settings).get("keys")
    if not isinstance(entries, list) or len(entries) > MAX_KEYS:
        raise ValueError(f"the key set must have a list of at most {MAX_KEYS} keys")
    keys = {}
    for entry in entries:
        is_asymmetric = isinstance(entry, dict) and entry.get("kty") in ("RSA", "EC", "OKP")
        # A published private key ("d") lets anyone sign.
        if is_asymmetric and entry.get("use", "sig") == "sig" and "d" not in entry:
            try:
                keys[entry.get("kid")] = jwt.PyJWK(entry)
            except (jwt.PyJWTError, ValueError, TypeError, NotImplementedError) as error:
                _log.warning("signing key %.100r is ignored: %.200r", entry.get("kid"), error)
    return keys


def _discover(settings: OAuthSettings) -> str:
    """Return the URL of the key set (OpenID Connect Discovery 1.0, section 4)."""
    document = _download_object(f"{settings.issuer.rstrip('/')}/.well-known/openid-configuration", settings)
    issuer = document.get("issuer")
    url = document.get("jwks_uri")
    if issuer != settings.issuer:
        raise ValueError(f"the provider's issuer is {issuer!r}; set MQ_OAUTH_ISSUER to exactly that")
    schemes = ("https", urlsplit(settings.issuer).scheme)
    if not isinstance(url, str) or not is_secure_url(url) or urlsplit(url).scheme not in schemes:
        raise ValueError(f"jwks_uri must be an https URL, not {url!r}")
    return url


def _download_object(url: str, settings: OAuthSettings) -> dict[str, Any]:
    """Return the JSON object at ``url``. Redirects are not followed: they could lead to plain HTTP."""
    parts = urlsplit(url)
    connection = (
        http.client.HTTPSConnection(parts.netloc, timeout=DOWNLOAD_TIMEOUT_S, context=settings.tls_context())
        if parts.scheme == "https"
        else http.client.HTTPConnection(parts.netloc, timeout=DOWNLOAD_TIMEOUT_S)
    )
    with closing(connection):
        connection.connect()
        # The socket's timeout applies to each read, so it does not bound a response that trickles in.
        deadline = threading.Timer(DOWNLOAD_TIMEOUT_S, _interrupt, (connection.sock,))
        deadline.start()
        try:
            target = f"{parts.path}?{parts.query}" if parts.query else parts.path
            connection.request("GET", target, headers={"Accept": "application/json"})
            with connection.getresponse() as response:
                if response.status != http.client.OK:
                    raise ValueError(f"{url} answered with status {response.status}")
                body = response.read(MAX_DOCUMENT_BYTES + 1)
        finally:
            deadline.cancel()
    if len(body) > MAX_DOCUMENT_BYTES:
        raise ValueError(f"{url} returned more than {MAX_DOCUMENT_BYTES} bytes")
    document = load_json(body)
    if not isinstance(document, dict):
        raise ValueError(f"{url} did not return a JSON object")
    return document


def _interrupt(sock: socket.socket) -> None:
    with suppress(OSError):  # The download has finished and closed the socket.
        sock.shutdown(socket.SHUT_RDWR)
