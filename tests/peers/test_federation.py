"""Runs the same federation scenarios with this broker and with RabbitMQ in each role."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from urllib.parse import quote

import pytest

from brokers.embedded.engine.control.api import ListLinks
from tests.cluster.chaos_links import Network
from tests.cluster.clients import count, get
from tests.cluster.federation import Site
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

MakeSite = Callable[[str], Site]
Pair = tuple[Site, Site]
OURS = "ours"
RABBITMQ = "rabbitmq"
ROLES = {"embedded": (OURS, OURS), "from-rabbitmq": (RABBITMQ, OURS), "to-rabbitmq": (OURS, RABBITMQ)}
our_downstream = pytest.mark.parametrize("pair", ["embedded", "from-rabbitmq"], indirect=True)


@pytest.fixture
def make_site(request: pytest.FixtureRequest) -> Iterator[MakeSite]:
    """A function that creates a virtual host on one kind of broker."""
    with ExitStack() as stack:

        def make(kind: str) -> Site:
            if kind == OURS:
                cluster = request.getfixturevalue("nodes")
                api = stack.enter_context(management_api(cluster))
                port = cluster.node("node1").amqp
            else:
                rabbit = request.getfixturevalue("rabbit")
                api = stack.enter_context(rabbit.open_api())
                port = rabbit.ports[0]
            site = Site(api, port, uuid.uuid4().hex).create()
            stack.callback(api.delete, f"users/{site.vhost}")
            stack.callback(api.delete, f"vhosts/{site.vhost}")
            return stack.enter_context(closing(site))

        yield make


@pytest.fixture(params=ROLES)
def pair(make_site: MakeSite, request: pytest.FixtureRequest) -> Pair:
    """An upstream and a downstream that are not linked yet."""
    upstream, downstream = map(make_site, ROLES[request.param])
    return upstream, downstream


def test_messages_follow_the_downstream_bindings(pair: Pair) -> None:
    upstream, downstream = pair
    downstream.bind("a.*")
    downstream.federate(upstream)
    upstream.wait_for_bindings("a.*")
    downstream.channel.exchange_bind("amq.fanout", "events", "a.*")
    downstream.channel.exchange_bind("amq.fanout", "events", "b")
    downstream.channel.queue_bind("inbox", "amq.fanout")
    downstream.channel.queue_unbind("inbox", "events", "a.*")
    downstream.bind("c")
    upstream.wait_for_bindings("a.*", "b", "c")
    upstream.publish("a.1", "unbound", "b")
    assert downstream.receive(2) == ["a.1", "b"]

    upstream.publish("c", user_id="guest", app_id="shop", headers={"size": 1})
    method, properties, _ = get(downstream.channel, "inbox")
    assert method.exchange == "events"
    assert method.routing_key == "c"
    assert properties.user_id is None
    assert properties.app_id == "shop"
    assert properties.headers["size"] == 1
    assert properties.headers["x-received-from"] == [
        {
            "uri": f"amqp://127.0.0.1:{upstream.port}/{upstream.vhost}",
            "exchange": "events",
            "redelivered": False,
            "cluster-name": upstream.cluster_name,
            "vhost": upstream.vhost,
        }
    ]
    name = f"federation: events -> {downstream.cluster_name}:{downstream.vhost}:events"
    assert upstream.wait_for_queue() == name
    link = downstream.wait_for_link()
    assert link["type"] == "exchange"
    assert link["exchange"] == "events"
    assert link["upstream_exchange"] == "events"

    downstream.channel.exchange_unbind("amq.fanout", "events", "a.*")
    upstream.wait_for_bindings("b", "c")


@pytest.mark.parametrize(
    "kinds",
    [(OURS, OURS, OURS), (OURS, RABBITMQ, OURS), (RABBITMQ, OURS, RABBITMQ)],
    ids=["embedded", "one-rabbitmq", "two-rabbitmq"],
)
@pytest.mark.parametrize(("upstream_count", "max_hops"), [(1, 5), (2, 1)], ids=["ring", "mesh"])
def test_every_site_gets_one_copy(
    make_site: MakeSite, kinds: tuple[str, ...], upstream_count: int, max_hops: int
) -> None:
    sites = [make_site(kind) for kind in kinds]
    for index, site in enumerate(sites):
        site.bind("#")
        site.federate(*(sites[index - 1 - offset] for offset in range(upstream_count)), max_hops=max_hops)
    for site in sites:
        site.wait_for_bindings("#", "#")
    # A surplus copy would arrive ahead of a later message.
    for number, origin in enumerate(sites * 2):
        origin.publish(str(number))
        assert [site.receive(1) for site in sites] == [[str(number)]] * 3


def test_queue_pulls_only_for_local_consumers(pair: Pair) -> None:
    upstream, downstream = pair
    downstream.federate(upstream, pattern="^inbox$", prefetch_count=2)
    upstream.federate(downstream, pattern="^inbox$", prefetch_count=2)
    downstream.wait_for_link()
    upstream.wait_for_link()
    upstream.bind("#")
    keys = [str(number) for number in range(60)]
    upstream.publish(*keys, headers={"CC": ["other"]})
    until(lambda: count(upstream.channel, "inbox") == len(keys), "all messages wait upstream")

    downstream.channel.basic_qos(prefetch_count=1)
    deliveries = downstream.channel.consume("inbox", inactivity_timeout=WAIT_TIMEOUT_S)
    for key in keys:
        method, properties, body = next(deliveries)
        headers = properties.headers
        assert body.decode() == key
        assert method.exchange == ""
        assert method.routing_key == "inbox"
        assert headers["x-original-exchange"] == "events"
        assert headers["x-original-routing-key"] == key
        assert headers["x-original-cc"] == ["other"]
        assert headers.get("CC") is None
        assert [(hop["queue"], hop["visit-count"]) for hop in headers["x-received-from"]] == [("inbox", 1)]
        if key == keys[0]:
            upstream.wait_for_consumers(0)
            assert count(upstream.channel, "inbox") > 0
        downstream.channel.basic_ack(method.delivery_tag)

    upstream.wait_for_consumers(1)
    received: list[object] = []
    upstream.channel.basic_consume("inbox", lambda *delivery: received.append(delivery), auto_ack=True)
    upstream.publish("a", "b", "c", "d")
    until(
        lambda: upstream.channel.connection.process_data_events() or len(received) == 4,
        "the upstream's own consumer takes precedence",
    )


def test_cut_link_catches_up_with_messages_and_bindings(pair: Pair) -> None:
    upstream, downstream = pair
    with Network() as network:
        port = network.add_proxy("downstream", "upstream", upstream.port)
        downstream.bind("kept.*", "stale")
        downstream.federate(upstream, uri=upstream.uri(port))
        upstream.wait_for_bindings("kept.*", "stale")
        downstream.wait_for_link()
        network.pairs[0].cut = True
        network.sever(network.pairs[0])
        upstream.wait_for_consumers(0, upstream.wait_for_queue())
        upstream.publish("kept.1", "stale", "kept.2")
        downstream.channel.queue_unbind("inbox", "events", "stale")
        added = [f"new.{number}" for number in range(120)]
        downstream.bind(*added)
        network.heal()
        assert downstream.receive(2) == ["kept.1", "kept.2"]
        upstream.wait_for_bindings("kept.*", *added)


@our_downstream
@pytest.mark.parametrize("lost", ["binding", "queue binding", "exchange", "queue"])
def test_upstream_resource_is_restored(pair: Pair, nodes: Cluster, lost: str) -> None:
    upstream, downstream = pair
    downstream.bind("a")
    downstream.federate(upstream)
    downstream.wait_for_link()
    (binding,) = upstream.wait_for_bindings("a")
    queue = upstream.wait_for_queue()
    if lost == "binding":
        target = f"{quote(binding['destination'], safe='')}/{quote(binding['properties_key'], safe='')}"
        response = upstream.api.delete(f"bindings/{upstream.vhost}/e/events/e/{target}")
        is_embedded = upstream.port == downstream.port
        assert response.status_code == (400 if is_embedded else 204)
    elif lost == "queue binding":
        upstream.channel.queue_unbind(queue, binding["destination"], "")
    elif lost == "exchange":
        upstream.channel.exchange_delete("events")
    else:
        upstream.channel.queue_delete(queue)
    upstream.wait_for_bindings("a")
    upstream.publish("a")
    assert downstream.receive(1) == ["a"]
    [row] = [row for row in nodes.control.send(ListLinks()) if row.vhost == downstream.vhost]
    assert ("are not copied" in row.error) == (lost != "binding"), row.error


@our_downstream
@pytest.mark.parametrize("mode", ["all", "all-with-x"])
def test_headers_exchange(pair: Pair, mode: str) -> None:
    upstream, downstream = pair
    for site in pair:
        site.channel.exchange_delete("events")
    downstream.channel.exchange_declare("events", "headers", durable=True)
    downstream.channel.queue_bind("inbox", "events", "", {"x-match": mode, "size": 1, "x-color": "red"})
    downstream.federate(upstream, queue_type="quorum")
    upstream.wait_for_bindings("")
    for key, size, color in (("large", 2, "red"), ("blue", 1, "blue"), ("red", 1, "red")):
        upstream.publish(key, headers={"size": size, "x-color": color})
    assert downstream.receive(1) == ["blue" if mode == "all" else "red"]


@our_downstream
def test_new_link_does_not_share_the_queue_of_a_broker_with_the_same_name(pair: Pair) -> None:
    upstream, downstream = pair
    queue = f"federation: events -> {downstream.cluster_name}:{downstream.vhost}:events"
    upstream.channel.queue_declare(queue, durable=True)
    tag = upstream.channel.basic_consume(queue, lambda *_delivery: None)
    downstream.federate(upstream)
    [link] = until(lambda: [row for row in downstream.links() if row.get("error")], "the link has failed")
    assert "another broker named" in link["error"]
    upstream.channel.basic_cancel(tag)
    restart = f"federation-links/vhost/{downstream.vhost}/{link['id']}/{link['node']}/restart"
    downstream.api.delete(restart).raise_for_status()
    downstream.wait_for_link()


@our_downstream
def test_upstream_queue_is_deleted_only_with_its_link(pair: Pair) -> None:
    upstream, downstream = pair
    downstream.put(
        "policies", "full", pattern="^inbox$", definition={"max-length": 1, "overflow": "reject-publish"}
    )
    downstream.bind("#")
    downstream.federate(upstream, prefetch_count=1)
    upstream.wait_for_bindings("#")
    upstream.publish("a", "b", "c")
    link = downstream.links()[0]
    restart = f"federation-links/vhost/{downstream.vhost}/{link['id']}/{link['node']}/restart"
    downstream.api.delete(restart).raise_for_status()
    downstream.federate(upstream, max_hops=2, message_ttl=3_600_000)
    downstream.api.delete(f"policies/{downstream.vhost}/full").raise_for_status()
    downstream.receive_all({"a", "b", "c"})

    downstream.api.delete(f"policies/{downstream.vhost}/federate").raise_for_status()
    until(lambda: not upstream.link_queues() and not downstream.links(), "the link is cleaned up")
    upstream.wait_for_bindings()
