"""The program of the client container: publishes numbered messages with confirms, and consumes them.

Usage: traffic_client.py QUEUE USER PASSWORD VHOST HOST... It reconnects by name after any failure. It prints its
progress as JSON lines. On SIGTERM it stops publishing, drains the queue, and prints the lost messages.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import amqp

BACKLOG: Final = 20
TIMEOUT_S: Final = 10
DRAIN_TIMEOUT_S: Final = 120
PUBLISH_INTERVAL_S: Final = 0.02
RECONNECT_INTERVAL_S: Final = 0.3


class TrafficClient:
    def __init__(self, queue: str, user: str, password: str, vhost: str, *hosts: str) -> None:
        self.queue = queue
        self.hosts = hosts
        self.options: dict[str, Any] = {"userid": user, "password": password, "virtual_host": vhost}
        self.options |= dict.fromkeys(("connect_timeout", "read_timeout", "write_timeout"), TIMEOUT_S)
        self.numbers = itertools.count()
        self.confirmed: set[int] = set()
        self.received: set[int] = set()
        self.duplicates = 0
        self.last_error = ""
        self.is_stopping = False

    def reconnect(self, work: Callable[[Any], None]) -> None:
        """Call ``work`` with a new channel until it returns."""
        for host in itertools.cycle(self.hosts):
            connection = amqp.Connection(host, confirm_publish=True, **self.options)
            try:
                connection.connect()
                channel = connection.channel()
                arguments = {"x-queue-type": "quorum"}
                channel.queue_declare(self.queue, durable=True, auto_delete=False, arguments=arguments)
                return work(channel)
            except (OSError, amqp.AMQPError, amqp.exceptions.MessageNacked) as error:
                self.last_error = f"{host}: {error!r}"
                time.sleep(RECONNECT_INTERVAL_S)
            finally:
                with suppress(OSError):
                    connection.collect()
        raise AssertionError("no host was given")

    def publish(self, channel: Any) -> None:
        while not self.is_stopping:
            number = next(self.numbers)
            message = amqp.Message(str(number), delivery_mode=2)
            channel.basic_publish(message, routing_key=self.queue, confirm_timeout=TIMEOUT_S)
            self.confirmed.add(number)
            time.sleep(PUBLISH_INTERVAL_S)

    def consume(self, channel: Any) -> None:
        def on_message(message: Any) -> None:
            # A backlog keeps confirmed messages in the queue, where a fault could lose them.
            while not self.is_stopping and len(self.confirmed) - len(self.received) < BACKLOG:
                time.sleep(PUBLISH_INTERVAL_S)
            if int(message.body) in self.received:
                self.duplicates += 1
            self.received.add(int(message.body))
            channel.basic_ack(message.delivery_tag)

        channel.basic_qos(0, 1, False)
        channel.basic_consume(self.queue, callback=on_message)
        while True:
            channel.connection.drain_events(timeout=TIMEOUT_S)

    def report(self, **details: object) -> None:
        counts = {
            "confirmed": len(self.confirmed),
            "received": len(self.received),
            "duplicates": self.duplicates,
        }
        # A single write, so that the container's log does not split the line.
        os.write(1, json.dumps({**counts, "last_error": self.last_error, **details}).encode() + b"\n")

    def run(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "is_stopping", True))
        publisher = threading.Thread(target=self.reconnect, args=[self.publish], daemon=True)
        publisher.start()
        threading.Thread(target=self.reconnect, args=[self.consume], daemon=True).start()
        while not self.is_stopping:
            self.report()
            time.sleep(0.25)
        deadline = time.monotonic() + DRAIN_TIMEOUT_S
        publisher.join(DRAIN_TIMEOUT_S)
        while self.confirmed - self.received and time.monotonic() < deadline:
            time.sleep(0.1)
        self.report(lost=sorted(self.confirmed - self.received))


if __name__ == "__main__":
    TrafficClient(*sys.argv[1:]).run()
