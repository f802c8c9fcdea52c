"""Describes and compares the lifetime and the durability of stored messages (docs/design/operations.md#effects).

An operation that makes the storage worse can destroy messages as surely as a purge. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final, Literal

from brokers.adapters.queue_behavior import QueueBehavior, backlog_ttl, is_stricter
from brokers.domain.types import Queue
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop


class Durability(IntEnum):
    """The faults that a queue survives."""

    MEMORY = 0
    DISK = 1
    """It survives a restart of its only node."""
    REPLICATED = 2
    """It survives the loss of a node."""


@dataclass(frozen=True, slots=True)
class MessageStorage:
    """The ways in which a message can disappear without a consumer's decision. The defaults mean that none applies.

    Times are in milliseconds, and None means no limit.
    """

    durability: Durability = Durability.REPLICATED
    persists_transient: bool = True
    """True if a message survives a restart even without ``delivery_mode`` 2."""
    is_temporary: bool = False
    """True if the queue is deleted when its owner or its last consumer disconnects."""
    expires: int | None = None
    """The time after which the queue is deleted, unless a client uses it."""
    ttl: int | None = None
    """The message TTL, or the max age of a stream."""
    max_length: int | None = None
    max_bytes: int | None = None
    """The limits at which later messages push this one out."""
    delivery_limit: int | None = None
    deduplicates: bool = False
    is_last_value: bool = False
    dead_letters: MessageStorage | None = None
    """The storage that follows the TTL, a length limit or the delivery limit. None if the message is dropped."""


UNLIMITED_STORAGE: Final = MessageStorage(Durability.DISK)
"""Stands for a dead-letter queue that was not looked up."""

Aspect = Literal[
    "memory",
    "replicas",
    "delivery-mode",
    "auto-delete",
    "expires",
    "message-ttl",
    "max-length",
    "max-length-bytes",
    "delivery-limit",
    "dead-letter-exchange",
    "deduplication",
    "last-value",
]

_FILLS_UP: Final = gettext_noop(
    "later messages can push these out at its limit (%s). Use reject-publish, or set a dead-letter exchange."
)
_TEXTS: Final[dict[Aspect, str]] = {
    "memory": gettext_noop("it is lost when its node stops. Choose a durable queue."),
    "replicas": gettext_noop(
        "it has only one replica, and the source has several. Choose a replicated queue."
    ),
    "delivery-mode": gettext_noop("it loses transient messages when its node stops. Choose a quorum queue."),
    "auto-delete": gettext_noop(
        "it is deleted with its messages when its clients disconnect. Choose a queue that is neither exclusive nor "
        "auto-delete."
    ),
    "expires": gettext_noop("it is deleted after %s ms without consumers. Remove 'expires' first."),
    "message-ttl": gettext_noop("its messages expire after %s ms. Raise or remove the TTL first."),
    "max-length": _FILLS_UP,
    "max-length-bytes": _FILLS_UP,
    "delivery-limit": gettext_noop(
        "it drops a message after %s redeliveries. Raise delivery-limit or set a dead-letter exchange first."
    ),
    "dead-letter-exchange": gettext_noop(
        "it drops expired messages, which the source dead-letters. Set a dead-letter exchange first."
    ),
    "deduplication": gettext_noop("it drops messages whose deduplication key it has already seen."),
    "last-value": gettext_noop(
        "it keeps one message per MQTT topic, so each message replaces the retained one or is dropped."
    ),
}


@dataclass(frozen=True, slots=True)
class Degradation:
    """One aspect in which the new storage is worse, with its new limit if it has one."""

    aspect: Aspect
    limit: int | None = None
    onward: Degradation | None = None
    """The weakness of the dead-letter queue, if the aspect is harmful only because of it."""

    @property
    def cause(self) -> str:
        """Includes the limit, so that accepting this risk does not accept a limit that is set later."""
        cause = self.aspect if self.limit is None else f"{self.aspect}={self.limit}"
        return cause if self.onward is None else f"{cause}/{self.onward.cause}"

    def describe(self) -> str:
        if (
            self.onward is not None
        ):  # That queue has no name here, because it can be outside the user's scope.
            return (
                _("it can dead-letter the messages to a queue that may lose them: %s")
                % self.onward.describe()
            )
        text = _(_TEXTS[self.aspect])
        return text if self.limit is None else text % f"{self.limit:,}"


@dataclass(frozen=True, slots=True)
class StorageChange:
    """The storage of some messages before and after an operation."""

    before: MessageStorage
    after: MessageStorage
    is_return: bool = False
    """True if the messages return to a queue that the application has chosen for them.

    Its TTL is then harmless if it dead-letters them safely, and it needs no more than a disk.
    """
    has_expiration: bool = False
    """True if a message may have its own ``expiration``. That restarts, but can end at another place."""
    has_transient: bool = False
    """True if a message may lack ``delivery_mode`` 2."""

    def degradations(self) -> list[Degradation]:
        return [*self._compare_queues(), *self._compare_limits(), *self._compare_admission()]

    def _compare_queues(self) -> Iterator[Degradation]:
        """Yield the ways in which the messages can end together with their queue or their node."""
        before = self.before
        after = self.after
        if after.durability is Durability.MEMORY:
            if before.durability is not Durability.MEMORY:
                yield Degradation("memory")
        elif not self.is_return:
            if after.durability < before.durability:
                yield Degradation("replicas")
            if self.has_transient and before.persists_transient and not after.persists_transient:
                yield Degradation("delivery-mode")
        if after.is_temporary and not before.is_temporary:
            yield Degradation("auto-delete")
        if is_stricter(after.expires, before.expires):
            yield Degradation("expires", after.expires)

    def _compare_limits(self) -> Iterator[Degradation]:
        """Yield the limits that remove a message sooner, unless it is then dead-lettered to a place as safe."""
        before = self.before
        after = self.after
        onward = self._compare_dead_letters(before)
        keeps_dead_letters = after.dead_letters is not None and onward is None
        expires_sooner = is_stricter(after.ttl, before.ttl)
        # If any queue could be given a TTL with a safe route, one more step could change that route.
        if expires_sooner and not (self.is_return and keeps_dead_letters):
            yield Degradation("message-ttl", after.ttl, onward if self.is_return else None)
        can_expire = not expires_sooner and (after.ttl is not None or self.has_expiration)
        if can_expire and before.dead_letters:
            weakness = self._compare_dead_letters(before.dead_letters)
            if after.dead_letters is None or weakness is not None:
                yield Degradation("dead-letter-exchange", onward=weakness)
        if keeps_dead_letters:
            return
        if is_stricter(after.max_length, before.max_length):
            yield Degradation("max-length", after.max_length, onward)
        if is_stricter(after.max_bytes, before.max_bytes):
            yield Degradation("max-length-bytes", after.max_bytes, onward)
        if is_stricter(after.delivery_limit, before.delivery_limit):
            yield Degradation("delivery-limit", after.delivery_limit, onward)

    def _compare_admission(self) -> Iterator[Degradation]:
        if self.after.deduplicates and not (self.before.deduplicates or self.is_return):
            yield Degradation("deduplication")
        if self.after.is_last_value:  # Even a message of this queue would replace a newer one.
            yield Degradation("last-value")

    def _compare_dead_letters(self, expected: MessageStorage) -> Degradation | None:
        """Return the first way in which the new dead-letter queue, if there is one, is worse than ``expected``."""
        dead_letters = self.after.dead_letters
        if dead_letters is None:
            return None
        return next(iter(StorageChange(expected, dead_letters, is_return=True).degradations()), None)


def storage_from_settings(behavior: QueueBehavior) -> MessageStorage:
    """Return the limits that a queue's settings impose, assuming that its dead letters are kept."""
    settings = behavior.settings
    return MessageStorage(
        Durability.DISK,
        expires=settings.expires,
        ttl=behavior.ttl,
        delivery_limit=settings.delivery_limit,
        deduplicates=settings.deduplication is not None,
        dead_letters=None if settings.dead_letter_exchange is None else UNLIMITED_STORAGE,
    )


def storage_of_arrivals(queue: Queue, behavior: QueueBehavior) -> MessageStorage:
    """Return the storage of a message that arrives in ``queue`` now, assuming that its dead letters are kept."""
    settings = behavior.settings
    return replace(
        storage_from_settings(behavior),
        durability=_durability_of(queue),
        persists_transient=queue.replicated,
        is_temporary=queue.exclusive or queue.auto_delete,
        expires=None if queue.consumers else settings.expires,
        # The default limit applies to every quorum queue, so the plans mention it as a warning instead.
        delivery_limit=settings.delivery_limit if behavior.has_explicit_delivery_limit else None,
        is_last_value=queue.mqtt_role == "retained",
    )


def storage_of_backlog(queue: Queue, behavior: QueueBehavior) -> MessageStorage:
    """Return the best storage that a message in ``queue`` may have if it stays there.

    The clients of a temporary or expiring queue may keep it forever, which says nothing about another queue.
    """
    return replace(
        storage_from_settings(behavior),
        durability=_durability_of(queue),
        persists_transient=queue.replicated,
        expires=None,
        ttl=backlog_ttl(queue, behavior),
    )


def storage_of_original(behavior: QueueBehavior) -> MessageStorage:
    """Return the storage that a copy must match. The original remains, so the copy's queue need not be durable."""
    return replace(
        storage_from_settings(behavior),
        durability=Durability.MEMORY,
        persists_transient=False,
        is_temporary=True,
    )


def _durability_of(queue: Queue) -> Durability:
    if queue.replicated:
        return Durability.DISK if len(queue.replicas) == 1 else Durability.REPLICATED
    return Durability.DISK if queue.durable else Durability.MEMORY
