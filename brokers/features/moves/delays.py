"""The rule for messages that wait for their TTL, which a transfer would start again.

They stay on the source, and move after it has dead-lettered them. An operation that cannot wait refuses.

See docs/design/operations.md#transfers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from math import ceil
from typing import NamedTuple

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, ExchangeRow
from brokers.domain.effects import Effect, side_effect
from brokers.domain.types import Queue
from brokers.features.moves.inspection import InspectionResult, inspect_queues
from brokers.framework.operations.cluster_checks import format_if_any
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.side_effects import Router
from brokers.text.formatting import duration
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _


class Release(NamedTuple):
    """The messages that wait in a delay queue."""

    messages: int
    due_at: float
    """The Unix time at which all of them are due."""


class DelayedExchange(NamedTuple):
    """A delayed exchange that holds messages. Their number is None if it is unknown."""

    vhost: str
    name: str
    messages: int | None


def may_delay(queue: Queue, contents: InspectionResult | None = None) -> bool:
    """Return whether ``queue`` dead-letters, and nothing shows that its messages wait for a consumer instead."""
    # Deliveries and acks are no such evidence: a peek, a canceled job or an earlier transfer causes them too.
    if queue.dead_letter_exchange is None or queue.consumers:
        return False
    is_timeless = contents is not None and contents.is_complete and not contents.has_expiration
    return queue.type != "stream" and (queue.message_ttl is not None or not is_timeless)


def has_delayed_messages(queue: Queue, contents: InspectionResult | None = None) -> bool:
    return queue.message_count.may_be_positive and may_delay(queue, contents)


def inspect_delays(cluster: Cluster, queue: Queue) -> bool:
    """Return ``may_delay``, after reading the messages if only they can have a TTL. Raises ``ClusterError``."""
    if queue.message_ttl is not None:
        return may_delay(queue)
    # The statistics can still show the unacked messages of an earlier inspection.
    contents = inspect_queues(cluster, [replace(queue, unacked=0)])[queue.name]
    return may_delay(queue, contents if contents.inspected else None)


def find_feeders(cluster: Cluster, vhost: str, names: Iterable[str], router: Router) -> list[Queue]:
    """Return the other delay queues that release into the queues ``names``, directly or through a chain."""
    candidates = [queue for queue in cluster.snapshot().queues if queue.vhost == vhost and may_delay(queue)]
    reached = set(names)
    feeders = []
    while level := [
        queue
        for queue in candidates
        if queue.name not in reached
        and (queue.dead_letter_exchange or queue.dead_letter_key)
        and reached.intersection(router(vhost, queue.dead_letter_exchange, queue.dead_letter_key))
    ]:
        feeders += level
        reached.update(queue.name for queue in level)
    return cluster.recount_all(feeders)


def count_delayed_messages(cluster: Cluster, exchanges: Iterable[ExchangeRow]) -> Iterator[DelayedExchange]:
    """Yield the delayed exchanges among ``exchanges`` that are not known to be empty."""
    for exchange in exchanges:
        if exchange.type == DELAYED_EXCHANGE_TYPE:
            messages = cluster.messages().delayed_summary((exchange.vhost, exchange.name)).messages
            if messages != 0:
                yield DelayedExchange(exchange.vhost, exchange.name, messages)


def track_release(previous: Release | None, queue: Queue, now: float) -> Release:
    """Return the waiting messages of a delay queue. ``previous`` is the last poll's result."""
    messages = queue.message_count.known_part
    if previous and messages <= previous.messages and now < previous.due_at:
        return Release(messages, previous.due_at)
    return Release(messages, 60 * ceil((now + (queue.message_ttl or 0) / 1000) / 60))


def describe_wait(queue: Queue, release: Release) -> str:
    """Return the status of a delay queue."""
    if queue.message_ttl is None:
        return _("waiting for expiry, end unknown (or start its consumers, or pass --accept-risk delay)")
    text = _("waiting for expiry by %s (or start its consumers, or pass --accept-risk delay)")
    return text % f"{datetime.fromtimestamp(release.due_at, UTC):%Y-%m-%d %H:%M} UTC"


def warn_of_waits(queues: Sequence[Queue], params: Parameters) -> Iterator[str]:
    text = _(
        "Messages with a TTL keep their due time, so the operation waits until these queues have released them: "
        "%s. A work queue moves when you start its consumers on the other side. To skip the wait, pass "
        "--accept-risk delay."
    )
    names = (
        f"{queue.name} (TTL: {_('unknown') if queue.message_ttl is None else duration(queue.message_ttl / 1000)})"
        for queue in queues
        if has_delayed_messages(queue) and "delay" not in params.accept_risks
    )
    yield from format_if_any(text, names)


def delay_risk(queue: Queue) -> Effect:
    text = _(
        "%s: messages that wait for their TTL would be late, because a transfer starts it again. Let the queue "
        "release them first."
    )
    return side_effect("delay", "ttl", text % queue_name(*queue.key), queue.key)


def delay_risks(
    queues: Iterable[Queue], params: Parameters, contents: Mapping[str, InspectionResult] | None = None
) -> Iterator[Effect]:
    """Yield the risks that the user asked for. An operation that cannot wait passes the queues' ``contents``."""
    for queue in queues:
        is_requested = "delay" in params.accept_risks and queue.dead_letter_exchange is not None
        if is_requested or (contents is not None and has_delayed_messages(queue, contents[queue.name])):
            yield delay_risk(queue)
