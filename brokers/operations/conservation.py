"""The preflight check and the final reconciliation that all operations that carry messages share.

An operation describes its work as ``Transfer`` records and reports its counts as ``Tally`` records. The rules about
limits, TTL, delivery limits and priorities are in this module only.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, final

from brokers import models
from brokers.adapters.base import Cluster, Queue
from brokers.adapters.queue_behavior import Priorities
from brokers.adapters.topology import Overflow, QueueBehavior
from brokers.operations.base import LongKind, Params
from brokers.operations.risks import Risk
from brokers.shared.naming import queue_name
from brokers.shared.translatable import gettext as _


@dataclass(frozen=True, slots=True)
class Transfer:
    """Messages that an operation puts into one queue."""

    destination: Queue
    """The queue with its current counts. A queue that does not exist yet has none."""
    behavior: QueueBehavior
    """The destination's behavior, from ``Topology.behaviors``."""
    messages: int | None
    """None if unknown or unbounded, as when publishers keep adding to the source."""
    bytes: int | None = None
    """The total size of the bodies; None if unknown."""
    source: QueueBehavior | None = None
    """The behavior of the queue that holds or held the messages, if they are to stay as they were there."""
    priorities: frozenset[int | None] | None = None
    """The distinct values of the ``priority`` property; None if the messages were not inspected."""
    requeues_rejected: bool = False
    """True if a message that the destination rejects is requeued at the source, where that counts as a delivery."""
    retries_rejected: bool = False
    """True if later messages are sent while a rejected message waits for its retry, as a shovel does."""
    lacks_dead_letter_exchange: bool = False
    """True if the destination names a dead-letter exchange that exists only at the source."""
    converted: int = 0
    """Messages known to have lost AMQP 1.0 properties in RabbitMQ's conversion to AMQP 0-9-1."""


@dataclass(frozen=True, slots=True)
class Tally:
    """The final counts of one queue."""

    queue: str
    expected: int
    """Messages that the operation had to deliver."""
    arrived: int | None
    """Messages that the destination is known to have received and not dropped; None if that cannot be read."""
    left_in_source: int = 0
    """Delivered messages that should have been removed from the source, but are still there."""


class MessageTransfer(LongKind):
    """An operation that carries messages. The framework runs ``preflight`` on every plan and ``reconcile`` on
    every result."""

    can_be_partial = True

    @abstractmethod
    def transfers(self, row: models.Cluster, cluster: Cluster, params: Params) -> Iterable[Transfer]:
        """Describe the messages that a run with the planned ``params`` would carry. Raises ``ClusterError``."""

    @abstractmethod
    def tallies(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[Tally]:
        """Read the final counts back from the clusters. Raises ``ClusterError``."""

    def other_problems(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        """Verify the parts of the outcome that are not message counts, as ``verify_result`` does."""
        return ()

    @final
    def assess_risks(self, row: models.Cluster, cluster: Cluster, params: Params) -> Iterable[Risk]:
        return [risk for transfer in self.transfers(row, cluster, params) for risk in preflight(transfer)]

    @final
    def verify_result(self, cluster: Cluster, params: Params, result: Mapping[str, Any]) -> Iterable[str]:
        counts = [problem for tally in self.tallies(cluster, params, result) for problem in reconcile(tally)]
        return [*counts, *self.other_problems(cluster, params, result)]


def preflight(transfer: Transfer) -> Iterator[Risk]:
    """Yield the ways in which the destination could lose or reorder the messages of ``transfer``."""
    if transfer.messages == 0:
        return
    name = queue_name(*transfer.destination.key)
    for check in (
        _length_risk,
        _ttl_risk,
        _expiry_risk,
        _deduplication_risk,
        _delivery_limit_risk,
        _dead_letter_risk,
    ):
        if text := check(transfer):
            yield Risk("loss", _("%(queue)s: %(text)s") % {"queue": name, "text": text})
    for check in (_priority_risk, _retry_risk):
        if text := check(transfer):
            yield Risk("reordering", _("%(queue)s: %(text)s") % {"queue": name, "text": text})
    if transfer.converted:
        yield Risk(
            "alteration",
            _("%(queue)s: %(text)s") % {"queue": name, "text": conversion_notice(transfer.converted)},
        )


def conversion_notice(messages: int) -> str:
    return (
        _(
            "messages published with AMQP 1.0 are read over AMQP 0-9-1, which drops or changes properties such as "
            "subject, group-id and typed IDs (detected: %s)."
        )
        % f"{messages:,}"
    )


def can_drop_on_arrival(transfer: Transfer) -> bool:
    """Return True if the destination may confirm messages and still hold fewer, without any consumer."""
    drops_head = transfer.behavior.settings.overflow is Overflow.DROP_HEAD and exceeded_limit(transfer)
    return bool(drops_head or _ttl_risk(transfer) or _deduplication_risk(transfer))


def reconcile(tally: Tally) -> Iterator[str]:
    """Yield a sentence for each count of ``tally`` that shows missing or duplicated messages."""
    values = {"queue": tally.queue, "expected": f"{tally.expected:,}"}
    if tally.arrived is None:
        yield (
            _("%(queue)s: the messages that arrived could not be counted (expected: %(expected)s).") % values
        )
    elif tally.arrived < tally.expected:
        values["missing"] = f"{tally.expected - tally.arrived:,}"
        yield _("%(queue)s: %(missing)s of %(expected)s messages are missing.") % values
    if tally.left_in_source:
        values["left"] = f"{tally.left_in_source:,}"
        yield _("%(queue)s still holds messages that were already delivered: %(left)s.") % values


def exceeded_limit(transfer: Transfer) -> str:
    """Return the length limit that the transfer could exceed, as ``name: value``, or ``""``."""
    settings, queue = transfer.behavior.settings, transfer.destination
    max_bytes = settings.retention_bytes if settings.stream else settings.max_bytes
    # Unacknowledged messages count, because a consumer can return them at any time.
    for name, limit, present, added in (
        ("max-length", settings.max_length, queue.messages, transfer.messages),
        (
            "max-length-bytes",
            max_bytes if transfer.behavior.is_bounded else None,
            queue.bytes,
            transfer.bytes,
        ),
    ):
        if limit is not None and (present is None or added is None or present + added > limit):
            return f"{name}: {limit:,}"
    return ""


def _length_risk(transfer: Transfer) -> str:
    limit = exceeded_limit(transfer)
    if not limit:
        return ""
    if transfer.behavior.settings.overflow is Overflow.DROP_HEAD:
        text = _(
            "the messages may exceed its limit (%s), and it then drops the oldest. Raise the limit first."
        )
        return text % limit
    if transfer.requeues_rejected and transfer.source and transfer.source.settings.delivery_limit is not None:
        return _(
            "it rejects messages over its limit (%(limit)s), and the source drops a message after "
            "%(deliveries)s failed deliveries. Raise either limit first."
        ) % {"limit": limit, "deliveries": f"{transfer.source.settings.delivery_limit:,}"}
    return ""


def _is_stricter(limit: int | None, before: int | None) -> bool:
    return limit is not None and (before is None or limit < before)


def _ttl_risk(transfer: Transfer) -> str:
    ttl = transfer.behavior.ttl
    if not _is_stricter(ttl, transfer.source.ttl if transfer.source else None):
        return ""
    return _("its messages expire after %s ms. Raise or remove the TTL first.") % f"{ttl:,}"


def _expiry_risk(transfer: Transfer) -> str:
    expires = transfer.behavior.settings.expires
    before = transfer.source.settings.expires if transfer.source else None
    if transfer.destination.consumers or not _is_stricter(expires, before):
        return ""
    return _("it is deleted after %s ms without consumers. Remove 'expires' first.") % f"{expires:,}"


def _deduplication_risk(transfer: Transfer) -> str:
    if transfer.behavior.settings.deduplication is None:
        return ""
    if transfer.source and transfer.source.settings.deduplication is not None:
        return ""
    return _("it drops messages whose deduplication key it has already seen.")


def _delivery_limit_risk(transfer: Transfer) -> str:
    settings, source = transfer.behavior.settings, transfer.source
    # RabbitMQ's default limit applies to every quorum queue, so the plans mention it as a warning instead.
    if source is None or not transfer.behavior.has_explicit_delivery_limit:
        return ""
    if settings.dead_letter_exchange is not None:
        return ""
    if not _is_stricter(settings.delivery_limit, source.settings.delivery_limit):
        return ""
    return (
        _(
            "it drops a message after %s redeliveries. Raise delivery-limit or set a dead-letter exchange first."
        )
        % f"{settings.delivery_limit:,}"
    )


def _dead_letter_risk(transfer: Transfer) -> str:
    exchange = transfer.behavior.settings.dead_letter_exchange
    if transfer.lacks_dead_letter_exchange:
        return (
            _("its dead-letter exchange %s does not exist, so dead letters are dropped. Create it first.")
            % exchange
        )
    had_exchange = transfer.source is not None and transfer.source.settings.dead_letter_exchange is not None
    if had_exchange and exchange is None and transfer.behavior.ttl is not None:
        return _(
            "it drops expired messages, which the source dead-letters. Set a dead-letter exchange first."
        )
    return ""


def _retry_risk(transfer: Transfer) -> str:
    is_retried = transfer.retries_rejected and transfer.behavior.settings.rejects_publishes
    if not is_retried or not (limit := exceeded_limit(transfer)):
        return ""
    return (
        _(
            "it rejects messages over its limit (%s), and later messages can overtake them. Raise the limit first."
        )
        % limit
    )


def _priority_risk(transfer: Transfer) -> str:
    source, destination = transfer.source, transfer.behavior
    # A FIFO destination keeps the order in which the source delivers.
    if source is None or destination.priorities in (source.priorities, Priorities()):
        return ""
    if transfer.priorities is None:
        return _(
            "it orders messages by priority differently than the source does, and not all messages could be "
            "inspected. Accept this risk if publishers do not set the priority property."
        )
    if len({destination.priorities.level_of(priority) for priority in transfer.priorities}) <= 1:
        return ""
    return _("the messages have different priorities, and it orders them differently than the source does.")
