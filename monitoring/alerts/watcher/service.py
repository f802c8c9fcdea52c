"""The watcher's loops: rule evaluation, notification delivery and the external heartbeat.

Each needs its own thread, so that a slow mail server or cluster blocks only one of them.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

from django.conf import settings
from django.db import Error, connection
from django.utils import timezone

from brokers.framework.db.polling import MAX_BACKOFF_S, prepare, repeat
from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from brokers.system.watchdog import Deadline
from monitoring import heartbeats
from monitoring.alerts.schedule import check_period_s
from monitoring.alerts.watcher.checks import Watcher
from monitoring.models import Channel, Notification, Route
from monitoring.notifications import outbox, sender

logger = logging.getLogger(__name__)

OUTBOX_POLL_INTERVAL_S: Final = 1.0
"""The interval for finding retries, and notifications that other processes have created."""
OUTBOX_SWEEP_INTERVAL_S: Final = 5.0
"""The interval for finding due escalations, and notifications whose sender has died."""
MAX_SENDERS: Final = 16
"""The max number of channels that are sent to at the same time. Each takes a database connection."""
MAX_CHAT_SENDERS: Final = 2
"""Each of these runs an Apprise process, and a small container has no memory for more."""
HEARTBEAT_INTERVAL_S: Final = 60.0
"""The time between requests to ``MQ_HEARTBEAT_URL``."""
HEARTBEAT_RETRY_S: Final = 15.0
"""The delay before a failed or skipped heartbeat is retried."""
MAX_EVALUATION_AGE: Final = timedelta(seconds=30)

_find_undelivered = prepare(
    Notification.objects.filter(state__in=(Notification.State.WAITING, Notification.State.SENDING))
    .order_by()
    .values("pk")[:1]
)
_find_escalations = prepare(Route.objects.filter(after__gt=0).values("pk")[:1])

HttpGet = Callable[[SecretUrl], safe_http.Response]


def http_get(url: SecretUrl) -> safe_http.Response:
    """Send a GET request. Raises ``safe_http.AddressRefused`` or ``safe_http.RequestFailed``."""
    return safe_http.request("GET", url.reveal(), headers={"User-Agent": "mqconsole"})


class DeadMansSwitch:
    """Requests a URL periodically, but only while the rules are being evaluated."""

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


class Deliveries:
    """Sends to each channel in its own thread, so that slow receivers do not delay the others.

    An idle call of ``poll`` costs one prepared query.
    """

    def __init__(self) -> None:
        self._next_sweep = 0.0
        self._senders: dict[Channel, threading.Thread] = {}
        self._closing = threading.Event()

    def poll(self, now: float) -> None:
        """Start sending the due notifications. ``now`` is the monotonic time. Raises ``django.db.Error``."""
        if now >= self._next_sweep:
            self._next_sweep = now + OUTBOX_SWEEP_INTERVAL_S
            has_work = bool(_find_undelivered() or _find_escalations())
        else:
            has_work = bool(_find_undelivered()) and _has_due_notifications()
        if has_work:
            for channel in sender.sweep():
                self._start_sender(channel)

    def close(self) -> None:
        """Wait for the attempts in progress."""
        self._closing.set()
        for thread in self._senders.values():
            thread.join()

    def _start_sender(self, channel: Channel) -> None:
        """Start a sender if there is room. Otherwise, a later poll finds the channel again."""
        self._senders = {busy: thread for busy, thread in self._senders.items() if thread.is_alive()}
        if channel in self._senders or len(self._senders) >= MAX_SENDERS:
            return
        chat_senders = sum(busy.kind == Channel.Kind.APPRISE for busy in self._senders)
        if channel.kind == Channel.Kind.APPRISE and chat_senders >= MAX_CHAT_SENDERS:
            return
        thread = threading.Thread(
            target=_send_to, args=(channel, self._closing), name=f"channel {channel.pk}", daemon=True
        )
        thread.start()
        self._senders[channel] = thread


def _send_to(channel: Channel, closing: threading.Event) -> None:
    try:
        with Deadline(f"sending to channel {channel}", sender.LEASE_DURATION.total_seconds()):
            delivered = sender.deliver_to(channel)
    except Error as error:
        logger.warning("Sending to channel %s is waiting for the database: %s", channel, error)
    except Exception:
        logger.exception("Sending to channel %s failed and will be retried", channel)
        closing.wait(MAX_BACKOFF_S)
    else:
        if delivered:
            outbox.wake_sender()  # The next notification of the same alert has waited for this one.
    finally:
        connection.close()


def _has_due_notifications() -> bool:
    return Notification.objects.filter(state=Notification.State.WAITING, due__lte=timezone.now()).exists()


def run_checks(stop: threading.Event) -> None:
    """Evaluate the alert rules until ``stop`` is set."""
    watcher = Watcher(timezone.now())
    repeat(stop, "checks", lambda: watcher.poll(timezone.now()))


def run_deliveries(stop: threading.Event) -> None:
    """Send notifications until ``stop`` is set."""
    deliveries = Deliveries()

    def deliver() -> float:
        outbox.wait_for_notifications(OUTBOX_POLL_INTERVAL_S)
        deliveries.poll(time.monotonic())
        return 0.0

    repeat(stop, "deliveries", deliver)
    deliveries.close()


def run_dead_mans_switch(stop: threading.Event) -> None:
    """Request ``MQ_HEARTBEAT_URL``, if it is set, until ``stop`` is set."""
    if not settings.MQ_HEARTBEAT_URL:
        stop.wait()
        return
    logger.info("Sending a heartbeat every %g s", HEARTBEAT_INTERVAL_S)
    switch = DeadMansSwitch(settings.MQ_HEARTBEAT_URL)
    repeat(stop, "heartbeat", lambda: switch.ping(timezone.now()))
