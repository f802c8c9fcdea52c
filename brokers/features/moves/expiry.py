"""Keeps ``x-expires`` from deleting the queues of a transfer, however long a poll or a plan takes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Self

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import QueueBehavior
from brokers.domain.effects import Effect, side_effect
from brokers.domain.errors import ClusterError
from brokers.domain.types import Queue
from brokers.system import clock
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

RENEWALS_PER_PERIOD: Final = 4
"""Renewals in each ``x-expires`` period, so that some of them can fail or be slow."""
CHECK_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class ExpiringQueue:
    cluster: Cluster
    queue: Queue
    expires_ms: int


def can_expire_with_messages(queue: Queue, behavior: QueueBehavior) -> bool:
    """Return whether ``x-expires`` can delete ``queue`` before its TTL has released the messages."""
    return not queue.consumers and _expires_before_messages(behavior)


def _expires_before_messages(behavior: QueueBehavior) -> bool:
    expires = behavior.settings.expires
    return expires is not None and (behavior.ttl is None or behavior.ttl >= expires)


def expiry_risks(cluster: Cluster, sources: Sequence[Queue]) -> Iterator[Effect]:
    """Yield the risk that a source or its copy expires while no process renews it. Raises ``ClusterError``.

    Consumers are no protection, because they use only one side at a time. An empty queue can get messages later.
    A destination with a shorter ``x-expires`` than its source is a risk of ``storage``.
    """
    behaviors = cluster.topology().behaviors(sources) if sources else {}
    text = _(
        "%(queue)s: on either side, it is deleted with its messages after %(expires)s ms without consumers, unless "
        "the operation is running. Remove 'expires' first, or accept this risk if no pause or outage of the "
        "console will last that long."
    )
    for queue in sources:
        behavior = behaviors[queue.key]
        if _expires_before_messages(behavior):
            expires = behavior.settings.expires
            values = {"queue": queue_name(*queue.key), "expires": f"{expires:,}"}
            yield side_effect("drop", f"interruption/expires={expires}", text % values, queue.key)


def select_expiring(cluster: Cluster, queues: Sequence[Queue]) -> list[ExpiringQueue]:
    """Return those of ``queues`` that have ``x-expires``. Raises ``ClusterError``."""
    behaviors = cluster.topology().behaviors(queues) if queues else {}
    return [
        ExpiringQueue(cluster, queue, expires_ms)
        for queue in queues
        if (expires_ms := behaviors[queue.key].settings.expires) is not None
    ]


def renew_expiry(cluster: Cluster, queue: Queue) -> None:
    """Restart a queue's ``x-expires`` period, which publishing does not. Raises ``ClusterError``."""
    if queue.group is None:
        cluster.recount(queue)  # On RabbitMQ, this is a passive declare.
    elif not queue.consumers and queue.message_count.is_known:
        cluster.topology().declare_queue(
            *queue.key, durable=queue.durable, auto_delete=queue.auto_delete, arguments=queue.arguments
        )


class ExpiryRenewer:
    """A context manager whose thread renews queues. The thread starts with the first queue."""

    def __init__(self) -> None:
        self._due_times: list[tuple[ExpiringQueue, float]] = []
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._is_closed.set()
        if self._thread is not None:
            self._thread.join()

    def renew(self, queues: Iterable[ExpiringQueue]) -> None:
        """Renew ``queues`` now, and then periodically in place of the earlier ones. Raises ``ClusterError``."""
        due_times = []
        for expiring in queues:
            renew_expiry(expiring.cluster, expiring.queue)
            due_times.append((expiring, _next_renewal(expiring)))
        with self._lock:
            self._due_times = due_times
        if due_times and self._thread is None:
            self._thread = threading.Thread(target=self._run, name="expiry-renewer", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while not self._is_closed.wait(CHECK_INTERVAL_S):
            with self._lock:
                due_times = self._due_times
            for index, (expiring, due_at) in enumerate(due_times):
                if due_at <= clock.monotonic() and not self._is_closed.is_set():
                    due_times[index] = expiring, _next_renewal(expiring)
                    _renew_if_present(expiring)


def _next_renewal(expiring: ExpiringQueue) -> float:
    return clock.monotonic() + expiring.expires_ms / 1000 / RENEWALS_PER_PERIOD


def _renew_if_present(expiring: ExpiringQueue) -> None:
    try:
        # A declaration would recreate a deleted queue, and so hide the loss of its messages.
        if queue := expiring.cluster.find_queue(*expiring.queue.key):
            renew_expiry(expiring.cluster, queue)
    except ClusterError as error:  # The next poll reports an unavailable cluster, or the expired queue.
        logger.info("could not renew the expiry of queue %r: %s", expiring.queue.key, error)
