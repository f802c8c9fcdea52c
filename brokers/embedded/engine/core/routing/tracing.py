"""Trace a message's route step by step. ``router`` computes only the destinations."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from brokers.embedded.engine.core.messages.table_values import Arguments
from brokers.embedded.engine.core.metadata.topology import (
    DEFAULT_EXCHANGE,
    Binding,
    Destination,
    ResourceKind,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.routing.budget import MAX_STEPS, WorkBudget
from brokers.embedded.engine.core.routing.delayed import get_delay_ms
from brokers.embedded.engine.core.routing.router import EXCHANGE_STEPS, get_alternate_exchange
from brokers.embedded.engine.core.routing.tables import Headers, create_table

MAX_TRACE_STEPS = 2 * MAX_STEPS
"""The work limit for tracing a route.

A trace also finds the binding behind each destination, which routing does not.
"""
BINDING_STEPS = 8
"""The cost of building a table for one binding, in addition to the size of its key and arguments."""


class Via(StrEnum):
    """The reason for a hop from an exchange to a destination."""

    BINDING = "binding"
    NAME = "name"
    """The default exchange: the routing key is the queue's name."""
    ALTERNATE = "alternate"
    """No binding matched, so the message goes to the alternate exchange."""
    DELAY = "delay"
    """The message is held in a delayed exchange before it is routed."""
    RANDOM = "random"
    """The message takes only one of the exchange's hops, chosen at random."""


@dataclass(frozen=True, slots=True)
class RoutingStep:
    """One hop of a route. ``routing_key`` and ``arguments`` are those of the binding."""

    source: str
    kind: ResourceKind
    destination: str
    via: Via
    routing_key: str = ""
    arguments: Arguments = field(default_factory=dict, hash=False)


@dataclass(frozen=True, slots=True)
class Trace:
    """The result of tracing a route.

    ``reached`` maps each destination queue to one path. ``steps`` lists all hops in order. ``dead_ends``
    lists the exchanges that are missing or have no matching binding.
    """

    reached: Mapping[str, tuple[RoutingStep, ...]]
    steps: tuple[RoutingStep, ...]
    dead_ends: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DeadLetterTrace:
    """The route of a message dead-lettered from ``queue``. ``problem`` is why it would be dropped, or empty."""

    queue: str
    exchange: str
    routing_key: str
    trace: Trace
    problem: str


def trace(
    vhost: VHost,
    exchange: str,
    routing_key: str,
    headers: Headers,
    extra_keys: Sequence[str] = (),
    budget: WorkBudget | None = None,
) -> Trace:
    """Trace a message published to ``exchange``, like ``router.route`` but continuing past delays.

    All queues that a local random exchange may choose are reported.

    Raises:
        KeyError: If the exchange does not exist.
        WorkLimitExceeded: If ``budget`` (by default a new one) is exhausted.
    """
    budget = budget or WorkBudget(MAX_TRACE_STEPS)
    if exchange != DEFAULT_EXCHANGE:
        vhost.exchanges[exchange]
    keys = (routing_key, *extra_keys)
    paths: dict[str, tuple[RoutingStep, ...]] = {exchange: ()}
    reached: dict[str, tuple[RoutingStep, ...]] = {}
    steps: list[RoutingStep] = []
    dead_ends: list[str] = []
    pending = [exchange]
    while pending:
        name = pending.pop(0)
        path = paths[name]
        if name in vhost.delay_queues and get_delay_ms(headers()):
            delay_step = RoutingStep(name, ResourceKind.EXCHANGE, name, Via.DELAY)
            steps.append(delay_step)
            path += (delay_step,)
        next_steps = _next_steps(vhost, name, keys, headers, budget)
        budget.spend(
            EXCHANGE_STEPS + len(next_steps) * (1 + len(path))
        )  # each destination gets a copy of the path
        if not next_steps:
            dead_ends.append(name)
        for step in next_steps:
            steps.append(step)
            if step.kind is ResourceKind.QUEUE:
                reached.setdefault(step.destination, (*path, step))
            elif step.destination not in paths:
                paths[step.destination] = (*path, step)
                if step.destination == DEFAULT_EXCHANGE or step.destination in vhost.exchanges:
                    pending.append(step.destination)
                else:
                    dead_ends.append(step.destination)
    return Trace(reached, tuple(steps), tuple(dead_ends))


def trace_dead_letter(
    vhost: VHost,
    queue: str,
    settings: QueueSettings,
    routing_key: str,
    headers: Headers,
    budget: WorkBudget | None = None,
) -> DeadLetterTrace | None:
    """Trace a message with ``routing_key`` that is dead-lettered from ``queue``.

    Return None if the queue has no dead-letter exchange.
    """
    exchange = settings.dead_letter_exchange
    if exchange is None:
        return None
    key = routing_key if settings.dead_letter_key is None else settings.dead_letter_key
    if exchange != DEFAULT_EXCHANGE and exchange not in vhost.exchanges:
        empty_trace = Trace({}, (), (exchange,))
        return DeadLetterTrace(queue, exchange, key, empty_trace, "no-exchange")
    result = trace(vhost, exchange, key, headers, budget=budget)
    problem = ""
    if not result.reached:
        problem = "unroutable"
    elif set(result.reached) == {queue} and all(step.via is not Via.DELAY for step in result.reached[queue]):
        problem = "cycle"
    return DeadLetterTrace(queue, exchange, key, result, problem)


def _next_steps(
    vhost: VHost, exchange: str, keys: Sequence[str], headers: Headers, budget: WorkBudget
) -> list[RoutingStep]:
    """Return one step for each destination of a message at ``exchange``."""
    if exchange == DEFAULT_EXCHANGE:
        return [
            RoutingStep(exchange, ResourceKind.QUEUE, key, Via.NAME, key)
            for key in dict.fromkeys(keys)
            if key in vhost.queues
        ]
    table = vhost.tables[exchange]
    matched = table.match(keys, headers, budget)
    if matched:
        bindings = _find_matching_bindings(vhost, exchange, keys, headers, matched, budget)
        via = Via.RANDOM if exchange in vhost.random_exchanges else Via.BINDING
        return [_binding_step(bindings[target], via) for target in matched if target in bindings]
    alternate = get_alternate_exchange(vhost, vhost.exchanges[exchange], budget)
    return (
        [] if alternate is None else [RoutingStep(exchange, ResourceKind.EXCHANGE, alternate, Via.ALTERNATE)]
    )


def _find_matching_bindings(
    vhost: VHost,
    exchange: str,
    keys: Sequence[str],
    headers: Headers,
    matched: Collection[Destination],
    budget: WorkBudget,
) -> dict[tuple[ResourceKind, str], Binding]:
    """Return one matching binding for each destination in ``matched``."""
    info = vhost.exchanges[exchange]
    bindings: dict[tuple[ResourceKind, str], Binding] = {}
    for target in matched:
        for binding in vhost.bindings_to(target):
            budget.spend(1)
            if binding.source != exchange:
                continue
            size = len(repr(binding.arguments)) if binding.arguments else 0
            budget.spend(BINDING_STEPS + binding.routing_key.count(".") + size // 16)
            single_binding_table = create_table(info.type, info.arguments)
            single_binding_table.add(binding)
            if single_binding_table.match(keys, headers, budget):
                bindings[target] = binding
                break
    return bindings


def _binding_step(binding: Binding, via: Via) -> RoutingStep:
    return RoutingStep(
        binding.source,
        binding.kind,
        binding.destination,
        via,
        binding.routing_key,
        binding.arguments,
    )
