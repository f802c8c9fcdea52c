"""Consumer timeout: closes channels that leave a delivery unacknowledged too long, which requeues
their messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from brokers.embedded.engine.core.amqp.consumer import Consumer
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT
from brokers.embedded.engine.node.scheduler import Phase, RecurringCheck, Scheduler
from brokers.system.environment import env

if TYPE_CHECKING:
    from brokers.embedded.engine.node.listeners.amqp import AmqpSocket, ClientSockets
    from brokers.embedded.engine.node.queues.manager import Queues

CHECK_INTERVAL_S = 1.0
"""A channel is closed up to two intervals late: one check notices its oldest delivery, and a later one its age."""
MAX_CHECKS_PER_TICK = 1000
"""Maximum number of connections plus channels. The channels of one connection are checked together."""


class AckTimeouts:
    """Checks the channels of each connection for overdue acknowledgements."""

    def __init__(self, scheduler: Scheduler, queues: Queues, sockets: ClientSockets) -> None:
        self._now = scheduler.running_time  # The acks that arrive during a pause of this node are not late.
        self._queues = queues
        self._default_timeout_ms = env.MQ_CONSUMER_TIMEOUT
        # RabbitMQ checks a channel once a minute, so a job that overruns the timeout by less can succeed there.
        self._grace_ms = env.MQ_CONSUMER_TIMEOUT_GRACE
        sockets.checks.append(
            RecurringCheck(scheduler, Phase.CLIENTS, self._check, CHECK_INTERVAL_S, MAX_CHECKS_PER_TICK)
        )

    def _check(self, client: AmqpSocket) -> int:
        """Close the connection's channels whose oldest delivery is overdue. Return the cost of the check."""
        connection = client.connection
        now = self._now()
        channels = () if connection.is_closed else tuple(connection.channels.values())
        for channel in channels:
            error = channel.ack_timeout.check(channel, now, self._enforced_timeout_ms, self._grace_ms)
            if error is not None:
                channel.fail(error)
        return 1 + len(channels)

    def _enforced_timeout_ms(self, consumer: Consumer) -> int | None:
        proxy = getattr(consumer, "queue", None)
        if proxy is not None and self._queues.has_outdated_settings(proxy.group):
            return None  # A timeout counts toward the delivery limit.
        return self.timeout_of(consumer)

    def timeout_of(self, consumer: Consumer) -> int | None:
        """Return the timeout from the consumer's arguments, else the queue's settings, else the node's."""
        if OFFSET_ARGUMENT in consumer.arguments:
            # A consumer that reads from an offset does not withhold messages from other consumers.
            return None
        requested = consumer.arguments.get("x-consumer-timeout")
        proxy = getattr(consumer, "queue", None)
        settings = self._queues.settings(proxy.group) if proxy is not None else None
        timeout_ms = settings.consumer_timeout if settings is not None else None
        if isinstance(requested, int) and not isinstance(requested, bool) and requested > 0:
            timeout_ms = requested
        if timeout_ms is None:
            timeout_ms = self._default_timeout_ms
        return timeout_ms or None
