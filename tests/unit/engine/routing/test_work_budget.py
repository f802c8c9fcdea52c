"""Routing and pattern matching stop at the work budget; large ordinary topologies stay within it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import product

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import WorkLimitExceeded
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.authorization import UserAuthorizer
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import (
    Binding,
    Exchange,
    QueueInfo,
    ResourceKind,
    TopicPermission,
)
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.budget import WorkBudget
from brokers.embedded.engine.core.routing.patterns import matches
from brokers.embedded.engine.core.routing.router import MAX_SENDER_ROUTES, dead_letter_targets, route
from brokers.embedded.engine.core.routing.tracing import trace
from brokers.text.patterns.regex import compile_stored
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient
from tests.unit.engine.step_counter import count_instructions

SMALL_BUDGET = 5_000
MAX_INSTRUCTIONS_PER_STEP = 150
CC_KEYS = [str(number) for number in range(MAX_SENDER_ROUTES)]
LONG_KEY = ".".join("a" * 120)
EXPENSIVE_PATTERN = "^(?=(?:(?=(?:(?=(a+)+!)a)+!)a)+!)"

Arguments = Mapping[str, object]
Operation = Callable[[WorkBudget], object]


def vhost_with(
    type_: str, bindings: Iterable[tuple[str, Arguments]], arguments: Arguments | None = None
) -> VHost:
    """Return a vhost with exchange ``x`` and one queue for each (binding key, binding arguments)."""
    vhost = VHost("/")
    vhost.add_exchange(Exchange("/", "x", type_, arguments=dict(arguments or {})))
    for number, (key, binding_arguments) in enumerate(bindings):
        vhost.add_queue(QueueInfo("/", f"q{number}", True, False, None, {}, number, (1,)))
        vhost.bind(Binding("/", "x", ResourceKind.QUEUE, f"q{number}", key, dict(binding_arguments)))
    return vhost


def add_exchanges(vhost: VHost, type_: str, count: int, key: str = "") -> None:
    """Bind ``count`` exchanges to ``x``, each with one binding back to ``x``."""
    for number in range(count):
        vhost.add_exchange(Exchange("/", f"e{number}", type_))
        vhost.bind(Binding("/", "x", ResourceKind.EXCHANGE, f"e{number}", ""))
        vhost.bind(Binding("/", f"e{number}", ResourceKind.EXCHANGE, "x", key))


def wildcard_bindings() -> Operation:
    vhost = vhost_with("topic", ((".".join(["#", *words, "z"]), {}) for words in product("a*", repeat=9)))
    return lambda budget: route(vhost, "x", LONG_KEY, dict, budget=budget)


def topic_with_cc_keys() -> Operation:
    vhost = vhost_with("topic", [("#.z", {})])
    return lambda budget: route(vhost, "x", "", dict, [f"{key}.{LONG_KEY}" for key in CC_KEYS], budget)


def header_bindings() -> Operation:
    common = {f"h{number}": 1 for number in range(100)}
    vhost = vhost_with("headers", (("", {"x-match": "any", "n": number} | common) for number in range(100)))
    return lambda budget: route(vhost, "x", "", lambda: common, budget=budget)


def many_headers_exchanges() -> Operation:
    vhost = vhost_with("fanout", [])
    add_exchanges(vhost, "headers", 200)
    headers = dict.fromkeys(CC_KEYS, 1)
    return lambda budget: route(vhost, "x", "", lambda: headers, budget=budget)


def many_direct_exchanges() -> Operation:
    vhost = vhost_with("fanout", [])
    add_exchanges(vhost, "direct", 200, "other")
    return lambda budget: route(vhost, "x", "", dict, CC_KEYS, budget)


def consistent_hash() -> Operation:
    vhost = vhost_with("x-consistent-hash", [("1", {})] * 200)
    return lambda budget: route(vhost, "x", "", dict, CC_KEYS, budget)


def delayed_topic() -> Operation:
    vhost = vhost_with("x-delayed-message", [("#.z", {})], {"x-delayed-type": "topic"})
    return lambda budget: route(vhost, "x", "", dict, [f"{key}.{LONG_KEY}" for key in CC_KEYS], budget)


def alternate_exchange_chain() -> Operation:
    vhost = VHost("/")
    for number in range(5_000):
        vhost.add_exchange(
            Exchange("/", f"e{number}", "fanout", arguments={"alternate-exchange": f"e{number + 1}"})
        )
    return lambda budget: route(vhost, "e0", "", dict, budget=budget)


def alternate_exchange_policies() -> Operation:
    vhost = vhost_with("fanout", [])
    add_exchanges(vhost, "direct", 200, "other")
    vhost.policies = {key: Policy(key, "^other") for key in CC_KEYS[:200]}
    return lambda budget: route(vhost, "x", "", dict, budget=budget)


def topic_permissions() -> Operation:
    allowed = UserAuthorizer("user", "/", None, {"x": TopicPermission(".*a.*", "")})

    def check(budget: WorkBudget) -> None:
        for key in CC_KEYS:
            allowed.check_topic("write", "x", key + LONG_KEY, budget)

    return check


def nested_lookahead() -> Operation:
    return lambda budget: [
        matches(compile_stored(EXPENSIVE_PATTERN), "a" * 250 + "!", budget) for _ in CC_KEYS
    ]


def traced_chain() -> Operation:
    vhost = VHost("/")
    for number in range(2_000):
        vhost.add_exchange(
            Exchange("/", f"e{number}", "fanout", arguments={"alternate-exchange": f"e{number + 1}"})
        )
    return lambda budget: trace(vhost, "e0", "", dict, budget=budget)


EXPENSIVE_OPERATIONS = [
    wildcard_bindings,
    topic_with_cc_keys,
    header_bindings,
    many_headers_exchanges,
    many_direct_exchanges,
    consistent_hash,
    delayed_topic,
    alternate_exchange_chain,
    alternate_exchange_policies,
    topic_permissions,
    nested_lookahead,
    traced_chain,
]


@pytest.mark.slow
@pytest.mark.parametrize("prepare", EXPENSIVE_OPERATIONS)
def test_the_budget_bounds_the_instructions_executed(prepare: Callable[[], Operation]) -> None:
    operation = prepare()

    def run() -> None:
        with pytest.raises(WorkLimitExceeded) as raised:
            operation(WorkBudget(SMALL_BUDGET))
        assert raised.value.code == 406
        assert raised.value.scope == "channel"

    assert count_instructions(run) < SMALL_BUDGET * MAX_INSTRUCTIONS_PER_STEP


@pytest.mark.slow
@pytest.mark.parametrize(
    ("type_", "key", "arguments", "reached"),
    [
        ("fanout", "", {}, 10_000),
        ("direct", "eu.orders.7", {}, 10_000),
        ("direct", "eu.orders.{}", {}, 1),
        ("topic", "#", {}, 10_000),
        ("topic", "*.orders.#", {}, 10_000),
        ("topic", "#.{}.#", {}, 1),
        ("headers", "", {"kind": "order", "region": "eu"}, 10_000),
        ("x-consistent-hash", "1", {}, 1),
    ],
)
def test_ten_thousand_bindings_are_within_the_budget(
    type_: str, key: str, arguments: Arguments, reached: int
) -> None:
    vhost = vhost_with(type_, ((key.format(number), arguments) for number in range(10_000)))
    assert len(route(vhost, "x", "eu.orders.7", lambda: arguments)) == reached
    assert len(trace(vhost, "x", "eu.orders.7", lambda: arguments).reached) == reached


def test_cc_keys_that_match_the_same_bindings_are_within_the_budget() -> None:
    vhost = vhost_with("topic", [("#", {})] * 10_000)
    assert len(route(vhost, "x", "", dict, CC_KEYS)) == 10_000


def test_dead_letter_targets_fall_back_to_all_candidates() -> None:
    vhost = vhost_with("topic", ((".".join(["#", *words, "z"]), {}) for words in product("a*", repeat=11)))
    assert len(dead_letter_targets(vhost, "x", LONG_KEY)) == 2**11


@pytest.mark.parametrize("type_", ["topic", "x-delayed-message"])
def test_a_topic_binding_key_has_at_most_two_hash_wildcards(client: TopologyClient, type_: str) -> None:
    client.ok(m.ExchangeDeclare(exchange="x", type=type_, arguments={"x-delayed-type": "topic"}))
    client.ok(m.QueueDeclare(queue="q"))
    client.ok(m.QueueBind(queue="q", exchange="x", routing_key="#.a#.##.*.#"))
    client.ok(m.QueueBind(queue="q", exchange="x", routing_key="#.#.*.#.a.#"))
    client.ok(m.QueueBind(queue="q", exchange="amq.direct", routing_key="#.a.#.b.#"))
    error = (
        "406 PRECONDITION_FAILED - Topic binding key '#.a.#.b.#' uses 3 '#' wildcards, at most 2 are allowed"
    )
    assert client.refused(m.QueueBind(queue="q", exchange="x", routing_key="#.a.#.b.#")) == error
    assert (
        client.refused(m.ExchangeBind(destination="amq.direct", source="x", routing_key="#.a.#.b.#")) == error
    )


def test_a_stored_binding_with_more_hash_wildcards_still_works(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    key = ".".join([*"#*" * 5, *"#" * 100, "z"])
    client.ok(m.QueueDeclare(queue="q"))
    binding = Binding("/", "amq.topic", ResourceKind.QUEUE, "q", key)
    assert cluster.commit(commands.Bind(binding, "")).error is None
    restored = Metadata()
    restored.restore(cluster.metadata.snapshot())
    queues = route(
        restored.state.vhosts["/"], "amq.topic", f"{LONG_KEY}.z", dict, budget=WorkBudget(SMALL_BUDGET)
    )
    assert [queue.name for queue in queues] == ["q"]
    client.ok(m.QueueUnbind(queue="q", exchange="amq.topic", routing_key=key))
    assert cluster.routed("amq.topic", f"{LONG_KEY}.z") == set()
