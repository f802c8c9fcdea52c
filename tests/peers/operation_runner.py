"""A helper that runs an operation against a cluster the way an API client does."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

import pika
from pika.adapters.blocking_connection import BlockingChannel

from brokers.adapters.interfaces.cluster import Cluster as Adapter
from brokers.adapters.interfaces.topology import Arguments, Binding, Exchange, ResourceKind
from brokers.domain.errors import RequestRejected
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.parameters import parse_parameters
from brokers.management.common import run_operation
from brokers.models import Cluster, Operation
from tests.timeouts import until

VHOST: Final = "operations"
"""The virtual host for all test objects. Deleting it cleans them up."""
GUEST: Final = "guest"
COUNT: Final = 3
"""Number of messages in a filled queue."""


@dataclass
class Trial:
    """Tests the operation type ``kind``. The objects that it creates are named after that type."""

    kind: str
    row: Cluster
    other: Cluster
    """A destination cluster for moves."""
    port: int
    """The AMQP port of a node that stays up."""
    operation: Operation | None = None
    """The most recent operation."""
    completed_kinds: set[str] = field(default_factory=set)
    """The types of all completed operations."""
    vhost: str = VHOST

    @property
    def adapter(self) -> Adapter:
        """The adapter of the cluster under test."""
        return self.row.adapter()

    @property
    def queue(self) -> tuple[str, str]:
        """The key of the queue named after the operation type."""
        return self.vhost, self.kind

    def run(self, kind: str = "", /, **params: Any) -> dict[str, Any]:
        """Plan, confirm and run the operation, or another ``kind``, and return its result.

        Raises:
            Refused: If the cluster rejects or does not support the operation.
        """
        name = kind or self.kind
        operation_type = OPERATION_TYPES[name]
        plan = operation_type.plan(
            self.row,
            self.adapter,
            parse_parameters(operation_type, params)
            if operation_type.public
            else operation_type.load(params),
        )
        if plan.refusal:
            raise RequestRejected(plan.refusal)
        self.operation = runner.start(operation_type, self.row, plan, created_by=None)
        run_operation(self.operation)
        assert self.operation.state == Operation.State.DONE, (self.operation.error, self.operation.result)
        self.completed_kinds.add(name)
        return dict(self.operation.result)

    @contextmanager
    def channel(self, user: str = GUEST, password: str = GUEST) -> Iterator[BlockingChannel]:
        """Open a confirm-mode channel on a connection named after the operation type."""
        parameters = pika.ConnectionParameters(
            "127.0.0.1",
            self.port,
            self.vhost,
            pika.PlainCredentials(user, password),
            client_properties={"connection_name": self.kind},
        )
        connection = pika.BlockingConnection(parameters)
        try:
            channel = connection.channel()
            channel.confirm_delivery()
            yield channel
        finally:
            if connection.is_open:
                connection.close()

    def declare(self, name: str = "", /, **arguments: Any) -> None:
        """Declare a queue, which is replicated unless ``arguments`` specify otherwise."""
        queue_arguments: Arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
        self.adapter.topology().declare_queue(self.vhost, name or self.kind, arguments=queue_arguments)

    def publish(self, exchange: str = "", key: str = "", delay: int = 0) -> None:
        """Publish ``COUNT`` routable messages, optionally with a ``delay`` in milliseconds."""
        headers = {"x-delay": delay} if delay else None
        with self.channel() as channel:
            for number in range(COUNT):
                properties = pika.BasicProperties(delivery_mode=2, headers=headers)
                body = b'{"number": %d}' % number
                channel.basic_publish(exchange, key or self.kind, body, properties, mandatory=not delay)

    def fill(self, **arguments: Any) -> None:
        """Declare and fill the queue, and wait until the statistics count its messages."""
        self.declare(**arguments)
        self.publish()
        until(lambda: self.adapter.queue(*self.queue).ready == COUNT, "the messages are counted")

    def bind(self) -> None:
        """Declare the queue and an exchange of the same name, and bind them."""
        self.declare()
        self.adapter.topology().declare_exchange(Exchange(self.vhost, self.kind, "fanout"))
        self.adapter.topology().bind(self.binding)

    @property
    def binding(self) -> Binding:
        """The binding from the exchange to the queue."""
        return Binding(self.vhost, self.kind, ResourceKind.QUEUE, self.kind, "")

    def count(self, name: str = "") -> int:
        """Return a queue's message count as an AMQP client sees it."""
        with self.channel() as channel:
            message_count: int = channel.queue_declare(name or self.kind, passive=True).method.message_count
            return message_count
