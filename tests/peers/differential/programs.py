"""Generates random AMQP programs whose results do not depend on timing.

To that end, a channel has at most one consumer and a queue is consumed by at most one channel, because the order
of deliveries across queues and the choice among consumers are not specified. No message or queue expires, and
the queue ``dead`` receives only the dead letters of ``q1``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from brokers.embedded.engine.core.amqp.table import Table

QUEUES = ("q1", "q2", "dead")
TARGETS = QUEUES[:2]
"""The queues that clients publish to."""
CHANNELS = (1, 2, 3)
"""Channel 1 consumes from the first queue, and so on."""
EXCHANGES = ("e1", "e2")
KEYS = ("", "a", "a", "a.b", "b.a.b", "q1", "q2")
PATTERNS = (*KEYS, "#", "#", "*", "a.*", "#.b", "*.#")
TYPES = ("direct", "fanout", "topic", "headers")
FEATURES = ("quorum", "transactions", "priorities")
"""Optional parts of a program, which narrow down a search."""
STEPS = 50


@dataclass(frozen=True)
class Publish:
    method: m.BasicPublish
    properties: BasicProperties
    body: bytes


@dataclass(frozen=True)
class Settle:
    """An ack, reject or nack of the channel's unacked message number ``which``, modulo their count."""

    method: m.BasicAck | m.BasicReject | m.BasicNack
    which: int


class Step(NamedTuple):
    channel: int
    action: m.Method | Publish | Settle


class Generator:
    """Generates the program of one seed."""

    def __init__(self, seed: int, features: Collection[str] = FEATURES) -> None:
        self._random = Random(seed)
        self._features = [name for name in FEATURES if self._chance(0.3) and name in features]
        self._published = 0

    def program(self) -> list[Step]:
        """Return valid declarations, so that later steps have an effect, followed by random steps."""
        choice = self._random.choice
        setup: list[m.Method] = [m.ExchangeDeclare(name, choice(TYPES), durable=True) for name in EXCHANGES]
        setup += [self._new_queue(name) for name in QUEUES]
        setup += [m.QueueBind(choice(TARGETS), choice(EXCHANGES), choice(PATTERNS)) for _ in range(4)]
        weights: dict[Callable[[int], m.Method | Publish | Settle], int] = {
            self._publish: 12,
            self._settle: 6,
            self._get: 4,
            self._consume: 2,
            self._binding: 3,
            self._queue_method: 2,
            self._exchange_method: 1,
            self._channel_method: 3,
        }
        steps = [Step(1, method) for method in setup]
        for generate in self._random.choices(list(weights), list(weights.values()), k=STEPS):
            channel = choice(CHANNELS)
            steps.append(Step(channel, generate(channel)))
        return steps

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _table(self, probability: float, options: dict[str, tuple[object, ...]]) -> Table:
        return {
            name: self._random.choice(values) for name, values in options.items() if self._chance(probability)
        }

    def _exchange(self) -> str:
        return self._random.choice((*EXCHANGES * 6, "amq.topic", "amq.match", "", "missing"))

    def _new_queue(self, name: str) -> m.QueueDeclare:
        arguments = self._table(0.25, {"x-max-length": (1, 3), "x-overflow": ("drop-head", "reject-publish")})
        if name == "q1" and self._chance(0.8):
            arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        if "quorum" in self._features and self._chance(0.5):
            return m.QueueDeclare(name, durable=True, arguments={**arguments, "x-queue-type": "quorum"})
        if "priorities" in self._features and self._chance(0.5):
            arguments["x-max-priority"] = 5
        return m.QueueDeclare(
            name,
            durable=self._chance(0.7),
            exclusive=self._chance(0.1),
            auto_delete=self._chance(0.1),
            arguments=arguments,
        )

    def _publish(self, channel: int) -> Publish:
        choice = self._random.choice
        self._published += 1
        exchange, key = ("", choice(TARGETS)) if self._chance(0.5) else (self._exchange(), choice(KEYS))
        headers = self._table(0.3, {"h": (1, "1", True), "i": ("x", "y")})
        headers |= self._table(0.07, {"CC": (["q2"], ["a", "q1"], "q1"), "BCC": (["q1"], ["a.b"])})
        properties = BasicProperties(
            headers=headers or None,
            delivery_mode=choice((None, 1, 2)),
            priority=choice((None, 1, 9)) if "priorities" in self._features else None,
            expiration=choice(("3600000", "3600000", "soon")) if self._chance(0.1) else None,
            user_id=choice(("guest", "guest", "other")) if self._chance(0.1) else None,
        )
        method = m.BasicPublish(exchange, key, mandatory=self._chance(0.3))
        return Publish(method, properties, b"%d" % self._published)

    def _settle(self, channel: int) -> Settle:
        multiple = self._chance(0.3)
        requeue = self._chance(0.5)
        methods = (m.BasicAck(0, multiple), m.BasicReject(0, requeue), m.BasicNack(0, multiple, requeue))
        return Settle(self._random.choice(methods), self._random.randrange(4))

    def _get(self, channel: int) -> m.Method:
        return m.BasicGet(self._random.choice(QUEUES), no_ack=self._chance(0.2))

    def _consume(self, channel: int) -> m.Method:
        queue = QUEUES[CHANNELS.index(channel)]
        return m.BasicConsume(queue, "c", no_ack=self._chance(0.2), exclusive=self._chance(0.1))

    def _binding(self, channel: int) -> m.Method:
        choice = self._random.choice
        arguments = self._table(
            0.2, {"x-match": ("all", "any", "any-with-x", "some"), "h": (1, "1"), "i": ("x",)}
        )
        if self._chance(0.25):
            link = m.ExchangeBind if self._chance(0.7) else m.ExchangeUnbind
            # One end is deleted after the program, so that the binding does not outlive it.
            destination, source = self._random.sample([choice(EXCHANGES), self._exchange()], 2)
            return link(destination, source, choice(PATTERNS), arguments=arguments)
        bind = m.QueueBind if self._chance(0.7) else m.QueueUnbind
        return bind(
            choice((*TARGETS * 6, "missing")), self._exchange(), choice(PATTERNS), arguments=arguments
        )

    def _queue_method(self, channel: int) -> m.Method:
        name = self._random.choice(QUEUES)
        invalid = self._table(0.3, {"x-message-ttl": (-1, "1"), "x-expires": (0,), "x-max-length": (-1, "1")})
        return self._random.choice(
            (
                self._new_queue(name),
                self._new_queue(name),
                m.QueueDeclare(self._random.choice((name, "amq.q")), durable=True, arguments=invalid),
                m.QueueDeclare(name, passive=True),
                m.QueuePurge(name),
                m.QueueDelete(name, if_unused=self._chance(0.4), if_empty=self._chance(0.4)),
            )
        )

    def _exchange_method(self, channel: int) -> m.Method:
        if self._chance(0.4):
            return m.ExchangeDelete(self._exchange(), if_unused=self._chance(0.3))
        return m.ExchangeDeclare(
            self._exchange(),
            self._random.choice((*TYPES, "x-no-such-type")),
            passive=self._chance(0.1),
            durable=self._chance(0.7),
            auto_delete=self._chance(0.2),
            internal=self._chance(0.1),
            arguments=self._table(0.3, {"alternate-exchange": EXCHANGES}),
        )

    def _channel_method(self, channel: int) -> m.Method:
        methods: list[m.Method] = [
            m.BasicQos(prefetch_count=self._random.randrange(4)),
            m.BasicCancel("c"),
            m.BasicRecover(requeue=True),
            m.ConfirmSelect(),
            m.ChannelClose(),
        ]
        if "transactions" in self._features:
            methods += [m.TxSelect(), m.TxSelect(), m.TxCommit(), m.TxCommit(), m.TxCommit(), m.TxRollback()]
        return self._random.choice(methods)
