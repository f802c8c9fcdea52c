"""The current numbers of messages and consumers of a queue."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from threading import local
from typing import Final

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.rabbitmq.management import Management, expect_rabbitmq_response
from brokers.domain.errors import ClusterError, ClusterUnavailable, NotFound
from brokers.domain.types import Queue, QueueKey

logger = logging.getLogger(__name__)

RECONNECT_INTERVAL_S: Final = 60.0
"""Time without connection attempts after AMQP was unreachable, so that a bulk operation times out only once."""


@dataclass(slots=True)
class _Batch:
    vhost: str = ""
    client: AmqpClient | None = None

    def close(self) -> None:
        if self.client is not None:
            self.client.close()
            self.client = None


class QueueCounts:
    """Counts a queue's messages and consumers with a passive ``queue.declare``.

    That count is current, and covers clients of all protocols. The management API's statistics, which are seconds
    old, are the fallback if AMQP is unreachable, a connection limit is reached or the queue is exclusive.
    """

    def __init__(self, management: Management, connect: Callable[[str], AmqpClient] | None = None) -> None:
        self._api = management
        self._connect = connect
        self._reconnect_at = 0.0
        self._thread = local()

    @contextmanager
    def batch(self) -> Iterator[_Batch]:
        """Use one connection for this thread's consecutive counts in the same virtual host."""
        if (outer := getattr(self._thread, "batch", None)) is not None:
            yield outer
            return
        with closing(_Batch()) as batch:
            self._thread.batch = batch
            try:
                yield batch
            finally:
                self._thread.batch = None

    def ready(self, key: QueueKey) -> int | None:
        """Return the number of ready messages, or None if it is unknown. Raises ``NotFound``."""
        with suppress(NotFound):  # The API distinguishes a deleted queue from one whose node is down.
            if (counts := self._declare_passively(key)) is not None:
                return counts[0]
        with expect_rabbitmq_response():
            ready = self._api.get("queues", *key).get("messages_ready")
            return None if ready is None else int(ready)

    def refresh(self, queue: Queue) -> Queue:
        """Return ``queue`` with live message counts in place of RabbitMQ's periodic statistics."""
        try:
            counts = None if queue.exclusive else self._declare_passively(queue.key)
        except NotFound:
            return queue.without_counts()
        return queue if counts is None else queue.with_counts(*counts)

    def _declare_passively(self, key: QueueKey) -> tuple[int, int] | None:
        """Return the numbers of ready messages and consumers, or None if AMQP cannot be used."""
        if self._connect is None or time.monotonic() < self._reconnect_at:
            return None
        vhost, name = key
        with self.batch() as batch:
            try:
                if batch.client is None or batch.client.closed or batch.vhost != vhost:
                    batch.close()
                    batch.client, batch.vhost = self._connect(vhost), vhost
                return batch.client.count(name)
            except NotFound:
                raise
            except ClusterError as error:
                logger.debug("counting queue %r from statistics instead of AMQP: %s", key, error)
                if isinstance(error, ClusterUnavailable) and batch.client is None:
                    self._reconnect_at = time.monotonic() + RECONNECT_INTERVAL_S
                return None
