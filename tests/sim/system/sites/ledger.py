"""The history of a run with two sites, and its checks. This module has no I/O and no engine imports.

A message keeps its ID when it moves to another queue, so it must be somewhere until a consumer has finished it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf

from tests.sim.system.world import Violation

ID_BYTES = 4
MOVED_QUEUE = "out"
"""The destination of all moves. A move is repeated after a fault, which creates a second message."""
IN_FLIGHT_S = 0.01
"""Maximum latency of a frame from a node to a client."""


class Property(StrEnum):
    """See the table in docs/internals/simulators.md."""

    DURABILITY = "durability"
    RECOVERY_POINT = "recovery-point"
    ONE_ACTIVE_SITE = "one-active-site"
    REDELIVERY = "redelivery"
    QUEUE_RULES = "queue-rules"
    STREAM = "stream"
    CONVERGENCE = "convergence"
    STATUS = "status"
    PROGRESS = "progress"
    ERRORS = "errors"


class SiteViolation(Violation):
    def __init__(self, violated: Property, summary: str) -> None:
        super().__init__(summary)
        self.property = violated


def require(condition: object, violated: Property, summary: str) -> None:
    if not condition:
        raise SiteViolation(violated, summary)


def message_id(body: bytes) -> int:
    return int.from_bytes(body[:ID_BYTES])


@dataclass(frozen=True)
class Delivery:
    time: float
    queue: str
    epoch: int
    is_redelivered: bool


@dataclass
class Message:
    id: int
    queue: str
    published_at: float
    epoch: int
    """The epoch of the node to which it was published."""
    group: tuple[int, int] | None = None
    """The publishing connection and the group key."""
    is_duplicate: bool = False
    """It has the deduplication key of a confirmed message."""
    confirmed_at: float = inf
    acks: int = 0
    copies: int = 0
    """The number of copies that consumers published. A disconnect before the ack causes another."""
    source_acks: int = 0
    """The number of acks from its final queue."""
    is_stranded: bool = False
    is_discarded: bool = False
    """An operator has deleted its queue."""
    deliveries: list[Delivery] = field(default_factory=list)


@dataclass
class Ledger:
    messages: list[Message] = field(default_factory=list)
    recovery_times: dict[int, float] = field(default_factory=dict)
    """For the epoch of each forced promotion, the time of the recovery point that the site had reported."""
    unfenced_epochs: set[int] = field(default_factory=set)
    """The epochs of forced promotions that did not wait for a lag limit."""
    unsettled: dict[int, set[tuple[str, int]]] = field(default_factory=dict)
    """For each epoch that a switchover has ended, the queues and IDs of the messages that it left."""
    _first_confirms: dict[int, float] = field(default_factory=dict)
    _newest_in_group: dict[tuple[int, int], int] = field(default_factory=dict)

    def on_confirm(self, message: Message, now: float) -> None:
        message.confirmed_at = now
        self._first_confirms.setdefault(message.epoch, now)
        self._check_one_active_site(message.epoch, message.published_at, f"confirmed {message}")

    def _check_one_active_site(self, epoch: int, time: float, action: str) -> None:
        for later, started_at in self._first_confirms.items():
            if (
                later > epoch
                and time > started_at
                and self.unfenced_epochs.isdisjoint(range(epoch + 1, later + 1))
            ):
                raise SiteViolation(
                    Property.ONE_ACTIVE_SITE,
                    f"epoch {later} confirms since {started_at:.3f} s, but epoch {epoch} {action}",
                )

    def on_delivery(self, message: Message, delivery: Delivery) -> None:
        # A former primary cannot know what its successor has delivered.
        earlier = [d for d in message.deliveries if d.queue == delivery.queue and d.epoch <= delivery.epoch]
        message.deliveries.append(delivery)
        self._check_one_active_site(delivery.epoch, delivery.time - IN_FLIGHT_S, f"delivered {message}")
        if earlier and delivery.queue != MOVED_QUEUE:
            require(delivery.is_redelivered, Property.REDELIVERY, f"not marked as redelivered: {message}")
            left = self.unsettled.get(delivery.epoch - 1)
            if (
                left is not None
                and delivery.epoch not in self.recovery_times
                and earlier[0].epoch < delivery.epoch
            ):
                require(
                    (delivery.queue, message.id) in left,
                    Property.REDELIVERY,
                    f"a switchover redelivered the settled {message}",
                )
        require(
            not message.is_duplicate or self.recovery_times,
            Property.QUEUE_RULES,
            f"not deduplicated: {message}",
        )
        if message.group is not None and len(message.deliveries) == 1:
            newest = self._newest_in_group.get(message.group, -1)
            require(newest < message.id, Property.QUEUE_RULES, f"{message} follows {newest} of its group")
            self._newest_in_group[message.group] = message.id

    def is_at_risk(self, message: Message) -> bool:
        """Return whether a forced promotion has announced that it may leave ``message`` behind."""
        return any(
            message.epoch < epoch and message.confirmed_at > time
            for epoch, time in self.recovery_times.items()
        )

    def find_missing(self, stored: Collection[int], before: float = inf) -> list[Message]:
        """Return the unfinished messages that were confirmed before that time, and are not ``stored``."""
        return [
            message
            for message in self.messages
            if message.confirmed_at < before
            and not message.acks
            and message.id not in stored
            and not (message.is_duplicate or message.is_discarded)
        ]

    def check_recovery_point(
        self, stored: Collection[int], time: float, exceptions: Collection[str] = ()
    ) -> None:
        """Check the messages of a standby whose recovery point is ``time``, as if it were promoted now."""
        missing = [
            m for m in self.find_missing(stored, time) if not (self.is_at_risk(m) or m.queue in exceptions)
        ]
        require(
            not missing,
            Property.RECOVERY_POINT,
            f"the recovery point is at {time:.3f} s, but {len(missing)} messages are in no queue: {missing[:2]}",
        )

    def check_durability(self, stored: Collection[int]) -> None:
        lost = [m for m in self.find_missing(stored) if not (m.is_stranded and self.is_at_risk(m))]
        require(not lost, Property.DURABILITY, f"{len(lost)} confirmed messages are lost: {lost[:2]}")
