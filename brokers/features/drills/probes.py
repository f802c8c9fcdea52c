"""Drill probes: numbered messages that are published one at a time with confirms, then consumed and acked.

The publisher and the consumer each have a thread and a connection to a node that the drill does not affect.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Final

from brokers.adapters.amqp.client import AmqpClient, DeliveredMessage
from brokers.domain.errors import ClusterError
from brokers.features.drills.results import ProbeMetrics
from brokers.system import clock

PROBE_INTERVAL_S: Final = 0.005
"""Pause between a confirm and the next probe."""
CONFIRM_TIMEOUT_S: Final = 60.0
SHUTDOWN_TIMEOUT_S: Final = 5.0


class Probes:
    """A probe publisher and consumer on ``queue``, with connections from ``connect``."""

    def __init__(self, connect: Callable[[], AmqpClient], queue: str) -> None:
        self._connect = connect
        self.queue = queue
        self._stop_publishing = threading.Event()
        self._stop_consuming = threading.Event()
        self._confirms: list[float] = []
        self._confirmed: set[int] = set()
        self._deliveries: list[float] = []
        self._delivery_counts: Counter[int] = Counter()
        self._unflagged = 0
        self._ended: float | None = None
        self.last_error = ""
        """The last connection error. The client reconnects after each error."""
        self._threads = [
            threading.Thread(target=self._publish_all, name="drill-publisher", daemon=True),
            threading.Thread(target=self._consume_all, name="drill-consumer", daemon=True),
        ]

    def declare(self, expires: float, replicas: int | None = None) -> None:
        """Declare the durable probe queue, which is deleted after ``expires`` seconds without use.

        ``replicas`` defaults to the cluster's replica count.
        """
        arguments: dict[str, object] = {"x-queue-type": "quorum", "x-expires": round(expires * 1000)}
        if replicas is not None:
            arguments["x-quorum-initial-group-size"] = replicas
        with closing(self._connect()) as client:
            client.declare(self.queue, arguments)

    def delete(self) -> None:
        with closing(self._connect()) as client:
            client.delete(self.queue)

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def confirm_count(self) -> int:
        return len(self._confirms)

    def seconds_since_confirm(self) -> float:
        return clock.monotonic() - self._confirms[-1] if self._confirms else float("inf")

    def finish(self, timeout: float) -> None:
        """Stop publishing, and wait up to ``timeout`` seconds for all confirmed probes to be delivered."""
        if self._ended is None:
            self._ended = clock.monotonic()
        self._stop_publishing.set()
        self._stop_after(timeout)

    def _stop_after(self, timeout: float) -> None:
        if self._threads[0].ident is None:
            return
        self._threads[0].join(timeout)
        deadline = clock.monotonic() + timeout
        while clock.monotonic() < deadline and not self._confirmed <= self._delivery_counts.keys():
            clock.sleep(PROBE_INTERVAL_S)
        self._stop_consuming.set()
        self._threads[1].join(SHUTDOWN_TIMEOUT_S)

    def results(self, since: float) -> ProbeMetrics:
        """Return the statistics, with gaps measured from the monotonic time ``since``."""
        return ProbeMetrics(
            confirmed=len(self._confirmed),
            delivered=len(self._deliveries),
            lost=len(self._confirmed - self._delivery_counts.keys()),
            duplicated=sum(count - 1 for count in self._delivery_counts.values()),
            unflagged=self._unflagged,
            unavailable_ms=longest_gap(self._confirms, since, self._ended),
            delivery_gap_ms=longest_gap(self._deliveries, since),
        )

    def _publish_all(self) -> None:
        number = 0
        while not self._stop_publishing.is_set():
            try:
                with closing(self._connect()) as client:
                    client.enable_confirms()
                    while not self._stop_publishing.wait(PROBE_INTERVAL_S):
                        number += 1
                        if client.send(self.queue, str(number).encode(), CONFIRM_TIMEOUT_S) == "confirmed":
                            self._confirmed.add(number)
                            self._confirms.append(clock.monotonic())
            except ClusterError as error:
                self.last_error = f"publishing: {error}"
                self._stop_publishing.wait(0.1)

    def _consume_all(self) -> None:
        while not self._stop_consuming.is_set():
            try:
                with closing(self._connect()) as client:
                    client.consume(self.queue, 100)
                    while not self._stop_consuming.is_set():
                        if (delivery := client.next(0.2)) is not None:
                            self._record_delivery(delivery)
                            client.ack([delivery.tag])
            except ClusterError as error:
                self.last_error = f"consuming: {error}"
                self._stop_consuming.wait(0.1)

    def _record_delivery(self, delivery: DeliveredMessage) -> None:
        number = int(delivery.body)
        if self._delivery_counts[number] and not delivery.redelivered:
            self._unflagged += 1
        self._deliveries.append(clock.monotonic())
        self._delivery_counts[number] += 1


def longest_gap(times: Sequence[float], since: float, until: float | None = None) -> float:
    """Return the longest gap in ms between consecutive ``times`` that ends after ``since``.

    If ``until`` is given, the gap between the last time and ``until`` also counts.
    """
    ends = [*times, until] if until is not None and times and until > times[-1] else times
    gaps = (late - early for early, late in pairwise(ends) if late > since)
    return round(1000 * max(gaps, default=0.0), 1)
