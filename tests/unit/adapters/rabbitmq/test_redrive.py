"""Republishing dead letters on RabbitMQ: error reporting and limiting duplicates."""

from __future__ import annotations

from collections import Counter
from typing import cast

import pytest

from brokers.adapters.amqp.client import AmqpClient, InvalidMessage, PublishOutcome
from brokers.adapters.interfaces.dead_letters import RedriveTarget
from brokers.adapters.rabbitmq.dead_letters.identity import MessageIdentifier, UnackedMessage
from brokers.adapters.rabbitmq.dead_letters.redrive import MAX_BATCH_BYTES, Republisher, SendOptions
from brokers.adapters.republishing import ClientPublisher
from brokers.domain.errors import ClusterError, NotFound, OutcomeUnknown, TemporarilyUnavailable
from tests.unit.adapters.rabbitmq.test_dead_letters import make_dead_letter

SEND_OPTIONS = SendOptions("dead", "run", RedriveTarget())


class FakeBroker:
    """A fake broker that confirms every message.

    A keyword argument ``after_N=error`` raises ``error`` for the message that follows the first N.
    """

    def __init__(self, **errors: ClusterError) -> None:
        self.errors = {int(name.removeprefix("after_")): error for name, error in errors.items()}
        self.received = self.connections = 0
        self.batch_sizes: list[int] = []
        self._in_flight: list[int] = []

    def connect(self) -> AmqpClient:
        self.connections += 1
        return cast("AmqpClient", self)

    def enable_confirms(self) -> None:
        """Do nothing: publisher confirms are always enabled."""

    def publish(self, exchange: str, key: str, header: bytes, body: bytes, mark: bytes) -> int:
        self.received += 1
        self._in_flight.append(self.received)
        return self.received

    def wait_for_confirms(self) -> dict[int, PublishOutcome]:
        batch, self._in_flight = self._in_flight, []
        self.batch_sizes.append(len(batch))
        for number in batch:
            if (error := self.errors.pop(number - 1, None)) is not None:
                raise error
        return dict.fromkeys(batch, "confirmed")


def make_messages(*sizes: int) -> list[UnackedMessage]:
    reader = MessageIdentifier()
    return [reader.read(make_dead_letter(tag, b"x" * size)) for tag, size in enumerate(sizes, 1)]


def send(broker: FakeBroker, *sizes: int) -> tuple[int, Counter[str]]:
    skipped: Counter[str] = Counter()
    confirmed_count = sum(
        len(batch)
        for batch in Republisher(broker.connect, ClientPublisher("ann")).send(
            make_messages(*sizes), SEND_OPTIONS, skipped
        )
    )
    return confirmed_count, skipped


def test_blocked_broker_receives_only_one_message() -> None:
    broker = FakeBroker(after_0=TemporarilyUnavailable("low on memory"))
    with pytest.raises(OutcomeUnknown, match="low on memory"):
        send(broker, *[1] * 600)
    assert broker.received == 1
    assert send(broker, *[1] * 600) == (600, Counter())
    assert broker.batch_sizes == [1, 1, 256, 256, 87]


def test_oversized_message_is_skipped_and_others_are_sent() -> None:
    broker = FakeBroker(after_3=InvalidMessage("message size is larger than configured"))
    confirmed_count, skipped = send(broker, 1, 1, 1, MAX_BATCH_BYTES + 1, 1, 1)
    assert confirmed_count == 5
    assert list(skipped.values()) == [1]
    assert broker.connections == 2
    assert "too large for RabbitMQ" in next(iter(skipped))


def test_error_reports_messages_that_may_have_been_sent() -> None:
    with pytest.raises(NotFound, match=r"^no exchange$"):
        send(FakeBroker(after_0=NotFound("no exchange")), 1, 1, 1)
    with pytest.raises(NotFound, match="no exchange. Up to 2 messages may have been redriven"):
        send(FakeBroker(after_2=NotFound("no exchange")), 1, 1, 1)
