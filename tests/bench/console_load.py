"""Load for the console benchmark: thousands of queues, a few of which receive messages."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

import pika

ACTIVE_QUEUE_COUNT = 50
CONNECTIONS = 12


def queue_names(queues: int) -> list[str]:
    return [f"orders.{number:05d}" for number in range(queues)]


def active_queues(queues: int) -> list[str]:
    """Return the queues that receive messages: half on the first page by name, half spread over the rest."""
    half = ACTIVE_QUEUE_COUNT // 2
    all_names = queue_names(queues)
    return all_names[:half] + all_names[half :: max(1, queues // half)][:half]


def connect(port: int) -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0))


def declare(ports: Sequence[int], queues: int) -> None:
    """Declare all queues over several connections. Existing queues are unchanged."""

    def declare_share(connection: int) -> None:
        with connect(ports[connection % len(ports)]) as client:
            channel = client.channel()
            for name in queue_names(queues)[connection::CONNECTIONS]:
                channel.queue_declare(name, durable=True)

    threads = [threading.Thread(target=declare_share, args=(number,)) for number in range(CONNECTIONS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


class Publisher:
    """Publishes one message per second to each queue in turn, and records the time of each confirm."""

    def __init__(self, ports: Sequence[int], queues: Sequence[str]) -> None:
        self.confirmed: dict[str, list[tuple[float, int]]] = {name: [] for name in queues}
        """By queue: the ``time.monotonic`` of each confirm, and the number of ready messages at that time."""
        self._queues = queues
        self._connection = connect(ports[0])
        self._channel = self._connection.channel()
        self._channel.confirm_delivery()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="publisher")

    def start(self) -> None:
        """Purge the queues and start publishing."""
        for name in self._queues:
            self._channel.queue_purge(name)
        self._thread.start()

    def stop(self) -> None:
        """Stop and close."""
        self._stopped.set()
        self._thread.join()
        self._connection.close()

    def _run(self) -> None:
        due = time.monotonic()
        number = 0
        while not self._stopped.is_set():
            name = self._queues[number % len(self._queues)]
            self._channel.basic_publish("", name, b"x" * 200, pika.BasicProperties(delivery_mode=2))
            ready = len(self.confirmed[name]) + 1
            self.confirmed[name].append((time.monotonic(), ready))
            number += 1
            due = max(due + 1 / len(self._queues), time.monotonic() - 1)
            self._stopped.wait(max(0.0, due - time.monotonic()))
