"""Publishes tasks with the real Celery."""

from __future__ import annotations

from typing import Any

import pika
from celery import Celery

from tests.timeouts import until

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACEPARENT = f"00-{TRACE_ID}-00f067aa0ba902b7-01"


def send_task(port: int, queue: str, name: str, *, protocol: int = 2, **options: Any) -> str:
    """Send a task to the existing ``queue``, and return its ID. ``options`` are those of ``Celery.send_task``."""
    with Celery(broker=f"amqp://guest:guest@127.0.0.1:{port}//", set_as_current=False) as app:
        app.conf.update(task_protocol=protocol, broker_transport_options={"confirm_publish": True})
        return str(app.send_task(name, queue=queue, declare=[], **options).id)


def dead_letter_tasks(port: int, queue: str, dead: str) -> None:
    """Declare both queues, and dead-letter three ``shop.v2.charge`` tasks and one ``shop.mail`` task."""
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
        channel = connection.channel()
        # The console refuses to read a RabbitMQ quorum queue that has the default delivery limit.
        channel.queue_declare(dead, durable=True, arguments={"x-queue-type": "classic"})
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
        channel.queue_declare(queue, durable=True, arguments=arguments)
        send_task(
            port,
            queue,
            "shop.v2.charge",
            args=[4711],
            kwargs={"customer": "c-42"},
            retries=2,
            countdown=3600,
            headers={"traceparent": TRACEPARENT},
        )
        send_task(port, queue, "shop.v2.charge", args=[4712], protocol=1, compression="zlib")
        send_task(port, queue, "shop.v2.charge", args=[4713], serializer="pickle")
        send_task(port, queue, "shop.mail", args=["x" * 100_000], protocol=1)
        for _ in range(4):
            method = until(lambda: channel.basic_get(queue)[0], "a task is delivered")
            channel.basic_reject(method.delivery_tag, requeue=False)
        until(
            lambda: channel.queue_declare(dead, passive=True).method.message_count == 4,
            "the tasks are dead-lettered",
        )
