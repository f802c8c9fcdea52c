"""Announces database changes to the live pages of all processes. This is the console's only use of Redis.

Only a background thread connects to Redis, so no request or operation can wait for it or fail with it. Messages may
be lost: the hub and the guard also poll the database.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Any, Final, Literal
from urllib.parse import parse_qs, urlsplit

from django.conf import settings
from django.core import checks

FEED: Final = b"feed"
PERMISSIONS: Final = b"permissions"
REDIS_CHANNEL: Final = "mqconsole.live"
REDIS_TIMEOUT_S: Final = 5.0
PROBE_INTERVAL_S: Final = 2.0
POLL_INTERVAL_S: Final = 0.1

logger = logging.getLogger(__name__)


class Broadcaster:
    """Calls the receiver of a message in this process and, with ``REDIS_URL``, in all others."""

    def __init__(self) -> None:
        self.receivers: dict[bytes, Callable[[], None]] = {}
        self.redis_status: Literal["unknown", "ok", "unavailable"] = "unknown"
        self._unsent: set[bytes] = set()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Connect to Redis in the background, unless this process has done so."""
        with self._lock:
            if settings.REDIS_URL and not (self._thread and self._thread.is_alive()):
                self._thread = threading.Thread(target=self._run, name="broadcast", daemon=True)
                self._thread.start()

    def send(self, message: bytes) -> None:
        self._deliver(message)
        self._unsent.add(message)
        self.start()

    def _deliver(self, message: bytes) -> None:
        if receiver := self.receivers.get(message):
            receiver()

    def _run(self) -> None:
        while settings.REDIS_URL:
            try:
                self._relay()
            except Exception as error:
                if self.redis_status != "unavailable":
                    # The error for a malformed URL can quote a part of the password.
                    reason = "REDIS_URL is invalid" if isinstance(error, ValueError) else error
                    logger.warning("Redis is unavailable, so live pages poll until it returns: %s", reason)
                self.redis_status = "unavailable"
            time.sleep(PROBE_INTERVAL_S)

    def _relay(self) -> None:
        from redis import Redis  # Most installations never need to load it.

        client = Redis.from_url(settings.REDIS_URL.reveal(), socket_timeout=REDIS_TIMEOUT_S)
        with client, client.pubsub() as subscription:
            subscription.subscribe(REDIS_CHANNEL)
            received_at = time.monotonic()
            probe_at = 0.0
            while (now := time.monotonic()) < received_at + REDIS_TIMEOUT_S:
                if now >= probe_at:
                    client.set(REDIS_CHANNEL, "", ex=60)  # A full or read-only server still answers PING.
                    subscription.ping()
                    probe_at = now + PROBE_INTERVAL_S
                while self._unsent:
                    client.publish(REDIS_CHANNEL, self._unsent.pop())
                if message := subscription.get_message(timeout=POLL_INTERVAL_S):
                    self.redis_status = "ok"
                    received_at = now
                    self._deliver(message["data"])
        raise TimeoutError("the subscription does not respond")


broadcaster = Broadcaster()


def check_redis_authentication(**kwargs: Any) -> list[checks.CheckMessage]:
    """Warn if ``REDIS_URL`` has no password, no client certificate and no Unix socket."""
    url = urlsplit(settings.REDIS_URL.reveal())
    has_credentials = url.password or parse_qs(url.query).keys() & {"password", "ssl_certfile"}
    if not settings.REDIS_URL or url.scheme == "unix" or has_credentials:
        return []
    return [
        checks.Warning(
            "REDIS_URL has no password. Any client that reaches Redis can slow down the console's live pages.",
            hint='Follow "Set a password for Redis" in docs/guides/production.md.',
            id="mqconsole.W001",
        )
    ]
