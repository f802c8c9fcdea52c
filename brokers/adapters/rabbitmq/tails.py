"""Live tails of RabbitMQ exchanges, through an exclusive queue that RabbitMQ deletes with its connection.

The queue copies the exchange's existing bindings instead of matching everything. A catch-all binding would make
every message routable, so that none reached the alternate exchange or was returned to its publisher.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from typing import Final

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.interfaces.tails import Tail, TailBatch, TailSource
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, Binding, ExchangeRow
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.domain.errors import ClusterError, RequestRejected
from brokers.embedded.engine.control.tail_rows import build_batch
from brokers.embedded.engine.core.amqp import methods
from brokers.embedded.engine.core.amqp.routes import join_route
from brokers.embedded.engine.core.messages.sampling import MAX_BUFFERED_BYTES, Sampler
from brokers.embedded.engine.core.messages.search import MessageSearch
from brokers.system import clock
from brokers.text.translatable import gettext as _

QUEUE_PREFIX: Final = "mqconsole.tail."
TAILABLE_TYPES: Final = ("direct", "fanout", "topic", "headers")
"""The types that copy a message to every matching binding. Others choose one, so a tail would take messages."""
QUEUE_ARGUMENTS: Final[dict[str, object]] = {
    "x-queue-type": "classic",
    "x-max-length": 1_000,
    "x-max-length-bytes": 8 << 20,
    # Arguments override policies. A policy must not make a full queue reject the application's publishes, or
    # send the dropped copies to the application's dead-letter queue.
    "x-overflow": "drop-head",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": f"{QUEUE_PREFIX}discarded",
}
MAX_BINDINGS: Final = 200
BINDING_SYNC_INTERVAL_S: Final = 5.0
PREFETCH_COUNT: Final = 20
RECEIVE_TIME_S: Final = 0.1
IDLE_TIMEOUT_S: Final = 0.02
SEARCH_TIME_S: Final = 0.05
"""The CPU time that one read may spend on the search."""


def check_tailable(exchange: ExchangeRow) -> None:
    """Raise ``RequestRejected`` if a binding to ``exchange`` could take messages away from other queues."""
    is_delayed = exchange.type == DELAYED_EXCHANGE_TYPE
    routing_type = exchange.arguments.get("x-delayed-type") if is_delayed else exchange.type
    if routing_type not in TAILABLE_TYPES:
        raise RequestRejected(
            _(
                "An exchange of type %s cannot be tailed on RabbitMQ, because a temporary queue could take "
                "messages away from other queues. Only direct, fanout, topic and headers exchanges can."
            )
            % routing_type
        )


class RabbitMQTail(Tail):
    """Consumes copies of an exchange's routable messages. ``connect`` opens a connection to its virtual host."""

    def __init__(
        self, topology: RabbitMQTopology, connect: Callable[[], AmqpClient], source: TailSource
    ) -> None:
        self._topology = topology
        self._connect = connect
        self._source = source
        self._sampler = Sampler(MessageSearch.parse(source.search), time.time)
        self._client: AmqpClient | None = None
        self._queue = ""
        self._sync_due_at = 0.0

    def read(self) -> TailBatch:
        try:
            client = self._client or self._open()
            if clock.monotonic() >= self._sync_due_at:
                self._sync_bindings(client)
            return self._receive(client)
        except ClusterError:
            self.close()  # Bindings that can no longer be kept in sync must not stay.
            raise

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
        self._client = None
        self._sync_due_at = 0.0

    def _open(self) -> AmqpClient:
        check_tailable(self._topology.exchange(self._source.vhost, self._source.name))
        client = self._client = self._connect()
        self._queue = QUEUE_PREFIX + secrets.token_hex(8)
        declare = methods.QueueDeclare(self._queue, exclusive=True, arguments=QUEUE_ARGUMENTS)
        client.call(declare, methods.QueueDeclareOk)
        client.consume(self._queue, PREFETCH_COUNT)
        return client

    def _sync_bindings(self, client: AmqpClient) -> None:
        vhost = self._source.vhost
        exchange = self._source.name
        # RabbitMQ is the source of truth for the tail's own bindings too: deleting an exchange removes them.
        current: dict[str, Binding] = {}
        available: dict[str, Binding] = {}
        for binding in self._topology.all_bindings_from(vhost, exchange):
            key = repr((binding.routing_key, sorted(binding.arguments.items())))
            if binding.destination == self._queue:
                current[key] = binding
            # Skip the bindings of other tails: a copy would remain after the original binding is deleted.
            elif not binding.destination.startswith(QUEUE_PREFIX):
                available[key] = binding
        wanted = set(sorted(available)[:MAX_BINDINGS])
        for key in current.keys() - wanted:
            old = current[key]
            unbind = methods.QueueUnbind(self._queue, exchange, old.routing_key, dict(old.arguments))
            client.call(unbind, methods.QueueUnbindOk)
        if added := [available[key] for key in wanted - current.keys()]:
            # The exchange may have been declared again with another type.
            check_tailable(self._topology.exchange(vhost, exchange))
            for new in added:
                bind = methods.QueueBind(
                    self._queue, exchange, new.routing_key, arguments=dict(new.arguments)
                )
                client.call(bind, methods.QueueBindOk)
        self._sync_due_at = clock.monotonic() + BINDING_SYNC_INTERVAL_S
        self.warnings = []
        if len(available) > MAX_BINDINGS:
            self.warnings = [_("Only messages that match the first %s bindings are shown.") % MAX_BINDINGS]
        elif not wanted:
            self.warnings = [_("The exchange has no bindings, so there are no messages to show.")]

    def _receive(self, client: AmqpClient) -> TailBatch:
        deadline = clock.monotonic() + RECEIVE_TIME_S
        size = 0
        is_drained = False
        while size < MAX_BUFFERED_BYTES and clock.monotonic() < deadline:
            delivery = client.next(IDLE_TIMEOUT_S)
            if delivery is None:
                is_drained = True
                break
            client.ack([delivery.tag])
            size += len(delivery.header) + len(delivery.body)
            route = join_route(delivery.exchange, delivery.routing_key)
            self._sampler.offer(route, delivery.header, delivery.body)
        if is_drained:
            client.send_heartbeat()
            purged = 0
        else:
            # Drop the backlog, so that the next read has recent messages.
            purged = client.call(methods.QueuePurge(self._queue), methods.QueuePurgeOk).message_count
        seen, candidates = self._sampler.take()
        return build_batch(seen + purged, candidates, self._sampler.search, SEARCH_TIME_S)[0]
