"""Finds messages on RabbitMQ: in a queue by consuming and requeuing them, and in a history from its stream."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from brokers.adapters.interfaces.browser import MessageBrowser, MessageCount, MessageSelection, ScanPage
from brokers.adapters.rabbitmq.dead_letters.adapter import RabbitMQDeadLetters
from brokers.adapters.rabbitmq.dead_letters.scan import QUEUE_CRITERIA
from brokers.adapters.rabbitmq.retained import STREAM_CRITERIA, RabbitMQRetained
from brokers.domain.content import SourceKey
from brokers.domain.errors import RequestRejected
from brokers.text.translatable import gettext as _


@dataclass(frozen=True)
class RabbitMQBrowser(MessageBrowser):
    queues: RabbitMQDeadLetters
    streams: RabbitMQRetained

    def criteria(self, history: bool) -> frozenset[str]:
        return STREAM_CRITERIA if history else QUEUE_CRITERIA

    def bound(self, queue: SourceKey, selection: MessageSelection) -> MessageSelection:
        return self._reader(queue, selection).bound((queue[0], queue[1]), selection)

    def scan(self, queue: SourceKey, selection: MessageSelection, **options: Any) -> ScanPage:
        return self._reader(queue, selection).scan((queue[0], queue[1]), selection, **options)

    def count(self, queue: SourceKey, selection: MessageSelection, limit: int | None = None) -> MessageCount:
        if limit is not None:
            return super().count(queue, selection, limit)
        return self._reader(queue, selection).count((queue[0], queue[1]), selection)

    def _reader(
        self, queue: SourceKey, selection: MessageSelection
    ) -> RabbitMQDeadLetters | RabbitMQRetained:
        if len(queue) > 2:
            raise RequestRejected(
                _("this broker does not support access to the messages in a delayed exchange")
            )
        return self.streams if selection.history else self.queues
