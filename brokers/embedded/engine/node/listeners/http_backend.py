"""The protocol of ``rabbitmq_auth_backend_http``, with the cache of ``rabbitmq_auth_backend_cache``."""

from __future__ import annotations

import asyncio
import hmac
import secrets
import ssl
import time
from base64 import b64encode
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import Final, NamedTuple
from urllib.parse import SplitResult, unquote_to_bytes, urlencode, urlsplit

import h11

from brokers.embedded.engine import resolver
from brokers.embedded.engine.safe_log import unauthenticated_log
from brokers.system.environment import ConfigError, env
from brokers.system.secret_url import SecretUrl
from brokers.system.tls import create_client_context

MAX_RESPONSE_BYTES: Final = 16 * 1024
"""Maximum size of the backend's response, including the headers."""
MAX_BODY_BYTES: Final = 1024
MAX_CACHE_ENTRIES: Final = 20_000
MAX_REQUESTS: Final = 64
"""Maximum requests in flight for logins. The same limit applies separately to permission checks."""
MAX_ACTIVE_PER_CLIENT: Final = 16
MAX_WAITING_PER_CLIENT: Final = 2048
MAX_WAITING: Final = 8192


class BackendError(Exception):
    """The backend gave no decision. The text never quotes a response, which could repeat the password."""


class Verdict(NamedTuple):
    is_allowed: bool
    tags: str = ""
    """The user's tags, separated by spaces."""


class ExpiringCache[T]:
    """Stores each value for ``ttl_s`` seconds. When the cache is full, the oldest value is evicted."""

    def __init__(self, ttl_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._ttl_s = ttl_s
        self._clock = clock
        self._entries: OrderedDict[Hashable, tuple[float, T]] = OrderedDict()

    def get(self, key: Hashable) -> T | None:
        entry = self._entries.get(key)
        return entry[1] if entry is not None and self._clock() < entry[0] else None

    def store(self, key: Hashable, value: T) -> None:
        self._entries[key] = self._clock() + self._ttl_s, value
        self._entries.move_to_end(key)
        if len(self._entries) > MAX_CACHE_ENTRIES:
            self._entries.popitem(last=False)


class FairLimiter:
    """Limits concurrent work, so that one client can neither take all slots nor fill the waiting list."""

    def __init__(self, max_active: int, max_waiting: int = MAX_WAITING) -> None:
        self._max_waiting = max_waiting
        self._slots = asyncio.Semaphore(max_active)
        self._client_slots: dict[Hashable, asyncio.Semaphore] = {}
        self._waiting: Counter[Hashable] = Counter()
        self._total_waiting = 0

    @asynccontextmanager
    async def slot(self, client: Hashable) -> AsyncIterator[None]:
        """Wait for a free slot. Raise ``BackendError`` if too many callers are waiting."""
        if self._waiting[client] >= MAX_WAITING_PER_CLIENT or self._total_waiting >= self._max_waiting:
            raise BackendError("too many requests are waiting")
        client_slots = self._client_slots.setdefault(client, asyncio.Semaphore(MAX_ACTIVE_PER_CLIENT))
        self._waiting[client] += 1
        self._total_waiting += 1
        try:
            async with client_slots, self._slots:
                yield
        finally:
            self._total_waiting -= 1
            self._waiting[client] -= 1
            if not self._waiting[client]:
                del self._waiting[client], self._client_slots[client]


class HttpBackend:
    """Sends a node's requests to the service that the ``MQ_AUTH_HTTP_`` variables describe."""

    def __init__(self) -> None:
        """Read the settings. Raise ``ConfigError`` if one is unusable."""
        self._urls = {
            "user": env.MQ_AUTH_HTTP_USER_PATH,
            "vhost": env.MQ_AUTH_HTTP_VHOST_PATH,
            "resource": env.MQ_AUTH_HTTP_RESOURCE_PATH,
            "topic": env.MQ_AUTH_HTTP_TOPIC_PATH,
        }
        self._method = env.MQ_AUTH_HTTP_METHOD.upper()
        self._timeout_s = env.MQ_AUTH_HTTP_REQUEST_TIMEOUT / 1000
        self._connect_timeout_s = env.MQ_AUTH_HTTP_CONNECTION_TIMEOUT / 1000
        self._tls = (
            _tls_context() if any(str(url).startswith("https:") for url in self._urls.values()) else None
        )
        self._server_name = env.MQ_AUTH_HTTP_TLS_SERVER_NAME
        self._cache: ExpiringCache[Verdict] = ExpiringCache(env.MQ_AUTH_CACHE_TTL / 1000)
        self._caches_refusals = env.MQ_AUTH_CACHE_REFUSALS
        self._cache_secret = secrets.token_bytes(32)
        # Anyone can cause a login, so logins must not use up the slots of clients that have logged in.
        self._limiters = {is_login: FairLimiter(MAX_REQUESTS) for is_login in (True, False)}

    async def ask(
        self,
        path: str,
        parameters: Mapping[str, str],
        client: str,
        *,
        uses_cache: bool,
        max_wait_s: float = inf,
        on_send: Callable[[], None] | None = None,
    ) -> Verdict | None:
        """Return the decision at ``path`` (user, vhost, resource or topic), or log a failure and return None.

        Requests with the same ``client`` share a part of the limits. ``on_send`` is called when the wait ends.
        """
        # The query can be three times as large as the parameters, so it is not held during the wait.
        encode_query = partial(urlencode, parameters, errors="surrogateescape")
        is_login = path == "user"
        key = b""
        if uses_cache:
            key = hmac.digest(self._cache_secret, f"{path}?{encode_query()}".encode(), "sha256")
        if uses_cache and (cached := self._cache.get(key)):
            return cached
        timeout_s = min(self._timeout_s, max_wait_s)
        try:
            async with asyncio.timeout(timeout_s), self._limiters[is_login].slot(client):
                if uses_cache and (cached := self._cache.get(key)):  # An equal request was ahead of this one.
                    return cached
                if on_send is not None:
                    on_send()
                body = await self._fetch(self._urls[path], encode_query())
                verdict = _parse_verdict(body, allows_tags=is_login)
        except (OSError, BackendError, h11.ProtocolError) as error:
            reason = "invalid HTTP" if isinstance(error, h11.ProtocolError) else str(error) or repr(error)
            unauthenticated_log.error("the request to auth_http.%s_path failed: %s", path, reason)
            return None
        if uses_cache and (verdict.is_allowed or self._caches_refusals):
            self._cache.store(key, verdict)
        return verdict

    async def _fetch(self, secret_url: SecretUrl, query: str) -> bytes:
        url = urlsplit(secret_url.reveal())
        host = url.hostname or ""
        tls = self._tls if url.scheme == "https" else None
        port = url.port or (443 if tls else 80)
        server_name = (self._server_name or host) if tls else None
        async with asyncio.timeout(self._connect_timeout_s):
            reader, writer = await resolver.connect_first(
                await resolver.resolve(host),
                lambda address: asyncio.open_connection(address, port, ssl=tls, server_hostname=server_name),
                lambda streams: streams[1].transport.abort(),
            )
        try:
            protocol = h11.Connection(h11.CLIENT)
            writer.write(_encode_request(protocol, self._method, url, query))
            return await _read_body(protocol, reader)
        finally:
            writer.transport.abort()  # A graceful close would wait for the backend.


def _encode_request(protocol: h11.Connection, method: str, url: SplitResult, query: str) -> bytes:
    credentials, _, host = url.netloc.rpartition("@")
    headers = {"Host": host, "Connection": "close"}
    body = b""
    if credentials:
        headers["Authorization"] = f"Basic {b64encode(unquote_to_bytes(credentials)).decode()}"
    if method == "POST":
        body = query.encode()
        query = ""
        headers |= {"Content-Type": "application/x-www-form-urlencoded", "Content-Length": str(len(body))}
    target = f"{url.path or '/'}?{'&'.join(filter(None, (url.query, query)))}".removesuffix("?")
    return protocol.send(h11.Request(method=method, target=target, headers=list(headers.items()))) + body


async def _read_body(protocol: h11.Connection, reader: asyncio.StreamReader) -> bytes:
    """Return the body of a successful response. A redirect is an error: it would pass the password on."""
    body = b""
    received_bytes = 0
    while not isinstance(event := protocol.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Data):
            body += event.data
        elif isinstance(event, h11.Response | h11.InformationalResponse):
            if event.status_code not in (200, 201):
                raise BackendError(f"the response has status {event.status_code}, but must have 200 or 201")
        else:
            data = await reader.read(MAX_RESPONSE_BYTES)
            received_bytes += len(data)
            protocol.receive_data(data)
        if received_bytes > MAX_RESPONSE_BYTES or len(body) > MAX_BODY_BYTES:
            raise BackendError(
                f"the response exceeds {MAX_RESPONSE_BYTES} bytes, or its body {MAX_BODY_BYTES}"
            )
    return body


def _parse_verdict(body: bytes, *, allows_tags: bool) -> Verdict:
    match body.decode(errors="replace").lower().split():
        case ["allow", *tags] if allows_tags or not tags:
            return Verdict(True, " ".join(tags))
        case ["deny", *_]:
            return Verdict(False)
    raise BackendError("the response must be 'allow' or 'deny'")


def _tls_context() -> ssl.SSLContext:
    try:
        context = create_client_context(env.MQ_AUTH_HTTP_TLS_CA)
        if certificate := env.MQ_AUTH_HTTP_TLS_CERT:
            context.load_cert_chain(certificate, env.MQ_AUTH_HTTP_TLS_KEY, env.MQ_AUTH_HTTP_TLS_KEY_PASSWORD)
    except OSError as error:
        raise ConfigError(
            f"cannot load the TLS files of the HTTP backend: {error}; check auth_http.ssl_options"
        ) from error
    versions = [ssl.TLSVersion[f"TLSv1_{name[-1]}"] for name in env.MQ_AUTH_HTTP_TLS_VERSIONS]
    context.minimum_version = min(versions)
    context.maximum_version = max(versions)
    if not env.MQ_AUTH_HTTP_TLS_VERIFY:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
