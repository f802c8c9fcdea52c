"""A route trace agrees with the actual routing."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.topology import ResourceKind
from brokers.embedded.engine.core.queue.settings import QueueSettings
from brokers.embedded.engine.core.routing.tracing import Trace, Via, trace, trace_dead_letter
from tests.hypothesis_profiles import scale_examples
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient
from tests.unit.engine.routing.test_routing import bind, bind_exchange, declare, declare_exchange


def trace_route(
    cluster: MetadataReplica, name: str, key: str = "", headers: Mapping[str, object] | None = None
) -> Trace:
    return trace(cluster.metadata.state.vhosts["/"], name, key, lambda: headers or {})


def test_default_exchange_routes_by_queue_name(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q")
    result = trace_route(cluster, "", "q")
    (step,) = result.reached["q"]
    assert step.via == Via.NAME
    assert step.kind == ResourceKind.QUEUE
    assert step.destination == "q"
    assert trace_route(cluster, "", "nobody").dead_ends == ("",)


def test_path_through_exchanges_reports_binding_of_each_step(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    declare(client, "q", "other")
    declare_exchange(client, "in", "topic")
    declare_exchange(client, "out", "direct")
    bind_exchange(client, "in", "out", "orders.#")
    bind(client, "out", "q", "orders.eu")
    bind(client, "out", "other", "orders.us")
    result = trace_route(cluster, "in", "orders.eu")
    assert list(result.reached) == ["q"]
    assert [(s.source, s.destination, s.via, s.routing_key) for s in result.reached["q"]] == [
        ("in", "out", Via.BINDING, "orders.#"),
        ("out", "q", Via.BINDING, "orders.eu"),
    ]
    assert result.dead_ends == ()


def test_trace_reports_the_matching_binding(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q")
    bind(client, "amq.headers", "q", "a", kind="invoice")
    bind(client, "amq.headers", "q", "b", kind="order")
    (step,) = trace_route(cluster, "amq.headers", "x", {"kind": "order"}).reached["q"]
    assert step.routing_key == "b"
    assert step.arguments == {"kind": "order"}


def test_unroutable_message_uses_alternate_exchange(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "lost")
    declare_exchange(client, "e", "direct", **{"alternate-exchange": "amq.fanout"})
    bind(client, "amq.fanout", "lost")
    result = trace_route(cluster, "e", "nothing")
    assert [step.via for step in result.reached["lost"]] == [Via.ALTERNATE, Via.BINDING]
    cluster.commit(
        commands.SetPolicy("/", Policy("ae", "^amq.direct$", "exchanges", 0, {"alternate-exchange": "gone"}))
    )
    unroutable = trace_route(cluster, "amq.direct", "nothing")
    assert unroutable.reached == {}
    assert unroutable.dead_ends == ("gone",)


def test_delayed_message_is_traced_past_the_delay(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q")
    declare_exchange(client, "later", "x-delayed-message", **{"x-delayed-type": "direct"})
    bind(client, "later", "q", "k")
    assert [step.via for step in trace_route(cluster, "later", "k", {"x-delay": 500}).reached["q"]] == [
        Via.DELAY,
        Via.BINDING,
    ]
    assert [step.via for step in trace_route(cluster, "later", "k").reached["q"]] == [Via.BINDING]


def test_dead_letters(cluster: MetadataReplica, client: TopologyClient) -> None:
    declare(client, "q", "dead")
    vhost = cluster.metadata.state.vhosts["/"]

    def dead_letter_route(**overrides: str) -> tuple[list[str], str]:
        result = trace_dead_letter(vhost, "q", QueueSettings(**overrides), "k", dict)  # type: ignore[arg-type]  # texts all
        assert result is not None
        return list(result.trace.reached), result.problem

    assert trace_dead_letter(vhost, "q", QueueSettings(), "k", dict) is None
    assert dead_letter_route(dead_letter_exchange="", dead_letter_key="dead") == (["dead"], "")
    assert dead_letter_route(dead_letter_exchange="") == ([], "unroutable")
    assert dead_letter_route(dead_letter_exchange="", dead_letter_key="q") == (["q"], "cycle")
    assert dead_letter_route(dead_letter_exchange="missing") == ([], "no-exchange")


_names = st.sampled_from(["a", "b", "c"])
_keys = st.sampled_from(["k", "k.l", "*.l", "#", ""])


@pytest.mark.slow
@settings(max_examples=scale_examples(60))
@given(
    types=st.lists(st.sampled_from(["direct", "fanout", "topic", "headers"]), min_size=3, max_size=3),
    alternates=st.dictionaries(_names, _names, max_size=2),
    proxies=st.lists(st.tuples(_names, _names, _keys), max_size=6),
    binds=st.lists(st.tuples(_names, st.sampled_from(["q1", "q2"]), _keys), max_size=6),
    key=st.sampled_from(["k", "k.l", "other"]),
    headers=st.sampled_from([{}, {"n": 1}]),
)
def test_trace_reaches_same_queues_as_routing(
    types: list[str],
    alternates: dict[str, str],
    proxies: list[tuple[str, str, str]],
    binds: list[tuple[str, str, str]],
    key: str,
    headers: dict[str, object],
) -> None:
    cluster = MetadataReplica()
    client = cluster.client()
    declare(client, "q1", "q2")
    for name, type_ in zip("abc", types, strict=True):
        arguments = {"alternate-exchange": alternates[name]} if name in alternates else {}
        declare_exchange(client, name, type_, **arguments)
    for source, destination, binding_key in proxies:
        bind_exchange(client, source, destination, binding_key)
    for source, queue, binding_key in binds:
        bind(client, source, queue, binding_key, n=1)
    result = trace_route(cluster, "a", key, headers)
    assert set(result.reached) == cluster.routed("a", key, headers)
    for queue, path in result.reached.items():
        assert path[0].source == "a"
        assert path[-1].destination == queue
        assert all(step.destination == following.source for step, following in pairwise(path))
