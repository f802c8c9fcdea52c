"""A virtual host of one test, on RabbitMQ or on the embedded cluster, as applications and the console use it."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final, NamedTuple

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.rabbitmq.management import Management
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import BackgroundOperation, Plan
from brokers.models import Cluster, Operation
from brokers.system.network import safe_http
from tests.operations import run_until_finished
from tests.timeouts import until

QUEUE: Final = "orders"
"""The queue that the methods of ``Broker`` use by default."""
QUORUM: Final = {"x-queue-type": "quorum"}


class Message(NamedTuple):
    routing_key: str
    body: bytes
    properties: pika.BasicProperties


@dataclass(frozen=True)
class Broker:
    """A cluster, with a virtual host that belongs to one test.

    Each call opens its own connection, because moves and conversions wait for clients or disconnect them.
    """

    row: Cluster
    port: int
    vhost: str

    @property
    def adapter(self) -> Adapter:
        return self.row.adapter()

    # Applications

    @contextmanager
    def channel(self) -> Iterator[BlockingChannel]:
        parameters = pika.ConnectionParameters("127.0.0.1", self.port, self.vhost, heartbeat=0)
        with pika.BlockingConnection(parameters) as connection:
            yield connection.channel()

    def declare(
        self, queue: str, arguments: Mapping[str, object] | None = None, *, auto_delete: bool = False
    ) -> None:
        with self.channel() as channel:
            channel.queue_declare(queue, durable=True, auto_delete=auto_delete, arguments=arguments)

    def bind(self, queue: str, exchange: str, routing_key: str = "") -> None:
        with self.channel() as channel:
            channel.queue_bind(queue, exchange, routing_key)

    def send(self, messages: Iterable[Message], exchange: str = "") -> None:
        """Publish messages that have the same destinations, and wait until these have stored all of them."""
        pending = list(messages)
        with self.channel() as channel:
            for number, message in enumerate(pending, 1):
                if number == len(pending):  # Queues preserve the order, so the last confirm covers all.
                    channel.confirm_delivery()
                channel.basic_publish(exchange, *message)

    def publish(self, routing_key: str, count: int, exchange: str = "", **properties: Any) -> None:
        """Publish ``count`` messages whose bodies are the routing key and a number, such as ``orders 0``."""
        shared = pika.BasicProperties(**properties)
        bodies = (f"{routing_key} {number}".encode() for number in range(count))
        self.send((Message(routing_key, body, shared) for body in bodies), exchange)

    def fill(self, priorities: Iterable[int | None], **arguments: object) -> None:
        """Declare ``QUEUE``, and publish a numbered message for each of ``priorities``."""
        self.declare(QUEUE, arguments)
        self.send(
            Message(QUEUE, b"%d" % number, pika.BasicProperties(priority=priority))
            for number, priority in enumerate(priorities)
        )
        until(lambda: self.adapter.queue(self.vhost, QUEUE).messages is not None, "statistics exist")

    def count(self, queue: str = QUEUE) -> int:
        """Return the number of ready messages. Unlike the statistics, it is current."""
        with self.channel() as channel:
            return int(channel.queue_declare(queue, passive=True).method.message_count)

    def peek(self, queue: str = QUEUE) -> list[Message]:
        """Return the ready messages, and requeue them."""
        with self.channel() as channel:
            deliveries = islice(channel.consume(queue), self.count(queue))
            return [Message(method.routing_key, body, properties) for method, properties, body in deliveries]

    def peek_numbers(self, queue: str = QUEUE) -> list[int]:
        """Return the numbers that are the bodies of the ready messages."""
        return [int(message.body) for message in self.peek(queue)]

    # The console

    def wait_until_listed(self, queue: str) -> None:
        """Wait until the cluster's snapshot has the queue with a leader. Until then, plans can omit it."""
        key = (self.vhost, queue)
        until(
            lambda: any(row.key == key and row.led for row in self.adapter.snapshot().queues),
            f"the queue {queue} is listed",
        )

    def set_policy(
        self,
        name: str,
        pattern: str,
        definition: Mapping[str, Any],
        priority: int = 0,
        *,
        operator: bool = False,
    ) -> None:
        policy = PolicyRow(name, pattern, "queues", priority, definition, vhost=self.vhost, operator=operator)
        self.adapter.administration().set_policy(policy)

    def plan(self, kind: str, queue: str = QUEUE, /, **params: Any) -> Plan:
        """Plan an operation on ``queue``. A move leads from ``shop`` to ``embedded``, or back."""
        return OPERATION_TYPES[kind].plan(self.row, self.adapter, self._default_params(kind, queue) | params)

    def confirm(self, kind: str, queue: str = QUEUE, /, **params: Any) -> Operation:
        """Plan and confirm an operation, without running it. Raises ``PreconditionFailed`` if it is refused."""
        values = self._default_params(kind, queue) | params
        return runner.plan_and_confirm(OPERATION_TYPES[kind], self.row, values)

    def run(self, kind: str, queue: str = QUEUE, /, **params: Any) -> Operation:
        """Confirm an operation, and run it until it has finished, with any result."""
        operation = self.confirm(kind, queue, **params)
        if isinstance(OPERATION_TYPES[kind], BackgroundOperation):
            return run_until_finished(operation)
        return runner.run(operation)

    def _default_params(self, kind: str, queue: str) -> dict[str, Any]:
        if kind == "restore":
            return {"definitions": False}
        if kind == "convert-to-quorum":
            return {"queues": [[self.vhost, queue]]}
        if kind.startswith("move-"):
            other = "shop" if self.row.slug == "local" else "local"
            return {"vhost": self.vhost, "name": queue, "to_cluster": other}
        return {"vhost": self.vhost, "name": queue, "stop_after": None}


@contextmanager
def create_vhost(row: Cluster, port: int, vhost: str) -> Iterator[Broker]:
    """Create a virtual host in which ``guest`` has all permissions, and delete it afterwards."""
    administration = row.adapter().administration()
    administration.set_vhost(vhost)
    administration.set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
    try:
        yield Broker(row, port, vhost)
    finally:
        administration.delete_vhost(vhost)


def edit_responses(monkeypatch: pytest.MonkeyPatch, edit: Callable[[tuple[str, ...], Any], object]) -> None:
    """Replace each response of the management API by ``edit(path, parsed JSON)``, before the adapter decodes it."""
    send = Management._send

    def send_and_edit(
        self: Management, method: str, path: tuple[str, ...], *request: Any, **options: Any
    ) -> safe_http.Response:
        response = send(self, method, path, *request, **options)
        if method != "GET":
            return response
        return replace(response, body=json.dumps(edit(path, json.loads(response.body))).encode())

    monkeypatch.setattr(Management, "_send", send_and_edit)
