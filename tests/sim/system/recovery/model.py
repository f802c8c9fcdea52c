"""The model of the recovery workload: the published messages, and the policies that may have removed them."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass
from math import inf

from tests.sim.system.traffic import DEAD_LETTER_QUEUE, Arguments, Violation

QUEUES: dict[str, Arguments] = {
    "orders": {},
    "invoices": {},
    "expiring": {"x-message-ttl": 1200},
    DEAD_LETTER_QUEUE: {},
}
CLOCK_ERROR_S = 0.05
"""How much the nodes' clocks may disagree about the age of a message."""
_MESSAGE_ID = re.compile(rb"<message (\d+)>")


class RecoveryViolation(Violation):
    """A violation of the property ``name`` (see docs/testing.md)."""

    def __init__(self, name: str, description: str) -> None:
        super().__init__(description)
        self.name = name


@dataclass
class Message:
    id: int
    queue: str
    body: bytes
    sent_at: float
    is_confirmed: bool = False
    deliveries: int = 0
    """An upper bound: an interrupted ``basic.get`` counts for every message in the queue."""
    is_acked: bool = False
    is_settled: bool = False
    """True once the ack is known to be committed."""


@dataclass
class Period:
    """The time in which a definition may be in effect: until the call that replaces it has returned."""

    definition: Arguments
    end: float = inf

    def limit(self, key: str) -> float:
        return float(self.definition.get(key, inf))


class Model:
    """Knows which messages were confirmed, and which of them a policy was allowed to remove."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.messages: list[Message] = []
        self.periods: dict[str, list[Period]] = {queue: [] for queue in QUEUES}
        for queue in QUEUES:
            self.add_period(queue, {})

    def add_period(self, queue: str, policy: Arguments) -> None:
        """Record that ``policy`` may be in effect from now on. The caller ends the previous period."""
        definition = dict(policy)
        if "x-message-ttl" in QUEUES[queue]:
            ttl = int(QUEUES[queue]["x-message-ttl"])
            definition["message-ttl"] = min(ttl, int(policy.get("message-ttl", ttl)))
        self.periods[queue].append(Period(definition))

    def create_message(self, queue: str, now: float) -> Message:
        body = b"<message %d>" % len(self.messages) + self._rng.randbytes(self._rng.choice([0, 100, 2000]))
        self.messages.append(Message(len(self.messages), queue, body, now))
        return self.messages[-1]

    def find_messages(self, data: bytes) -> list[Message]:
        """Return the messages whose bodies start in ``data``."""
        numbers = map(int, _MESSAGE_ID.findall(data))
        return [self.messages[number] for number in numbers if number < len(self.messages)]

    def check_delivery(self, queue: str, body: bytes, now: float) -> Message:
        """Return the delivered message. It must be intact, and a dead letter only if a policy allowed that."""
        message = next((message for message in self.find_messages(body) if message.body == body), None)
        if message is None or queue not in (message.queue, DEAD_LETTER_QUEUE):
            raise RecoveryViolation(
                "altered", f"{queue} delivered a body that was not sent to it: {body[:40]!r}"
            )
        if queue != message.queue and not any(
            self._may_remove(period, message, now) for period in self.periods[message.queue]
        ):
            raise RecoveryViolation("lost", f"no policy allowed dead-lettering {self.describe(message)}")
        message.deliveries += 1
        return message

    def missing(self, queue: str, now: float) -> list[Message]:
        """Return the confirmed messages that must still be delivered, by ``queue`` or as its dead letters."""
        return [
            message
            for message in self.messages
            if message.queue == queue
            and message.is_confirmed
            and not message.is_acked
            and not self._may_be_dropped(message, now)
        ]

    def count_retained(self, queue: str) -> int:
        """Return how many confirmed messages were sent to ``queue`` after its last limit on retention ended."""
        keys = {"retention-bytes", "retention-ms", "expires"}
        start = max((period.end for period in self.periods[queue] if keys & {*period.definition}), default=0)
        return sum(m.queue == queue and m.is_confirmed and m.sent_at > start for m in self.messages)

    def _may_be_dropped(self, message: Message, now: float) -> bool:
        is_removable = False
        for period in self.periods[message.queue]:
            if "expires" in period.definition and message.sent_at < period.end:
                return True
            # A message that waits to be dead-lettered is dropped if a later policy has no exchange for it.
            is_removable |= self._may_remove(period, message, now)
            if is_removable and "dead-letter-exchange" not in period.definition:
                return True
        return False

    def _may_remove(self, period: Period, message: Message, now: float) -> bool:
        end = min(period.end, now)
        if message.sent_at > end:
            return False
        # An unconfirmed message may have been enqueued after messages that were sent later.
        newer = sum(
            other.queue == message.queue
            and other.sent_at <= end
            and (other.id > message.id or not other.is_confirmed or not message.is_confirmed)
            for other in self.messages
        )
        return (
            newer >= period.limit("max-length")
            or (end - message.sent_at + CLOCK_ERROR_S) * 1000 >= period.limit("message-ttl")
            or message.deliveries > period.limit("delivery-limit")
        )

    def describe(self, message: Message) -> str:
        return f"message {message.id} of {message.queue}, sent at {message.sent_at:.3f} s"
