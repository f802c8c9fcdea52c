"""Runs rule evaluation, notification delivery and the external heartbeat in separate threads.

A slow mail server or database therefore blocks only one of them.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

from django.conf import settings
from django.db import Error, connection
from django.utils import timezone

from brokers.framework.db.polling import prepare, recycle_connection
from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from monitoring import heartbeats
from monitoring.alerts.schedule import check_period_s
from monitoring.alerts.watcher.fallback import POLL_INTERVAL_S, Watcher
from monitoring.models import Notification
from monitoring.notifications import sender

logger = logging.getLogger(__name__)

OUTBOX_POLL_INTERVAL_S: Final = 0.5
DELIVERY_GRACE: Final = timedelta(seconds=0.5)
"""The watcher sends a notification that is this late even while Celery is evaluating rules, because the
delivery task may be waiting for the node that hangs.
"""
MAX_MESSAGES_PER_RUN: Final = 50
_MIN_BACKOFF_S = 1.0
_MAX_BACKOFF_S = 30.0
HEARTBEAT_INTERVAL_S: Final = 60.0
"""The time between requests to ``MQ_HEARTBEAT_URL``."""
HEARTBEAT_RETRY_S: Final = 15.0
"""The delay before a failed or skipped heartbeat is retried."""
MAX_EVALUATION_AGE: Final = timedelta(seconds=30)

_find_waiting = prepare(
    Notification.objects.filter(state=Notification.State.WAITING).order_by().values("pk")[:1]
)

HttpGet = Callable[[SecretUrl], safe_http.Response]


def http_get(url: SecretUrl) -> safe_http.Response:
    """Send a GET request. Raises ``safe_http.AddressRefused`` or ``safe_http.RequestFailed``."""
    return safe_http.request("GET", url.reveal(), headers={"User-Agent": "mqconsole"})


class DeadMansSwitch:
    """Requests a URL periodically, but only while Celery or the watcher is evaluating the rules."""

    def __init__(self, url: SecretUrl, send: HttpGet = http_get) -> None:
        self._url = url
        self._send = send
        self._is_failing = False

    def ping(self, now: datetime) -> float:
        """Send a heartbeat if the rules were evaluated recently. Return the seconds until the next."""
        last_evaluation = heartbeats.last_time(heartbeats.EVALUATION, now)
        if last_evaluation is None or now - last_evaluation > max(
            MAX_EVALUATION_AGE, timedelta(seconds=3 * check_period_s())
        ):
            logger.warning(
                "Not sending a heartbeat because alert rules are not being evaluated (last evaluation: %s)",
                last_evaluation or "never",
            )
            return HEARTBEAT_RETRY_S
        try:
            response = self._send(self._url)
            problem = "" if response.status < 400 else f"HTTP status {response.status}"
        except (safe_http.AddressRefused, safe_http.RequestFailed) as error:
            problem = str(error)
        if problem and not self._is_failing:
            logger.warning("Cannot send the heartbeat: %s", problem)
        elif self._is_failing and not problem:
            logger.warning("Heartbeats are being delivered again")
        self._is_failing = bool(problem)
        return HEARTBEAT_RETRY_S if problem else HEARTBEAT_INTERVAL_S


def run(stop: threading.Event) -> None:
    """Run the watcher until ``stop`` is set."""
    watcher = Watcher(timezone.now())
    threads = [
        threading.Thread(target=_run_loop, args=(stop, "deliveries", lambda: _deliver(watcher)), daemon=True)
    ]
    if settings.MQ_HEARTBEAT_URL:
        heartbeat = DeadMansSwitch(settings.MQ_HEARTBEAT_URL)
        threads.append(
            threading.Thread(
                target=_run_loop,
                args=(stop, "heartbeat", lambda: heartbeat.ping(timezone.now())),
                daemon=True,
            )
        )
        logger.info("Sending a heartbeat every %g s", HEARTBEAT_INTERVAL_S)
    for thread in threads:
        thread.start()
    _run_loop(stop, "checks", lambda: _poll(watcher))
    for thread in threads:
        thread.join(10.0)


def _poll(watcher: Watcher) -> float:
    watcher.poll(timezone.now())
    return POLL_INTERVAL_S


def _deliver(watcher: Watcher) -> float:
    if watcher.is_active or _has_overdue_notifications():
        sender.deliver_due(MAX_MESSAGES_PER_RUN)
    return OUTBOX_POLL_INTERVAL_S


def _has_overdue_notifications() -> bool:
    """Return True if Celery should have sent a waiting notification by now."""
    if not _find_waiting():
        return False
    due = Notification.objects.filter(
        state=Notification.State.WAITING, due__lte=timezone.now() - DELIVERY_GRACE
    )
    return due.exists()


def _run_loop(stop: threading.Event, name: str, iteration: Callable[[], float]) -> None:
    """Call ``iteration`` repeatedly, waiting the seconds that it returns. Back off after errors."""
    backoff_s = _MIN_BACKOFF_S
    try:
        while True:
            recycle_connection()
            try:
                delay_s = iteration()
                backoff_s = _MIN_BACKOFF_S
            except Error as error:
                logger.warning("The %s loop is waiting for the database: %s", name, error)
                connection.close()
                delay_s, backoff_s = backoff_s, min(2 * backoff_s, _MAX_BACKOFF_S)
            except Exception:
                logger.exception("The %s loop failed and will retry", name)
                delay_s, backoff_s = backoff_s, min(2 * backoff_s, _MAX_BACKOFF_S)
            if stop.wait(delay_s):
                return
    finally:
        connection.close()
