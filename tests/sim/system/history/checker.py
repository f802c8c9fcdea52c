"""Check a history against a sequential model of an AMQP broker. This module is pure: no I/O and no engine imports.

An operation takes effect at one instant between its start and its end. Instead of searching for a linearization,
the checker derives what holds in every linearization ("certain") and in at least one ("possible"), for each
binding, queue and message separately. It can miss a violation that only shows in a combination of objects.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import groupby, permutations
from math import inf

from tests.sim.system.history.records import (
    Action,
    Connection,
    Delivery,
    Faults,
    Flag,
    History,
    Operation,
    Outcome,
)

ISOLATION_LIMIT_S = 13.0
"""The isolation timeout of 10 s, plus the time that a node needs to notice a silent link."""
MAX_HARMLESS_PAUSE_S = 5.0
REVALIDATION_LIMIT_S = 3.0
"""The max lifetime of a stale grant in a healthy cluster. Reconnecting a peer connection takes up to 2.1 s."""
FAILOVER_LIMIT_S = 5.0
PROGRESS_WINDOW_S = 4.0
"""After the failover limit, each node must serve its clients at least once in a window of this length."""

TRANSIENT_FLAGS = frozenset({Flag.EXCLUSIVE, Flag.AUTO_DELETE, Flag.NON_DURABLE})

Span = tuple[float, float]
Evidence = Operation | Delivery | Connection


class Property(StrEnum):
    """See the table in docs/internals/simulators.md."""

    DURABILITY = "durability"
    REFUSED = "refused"
    UNKNOWN_WINDOW = "unknown-window"
    ROUTING = "routing"
    INVENTED = "invented"
    TOPOLOGY = "topology"
    IF_EMPTY = "if-empty"
    EXCLUSIVITY = "exclusivity"
    TRANSIENT = "transient"
    PAUSE = "pause"
    ISOLATION = "isolation"
    PAIR_LIVENESS = "pair-liveness"
    LIVENESS = "liveness"
    RECOVERY = "recovery"
    """Reported by the runner: a node failed, or the cluster did not recover after all faults were healed."""


@dataclass(frozen=True)
class Violation:
    property: Property
    summary: str
    evidence: Sequence[Evidence] = ()


def check(history: History) -> list[Violation]:
    """Return all violations in a history whose queues were drained at the end."""
    model = Model(history)
    checks = (
        _check_confirmed_messages,
        _check_deliveries,
        _check_queue_existence,
        _check_if_empty,
        _check_exclusive_grants,
        _check_single_active,
        _check_transient_queues,
        _check_isolation,
        _check_progress,
    )
    return [violation for check_property in checks for violation in check_property(model)]


def matches_topic(pattern: Sequence[str], words: Sequence[str]) -> bool:
    if not pattern:
        return not words
    if pattern[0] == "#":
        return any(matches_topic(pattern[1:], words[skip:]) for skip in range(len(words) + 1))
    return bool(words) and pattern[0] in ("*", words[0]) and matches_topic(pattern[1:], words[1:])


def _not_failed(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.outcome is not Outcome.FAIL]


def _succeeded(operations: Iterable[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.outcome is Outcome.OK]


def _latest_effect(operation: Operation) -> float:
    """Return the latest time of effect. With an unknown outcome, only removals are time-limited."""
    return operation.end if operation.outcome is Outcome.OK else inf


def _is_missing(operation: Operation) -> bool:
    return operation.outcome is Outcome.FAIL and "no queue" in operation.reply


class Model:
    """Answers what was certain and what was possible at each time of a history."""

    def __init__(self, history: History) -> None:
        self.history = history
        self._by_action: dict[Action, list[Operation]] = defaultdict(list)
        for operation in history.operations:
            self._by_action[operation.action].append(operation)
        self.deliveries: dict[tuple[str, int], list[Delivery]] = defaultdict(list)
        for delivery in history.deliveries:
            self.deliveries[delivery.request.queue, delivery.message].append(delivery)
        self.publishes = {publish.id: publish for publish in self.select(Action.PUBLISH)}
        self.transient = {d.queue: d for d in self.select(Action.DECLARE) if d.flags & TRANSIENT_FLAGS}
        ends = [*(faults.start for faults in history.schedule[1:]), history.end]
        self.phases = list(zip(history.schedule, ends, strict=True))

    def select(self, *actions: Action, queue: str | None = None) -> list[Operation]:
        return [op for action in actions for op in self._by_action[action] if queue in (None, op.queue)]

    # Routing

    def matching_binds(self, publish: Operation) -> list[Operation]:
        """Return the operations that bind a queue for this publish. A declare binds to the default exchange."""
        if not publish.exchange:
            return self.select(Action.DECLARE, queue=publish.key)
        exchange_type = self.history.exchange_types[publish.exchange]
        return [
            bind
            for bind in self.select(Action.BIND)
            if bind.exchange == publish.exchange
            and (
                exchange_type == "fanout"
                or bind.key == publish.key
                or (exchange_type == "topic" and matches_topic(bind.key.split("."), publish.key.split(".")))
            )
        ]

    def removers(self, bind: Operation) -> list[Operation]:
        """Return the operations, of any outcome, that try to undo a bind or a declare."""
        removers = self.select(Action.DELETE, queue=bind.queue)
        if bind.action is Action.BIND:
            unbinds = self.select(Action.UNBIND, queue=bind.queue)
            removers += [op for op in unbinds if (op.exchange, op.key) == (bind.exchange, bind.key)]
            removers += [op for op in self.select(Action.DELETE_EXCHANGE) if op.exchange == bind.exchange]
        return removers

    def is_certain(self, bind: Operation, during: Operation) -> bool:
        """Return whether the effect of a bind or a declare exists for the whole duration of an operation."""
        if bind.outcome is not Outcome.OK or bind.end > during.start:
            return False
        # The guarantee for unknown outcomes protects later messages and bindings, but not an empty queue.
        return not any(
            remover.start < during.end
            and (remover.end if bind.action is Action.BIND else _latest_effect(remover)) > bind.start
            for remover in _not_failed(self.removers(bind))
        )

    def is_possible(self, bind: Operation, during: Operation) -> bool:
        """Return whether the effect of a bind or a declare may exist at some point of an operation."""
        if bind.outcome is Outcome.FAIL or bind.start > _latest_effect(during):
            return False
        return not any(
            _latest_effect(bind) < remover.start and remover.end < during.start
            for remover in _succeeded(self.removers(bind))
        )

    # Faults

    def spans(self, is_active: Callable[[Faults], bool]) -> list[Span]:
        """Return the maximal time ranges in which a condition holds."""
        runs = (list(run) for active, run in groupby(self.phases, lambda p: is_active(p[0])) if active)
        return [(run[0][0].start, run[-1][1]) for run in runs]

    def healthy_spans(self, start: float, end: float) -> list[Span]:
        clipped = ((max(a, start), min(b, end)) for a, b in self.spans(lambda faults: faults.is_healthy))
        return [(a, b) for a, b in clipped if a < b]

    def reaches_majority(self, node: str, faults: Faults, unavailable: frozenset[str]) -> bool:
        reachable = [
            peer
            for peer in self.history.nodes
            if peer not in unavailable and not {(node, peer), (peer, node)} & faults.cuts
        ]
        return node in reachable and 2 * len(reachable) > len(self.history.nodes)

    def may_be_declared_lost(self, node: str, start: float, end: float) -> bool:
        """Return whether the node left the majority in a time range, other than by a short pause of its own."""

        def is_outside(faults: Faults) -> bool:
            unavailable = faults.down | faults.degraded | (faults.paused - {node})
            return not self.reaches_majority(node, faults, unavailable)

        long_pauses = [(a, b) for a, b in self.pauses(node) if b - a > MAX_HARMLESS_PAUSE_S]
        return any(
            a < end and start < b + REVALIDATION_LIMIT_S for a, b in self.spans(is_outside) + long_pauses
        )

    def pauses(self, node: str) -> list[Span]:
        return self.spans(lambda faults: node in faults.paused)


def _blame(suspects: Sequence[Operation], default: Property) -> Property:
    """Name the likely cause of a loss. The loss is a violation whichever operation caused it."""
    # These rejections are immediate replies to a failed precondition, so late execution is unlikely.
    preconditions = ("PRECONDITION_FAILED", "no queue", "no exchange")
    if any(op.outcome is Outcome.FAIL and not any(p in op.reply for p in preconditions) for op in suspects):
        return Property.REFUSED
    if any(op.outcome is Outcome.UNKNOWN for op in suspects):
        return Property.UNKNOWN_WINDOW
    return default


def _check_confirmed_messages(model: Model) -> Iterator[Violation]:
    for publish in _succeeded(model.publishes.values()):
        binds = model.matching_binds(publish)
        certain = {bind.queue: bind for bind in binds if model.is_certain(bind, publish)}
        if Flag.RETURNED in publish.flags:
            for queue, bind in certain.items():
                if queue not in model.transient:
                    removers = model.removers(bind)
                    summary = f"#{publish.id} was returned although {queue} was bound"
                    yield Violation(_blame(removers, Property.ROUTING), summary, [bind, publish, *removers])
            continue
        if Flag.MANDATORY in publish.flags:
            # It was not returned, so it was routed to at least one queue.
            possible = {bind.queue: bind for bind in binds if model.is_possible(bind, publish)}
            if not possible:
                summary = f"mandatory #{publish.id} was confirmed and not returned, but no queue was bound"
                removers = [remover for bind in binds for remover in model.removers(bind)]
                yield Violation(Property.ROUTING, summary, [publish, *binds, *removers])
            elif len(possible) == 1:
                certain = possible | certain
        for bind in certain.values():
            yield from _check_retained(model, publish, bind)


def _check_retained(model: Model, publish: Operation, bind: Operation) -> Iterator[Violation]:
    queue = bind.queue
    deliveries = model.deliveries[queue, publish.id]
    if any(delivery.is_acked for delivery in deliveries):
        return
    declare = model.transient.get(queue)
    if declare is not None and (
        Flag.NON_DURABLE not in declare.flags or model.may_be_declared_lost(declare.node, declare.start, inf)
    ):
        return
    removers = model.select(Action.PURGE, Action.DELETE, queue=queue)
    for remover in _not_failed(removers):
        # With if-empty, a delete removes only unacknowledged messages. A get whose reply was lost may hold
        # one.
        may_be_held = bool(deliveries) or any(
            get.outcome is Outcome.UNKNOWN and get.start < remover.end
            for get in model.select(Action.GET, queue=queue)
        )
        if remover.end > publish.start and (Flag.IF_EMPTY not in remover.flags or may_be_held):
            return
    suspects = list(dict.fromkeys(removers + model.removers(bind)))
    cause = _blame(suspects, Property.DURABILITY) if declare is None else _transient_property(model, declare)
    summary = f"confirmed message #{publish.id} is missing from {queue}"
    yield Violation(cause, summary, [bind, publish, *deliveries, *suspects])


def _check_deliveries(model: Model) -> Iterator[Violation]:
    for (queue, message), deliveries in model.deliveries.items():
        if not deliveries:
            continue
        publish = model.publishes.get(message)
        if publish is None or publish.start > deliveries[0].time:
            yield Violation(Property.INVENTED, f"#{message} was delivered but not published", deliveries)
            continue
        evidence: list[Evidence] = [publish, *deliveries]
        if publish.outcome is Outcome.FAIL or Flag.RETURNED in publish.flags:
            yield Violation(
                Property.REFUSED, f"#{message} was rolled back or refused, but delivered", evidence
            )
        # The first delivery can arrive after a redelivery, if its node was paused.
        if sum(not delivery.is_redelivered for delivery in deliveries) > 1:
            yield Violation(Property.INVENTED, f"#{message} was enqueued twice in {queue}", evidence)
        binds = [bind for bind in model.matching_binds(publish) if bind.queue == queue]
        if not any(model.is_possible(bind, publish) for bind in binds):
            failed = [bind for bind in binds if bind.outcome is Outcome.FAIL]
            removers = model.removers(binds[0]) if binds else []
            summary = f"#{message} was routed to {queue}, which was not bound"
            yield Violation(_blame(failed, Property.ROUTING), summary, [*evidence, *binds, *removers])
        readers = model.select(Action.GET, Action.CONSUME, queue=queue)
        for remover in _succeeded(model.select(Action.PURGE, Action.DELETE, queue=queue)):
            # A purge spares unacknowledged messages, which any earlier reader may have held.
            candidates = readers if remover.action is Action.PURGE else [deliveries[-1].request]
            if _latest_effect(publish) < remover.start and all(r.start > remover.end for r in candidates):
                summary = f"#{message} survived {remover.action} of {queue}"
                yield Violation(Property.INVENTED, summary, [*evidence, remover])


def _check_queue_existence(model: Model) -> Iterator[Violation]:
    for read in model.select(Action.PASSIVE):
        if Flag.FINAL not in read.flags or read.queue in model.transient:
            continue
        declares = model.select(Action.DECLARE, queue=read.queue)
        deletes = model.select(Action.DELETE, queue=read.queue)
        evidence = [read, *declares, *deletes]
        if _is_missing(read) and any(model.is_certain(declare, read) for declare in declares):
            failed = [delete for delete in deletes if delete.outcome is Outcome.FAIL]
            yield Violation(_blame(failed, Property.TOPOLOGY), f"{read.queue} has disappeared", evidence)
        if read.outcome is Outcome.OK and not any(model.is_possible(declare, read) for declare in declares):
            failed = [declare for declare in declares if declare.outcome is Outcome.FAIL]
            yield Violation(_blame(failed, Property.TOPOLOGY), f"{read.queue} must not exist", evidence)


def _check_if_empty(model: Model) -> Iterator[Violation]:
    """RabbitMQ's if-empty counts only ready messages."""
    for delete in model.select(Action.DELETE):
        if delete.outcome is not Outcome.FAIL or "not empty" not in delete.reply:
            continue
        publishes = [
            publish
            for publish in _not_failed(model.publishes.values())
            if publish.start < delete.end
            and any(b.queue == delete.queue for b in model.matching_binds(publish))
        ]
        # A fault or a closed connection requeues unacknowledged messages.
        held = [
            delivery
            for publish in publishes
            for delivery in model.deliveries[delete.queue, publish.id]
            if delivery.time <= delete.start
            and delivery.request.connection.closed >= delete.end
            and model.healthy_spans(delivery.time, delete.end) == [(delivery.time, delete.end)]
        ]
        if len({delivery.message for delivery in held}) == len(publishes):
            summary = f"{delete.queue} had no ready message, but if-empty refused to delete it"
            yield Violation(Property.IF_EMPTY, summary, [*publishes, *held, delete])


def _check_exclusive_grants(model: Model) -> Iterator[Violation]:
    """Check exclusive consumers and the owners of exclusive queues."""
    for action in (Action.CONSUME, Action.DECLARE):
        for first, second in permutations(_succeeded(model.select(action)), 2):
            if first.queue != second.queue or first.connection is second.connection or first.end > second.end:
                continue
            if Flag.EXCLUSIVE not in first.flags | second.flags:
                continue
            until = min(first.released, second.released)
            evidence: list[Evidence] = [first, second, first.connection, second.connection]
            if any(b - a > REVALIDATION_LIMIT_S for a, b in model.healthy_spans(second.end, until)):
                summary = f"two clients hold {first.queue} exclusively in a healthy cluster"
                yield Violation(Property.EXCLUSIVITY, summary, evidence)
                continue
            # Only messages that were published after the second grant: older ones may have been in flight.
            deliveries = _deliveries_between(model, (first, second), second.end, until)
            if len({delivery.request for delivery in deliveries}) == 2 and _count_switches(deliveries) > 1:
                summary = f"two exclusive consumers of {first.queue} are served at once"
                yield Violation(Property.EXCLUSIVITY, summary, [*evidence, *deliveries])


def _deliveries_between(
    model: Model, consumers: Sequence[Operation], start: float, end: float
) -> list[Delivery]:
    return [
        delivery
        for delivery in model.history.deliveries
        if delivery.request in consumers
        and delivery.time < end
        and delivery.message in model.publishes
        and model.publishes[delivery.message].start > start
    ]


def _count_switches(deliveries: Sequence[Delivery]) -> int:
    return len(list(groupby(delivery.request for delivery in deliveries))) - 1


def _check_single_active(model: Model) -> Iterator[Violation]:
    """After a fault the active consumer may change, and change back once. Two consumers never alternate."""
    queues = {d.queue for d in model.select(Action.DECLARE) if Flag.SINGLE_ACTIVE in d.flags}
    for queue in sorted(queues):
        for first, second in permutations(_succeeded(model.select(Action.CONSUME, queue=queue)), 2):
            if first.end > second.end:
                continue
            for start, end in model.healthy_spans(second.end, min(first.released, second.released)):
                deliveries = _deliveries_between(model, (first, second), start, end)
                if _count_switches(deliveries) > 2:
                    summary = f"two consumers of the single-active queue {queue} are served at once"
                    yield Violation(Property.EXCLUSIVITY, summary, [first, second, *deliveries])


def _transient_property(model: Model, declare: Operation) -> Property:
    was_paused = any(end > declare.start for _, end in model.pauses(declare.node))
    return Property.PAUSE if was_paused else Property.TRANSIENT


def _check_transient_queues(model: Model) -> Iterator[Violation]:
    """The workload never deletes a transient queue, and only its declaring connection consumes from it."""
    for declare in _succeeded(model.select(Action.DECLARE)):
        if not declare.flags & TRANSIENT_FLAGS:
            continue
        owner = declare.connection
        queue = declare.queue
        consumers = [c for c in model.select(Action.CONSUME, queue=queue) if c.connection is owner]
        outlives_owner = Flag.NON_DURABLE in declare.flags
        # Another node may not know the queue yet, so only these reads prove that it is gone.
        misses = [
            read
            for read in model.select(Action.PASSIVE, Action.CONSUME, queue=queue)
            if _is_missing(read)
            and read.start >= declare.end
            and (read.connection is owner or Flag.FINAL in read.flags)
            and (outlives_owner or read.end <= owner.closed)
        ]
        losses: list[tuple[float, Evidence]] = [(read.end, read) for read in misses]
        losses += [(c.cancelled, c) for c in consumers if Flag.CANCELLED in c.flags]
        if owner.is_closed_by_broker and not outlives_owner:
            losses.append((owner.closed, owner))
        if not losses:
            continue
        time, loss = min(losses, key=lambda loss: loss[0])
        if not model.may_be_declared_lost(declare.node, declare.start, time):
            summary = f"{queue} was removed although {declare.node} stayed in the majority"
            yield Violation(_transient_property(model, declare), summary, [declare, loss, owner])
        for read in misses:
            unaware = [c for c in _succeeded(consumers) if c.released >= read.end]
            if unaware and Flag.FINAL in read.flags:
                summary = f"{queue} is gone, but its consumer was neither cancelled nor disconnected"
                yield Violation(Property.TRANSIENT, summary, [declare, *unaware, read])


def _check_isolation(model: Model) -> Iterator[Violation]:
    for node in model.history.nodes:

        def is_isolated(faults: Faults, node: str = node) -> bool:
            stopped = faults.down | faults.paused
            return node not in stopped and not model.reaches_majority(node, faults, stopped)

        for start, end in model.spans(is_isolated):
            for connection in model.history.connections:
                is_open = max(connection.opened, start + ISOLATION_LIMIT_S) < min(connection.closed, end)
                if connection.node == node and is_open:
                    summary = (
                        f"{node} was isolated from {start:.1f} s to {end:.1f} s and kept a client connected"
                    )
                    yield Violation(Property.ISOLATION, summary, [connection])


def _check_progress(model: Model) -> Iterator[Violation]:
    """With one pair of nodes cut, or with a minority down, every running node serves the probe queue."""
    history = model.history
    if not history.probe_queue:
        return
    publishes = [p for p in model.publishes.values() if not p.exchange and p.key == history.probe_queue]
    for faults, end in model.phases:
        start = faults.start + FAILOVER_LIMIT_S
        is_pair_cut = len({frozenset(link) for link in faults.cuts}) == 1 and not faults.down
        has_majorities = not faults.cuts and all(
            2 * len(group - faults.down) > len(group)
            for group in (set(history.nodes), history.probe_replicas)
        )
        if faults.paused or faults.degraded or end - start < PROGRESS_WINDOW_S:
            continue
        if not is_pair_cut and not has_majorities:
            continue
        for node in sorted(set(history.nodes) - faults.down):
            local = [publish for publish in publishes if publish.node == node]
            progress = {
                "confirm": any(start < publish.end < end for publish in _succeeded(local)),
                "delivery": any(
                    start < d.time < end and (d.request.node, d.request.queue) == (node, history.probe_queue)
                    for d in history.deliveries
                ),
            }
            if missing := [name for name, has_happened in progress.items() if not has_happened]:
                summary = (
                    f"clients of {node} got no {' and no '.join(missing)} from {start:.1f} s to {end:.1f} s"
                )
                evidence = [publish for publish in local if publish.end > start and publish.start < end]
                yield Violation(
                    Property.PAIR_LIVENESS if is_pair_cut else Property.LIVENESS, summary, evidence
                )
