"""RabbitMQ clients that produce dead letters."""

from __future__ import annotations

import json
from itertools import count

import pika

from tests.bench.rabbitmq import Release
from tests.prerequisites import skip_loudly
from tests.timeouts import until

DEAD_LETTER_COUNT = 40
QUEUE_SERIALS = count()
"""Makes queue names unique, because RabbitMQ keeps a deleted queue's statistics for a few seconds."""


def require_rabbitmq(release: Release) -> None:
    """Skip the test if ``release`` is not installed."""
    if not release.is_installed:
        skip_loudly(f"RabbitMQ {release.series} is not in {release.directory}: {release.install_hint}")


class FailingClients:
    """Clients whose messages are dead-lettered: orders are rejected and mail expires."""

    def __init__(self, port: int, queue_type: str) -> None:
        self.connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port))
        self.channel = self.connection.channel()
        self.orders, self.mail, self.dead = (
            f"letters-{next(QUEUE_SERIALS)}-{name}" for name in ("orders", "mail", "dead")
        )
        arguments = {"x-queue-type": queue_type}
        self.channel.queue_declare(self.dead, durable=True, arguments=arguments)
        arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self.dead}
        self.channel.queue_declare(self.orders, durable=True, arguments=arguments)
        self.channel.queue_declare(self.mail, durable=True, arguments={**arguments, "x-message-ttl": 1})

    def produce_dead_letters(self) -> None:
        """Dead-letter an equal number of orders and mails."""
        for number in range(DEAD_LETTER_COUNT // 2):
            self.channel.basic_publish("", self.orders, json.dumps({"order": number}))
            self.channel.basic_publish("", self.mail, json.dumps({"mail": number}))
        for _ in range(DEAD_LETTER_COUNT // 2):
            method = until(lambda: self.channel.basic_get(self.orders)[0], "an order is delivered")
            self.channel.basic_reject(method.delivery_tag, requeue=False)
        until(lambda: self.count(self.dead) == DEAD_LETTER_COUNT, "all messages are dead-lettered")

    def count(self, queue: str) -> int:
        message_count: int = self.channel.queue_declare(queue, passive=True).method.message_count
        return message_count

    def take(self, queue: str) -> list[tuple[int, bool]]:
        """Drain a queue and return each message's number and its ``x-redrive-duplicate`` flag."""
        messages = []
        while (delivery := self.channel.basic_get(queue, auto_ack=True))[0]:
            headers = delivery[1].headers or {}
            messages.append(
                (next(iter(json.loads(delivery[2]).values())), headers.get("x-redrive-duplicate", False))
            )
        return messages
