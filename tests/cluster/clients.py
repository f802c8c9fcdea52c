"""pika helpers for connecting to specific nodes of a test cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pika
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

GUEST = ("guest", "guest")


def connect(
    cluster: Cluster, node: str, login: tuple[str, str] = GUEST, vhost: str = "/"
) -> pika.BlockingConnection:
    """Open a connection to ``node``. ``login`` is (user, password). The caller must close it."""
    return pika.BlockingConnection(
        pika.ConnectionParameters(
            "127.0.0.1",
            cluster.node(node).amqp,
            vhost,
            pika.PlainCredentials(*login),
            heartbeat=0,
            blocked_connection_timeout=WAIT_TIMEOUT_S,
            socket_timeout=WAIT_TIMEOUT_S,
        )
    )


@contextmanager
def channel_on(
    cluster: Cluster, node: str, login: tuple[str, str] = GUEST, vhost: str = "/"
) -> Iterator[BlockingChannel]:
    """Yield a channel on a new connection, which is closed on exit."""
    connection = connect(cluster, node, login, vhost)
    try:
        yield connection.channel()
    finally:
        if connection.is_open:
            connection.close()


def get(channel: BlockingChannel, queue: str, timeout: float = WAIT_TIMEOUT_S, **options: Any) -> Any:
    """Wait for the next message of ``queue`` and return its (method, properties, body)."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        method, properties, body = channel.basic_get(queue, auto_ack=True, **options)
        if method is not None:
            return method, properties, body
        time.sleep(0.01)
    raise AssertionError(f"no message arrived in queue {queue!r} within {timeout:g} s")


def count(channel: BlockingChannel, queue: str) -> int:
    """Return the number of ready messages."""
    return int(channel.queue_declare(queue, passive=True).method.message_count)


def wait_until_closed(cluster: Cluster, connection: pika.BlockingConnection) -> tuple[int, str]:
    """Wait until the broker closes the connection. Return the reply code and text."""

    def closed() -> tuple[int, str] | None:
        try:
            connection.process_data_events(0.01)
        except pika.exceptions.ConnectionClosedByBroker as error:
            return error.reply_code, error.reply_text
        except pika.exceptions.ChannelClosedByBroker:
            pass  # pika repeats each earlier channel error once.
        return None

    return cluster.wait_for(closed, "the connection is closed")
