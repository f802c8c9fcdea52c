"""The selection of federation links, their wire format, and their resources on a real metadata state machine."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from brokers.embedded.engine.core.amqp import errors
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.links.definitions import parse_upstream
from brokers.embedded.engine.core.links.hops import ExchangeHop, Location, record_queue_hop
from brokers.embedded.engine.core.links.upstream import MAX_QUEUE_NAME_BYTES, UpstreamExchange, name_queue
from brokers.embedded.engine.core.metadata.parameters import (
    UPSTREAM,
    UPSTREAM_PATTERN,
    UPSTREAM_SET,
    Parameter,
)
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.topology import Exchange, QueueInfo
from brokers.embedded.engine.core.metadata.vhost import VHost
from brokers.embedded.engine.core.routing.router import route
from brokers.embedded.engine.links.federation import find_federation_links
from tests.unit.engine.metadata.support import MetadataReplica

HOP = ExchangeHop("amqp://up", Location("up", "/", "x"), Location("down", "/", "x"), 2, {"down"})


def entry(name: str, vhost: str = "/", **fields: object) -> dict[str, object]:
    return {"cluster-name": name, "vhost": vhost, **fields}


def connect(cluster: MetadataReplica, *keys: str, max_calls: int = 100, has_plugin: bool = True) -> None:
    """Propagate bindings over a connection that fails after ``max_calls`` methods."""
    calls = iter(range(max_calls))

    async def call(method: Any) -> None:
        if next(calls, None) is None:
            raise ConnectionResetError
        if not has_plugin and getattr(method, "type", "").startswith("x-") and not method.passive:
            raise errors.unknown_exchange_type(method.type)
        if isinstance(reply := cluster.client().call(m.decode_method(m.encode(method))), errors.AmqpError):
            raise reply

    upstream = UpstreamExchange(call, HOP, parse_upstream({"uri": "amqp://", "max-hops": 2}), "link")
    with suppress(ConnectionResetError):
        asyncio.run(upstream.declare(Exchange("/", "x", "direct")))
        asyncio.run(upstream.rebuild({(key, ""): {} for key in keys}))


def is_routed(cluster: MetadataReplica, key: str, headers: dict[str, object] | None = None) -> bool:
    return bool(route(cluster.metadata.state.vhosts["/"], "x", key, lambda: headers or {}))


@pytest.mark.parametrize("has_plugin", [True, False])
@pytest.mark.parametrize("max_calls", range(4, 17))
def test_interrupted_rebuilds_leave_no_gap_and_no_stale_binding(max_calls: int, has_plugin: bool) -> None:
    cluster = MetadataReplica()
    connect(cluster, "kept", has_plugin=has_plugin)
    for number, limit in enumerate((max_calls, 8, max_calls, 8, 100)):
        connect(cluster, str(number), "kept", max_calls=limit, has_plugin=has_plugin)
        assert is_routed(cluster, "kept")
    assert [key for key in "01234" if is_routed(cluster, key)] == ["4"]


@pytest.mark.parametrize(
    ("path", "is_forwarded"),
    [
        ("malformed", True),
        ([7], True),
        ([entry("other")], True),
        ([entry("down", "other")], True),
        ([entry("down")], False),
        ([entry("a"), entry("b")], False),
    ],
)
def test_both_ends_stop_loops_and_limit_hops(path: object, is_forwarded: bool) -> None:
    cluster = MetadataReplica()
    headers = {"x-received-from": path}
    connect(cluster, "key")
    assert is_routed(cluster, "key", headers) == is_forwarded
    assert bool(HOP.forward_header(encode_header(BasicProperties(headers=headers), 0), False)) == is_forwarded


@pytest.mark.parametrize(
    ("path", "hops"),
    [
        ("malformed", 2),
        ([entry("a", hops=9)], 2),
        ([entry("a", hops=2)], 1),
        ([entry("a", hops=1)], None),
        ([entry("a", hops=8), entry("up", hops=9)], None),
    ],
)
def test_binding_propagates_as_far_as_messages(path: object, hops: int | None) -> None:
    arguments: Any = HOP.propagate_binding({"x-bound-from": path}, "A")
    assert (arguments and arguments["x-bound-from"][0]["hops"]) == hops


def test_repeated_visits_do_not_grow_the_header() -> None:
    header = encode_header(BasicProperties(), 0)
    for uri in "ababa":
        header = record_queue_hop(header, uri, "jobs", ("", uri), False)
    headers: Any = decode_properties(header).headers
    assert [(hop["uri"], hop["visit-count"]) for hop in headers["x-received-from"]] == [("a", 3), ("b", 2)]


def test_long_queue_names_stay_distinct() -> None:
    upstream = Location("up", "/", "é" * 127)
    names = {name_queue(upstream, Location("down", vhost, "x")) for vhost in "ab"}
    assert [len(name.encode()) <= MAX_QUEUE_NAME_BYTES for name in names] == [True, True]


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ({UPSTREAM: "east"}, ["east x", "east q"]),
        ({UPSTREAM: "missing"}, []),
        ({UPSTREAM_PATTERN: "^w"}, ["west x", "west q"]),
        ({UPSTREAM_SET: "all"}, ["east x", "west x", "east q", "west q"]),
        ({UPSTREAM_SET: "set"}, ["east other", "east q"]),
    ],
)
def test_policy_selects_links(definition: dict[str, object], expected: list[str]) -> None:
    vhost = VHost("/")
    for name in ("east", "west"):
        vhost.add_parameter(Parameter("/", UPSTREAM, name, {"uri": f"amqp://{name}"}))
    members = [{"upstream": "east", "exchange": "other"}, {"upstream": "missing"}]
    vhost.add_parameter(Parameter("/", UPSTREAM_SET, "set", members))
    vhost.add_exchange(Exchange("/", "x", "topic"))
    vhost.add_exchange(Exchange("/", "internal", "topic", internal=True))
    vhost.add_queue(QueueInfo("/", "q", True, False, None, {}, 1))
    vhost.add_queue(QueueInfo("/", "link", True, False, None, {"x-internal-purpose": "federation"}, 2))
    vhost.add_queue(QueueInfo("/", "stream", True, False, None, {}, 3, type="stream"))
    vhost.set_policies({"all": Policy("all", ".*", definition=definition)}, {})
    rows = [spec.row for spec in find_federation_links(vhost) if spec]
    assert [f"{row.name} {row.source.exchange or row.source.queue}" for row in rows] == expected
