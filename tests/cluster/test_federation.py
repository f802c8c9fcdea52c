"""Federation between embedded clusters. tests/peers/test_federation.py has the scenarios shared with RabbitMQ."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from urllib.parse import quote

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.metadata.parameters import UPSTREAM
from brokers.embedded.engine.links.supervisor import MAX_IDLE_LINKS
from mqconsole.paths import SOURCE_ROOT
from tests.cluster.clients import channel_on, get
from tests.cluster.ctl.runner import Ctl
from tests.cluster.federation import Site
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.cluster.standby.test_review import follow, status, wait_for_round
from tests.timeouts import WAIT_TIMEOUT_S, until

MakeCluster = Callable[..., Cluster]
OpenSite = Callable[..., Site]


@pytest.fixture
def open_site(make_cluster: MakeCluster) -> Iterator[OpenSite]:
    """A function that connects to a virtual host. It depends on ``make_cluster`` to be torn down first."""
    with ExitStack() as stack:

        def open_(cluster: Cluster, vhost: str = "shop", node: str = "node1") -> Site:
            client = stack.enter_context(management_api(cluster, node))
            return stack.enter_context(closing(Site(client, cluster.node(node).amqp, vhost)))

        yield open_


def wait_for_states(cluster: Cluster, *states: str) -> None:
    cluster.wait_for(
        lambda: sorted(row.state for row in cluster.control.send(api.ListLinks())) == sorted(states),
        f"the links are {states}",
    )


def test_documented_commands(cluster: Cluster) -> None:
    page = (SOURCE_ROOT / "docs/guides/federation.md").read_text(encoding="utf-8")
    for line in re.findall(r"^ *mqconsole ctl (.+)$", page, re.MULTILINE):
        Ctl(cluster.config.home)(line)
    Ctl(cluster.config.home)("set_permissions -p factory guest .* .* .*")
    with channel_on(cluster, "node2") as local, channel_on(cluster, "node3", vhost="factory") as factory:
        local.queue_declare("jobs", durable=True)
        wait_for_states(cluster, "running", "running")
        factory.basic_publish("", "jobs", b"job")
        assert next(local.consume("jobs", inactivity_timeout=WAIT_TIMEOUT_S))[2] == b"job"


def test_the_binding_of_a_link_is_removed_only_on_the_downstream(
    cluster: Cluster, open_site: OpenSite
) -> None:
    upstream = open_site(cluster, "up").create()
    downstream = open_site(cluster, "down").create()
    downstream.bind("a")
    downstream.federate(upstream, reconnect_delay=3600)
    [binding] = upstream.wait_for_bindings("a")
    target = f"{quote(binding['destination'], safe='')}/{quote(binding['properties_key'], safe='')}"
    response = upstream.api.delete(f"bindings/up/e/events/e/{target}")
    assert response.status_code == 400
    assert "belongs to a federation link" in response.text
    upstream.publish("a")
    assert downstream.receive(1) == ["a"]
    downstream.channel.queue_unbind("inbox", "events", "a")
    upstream.wait_for_bindings()


def test_edit_of_the_exchange_keeps_the_backlog(cluster: Cluster, open_site: OpenSite) -> None:
    upstream = open_site(cluster, "up").create()
    downstream = open_site(cluster, "down").create()
    downstream.bind("#")
    downstream.federate(upstream)
    downstream.wait_for_link()
    queue = upstream.wait_for_queue()
    upstream.wait_for_bindings("#")
    cluster.control.send(api.PauseLink(vhost="down", component=UPSTREAM, name="up", on=True))
    upstream.wait_for_consumers(0, queue)
    upstream.publish("a")
    downstream.federate(upstream, exchange="other")
    upstream.wait_for_bindings()
    assert upstream.channel.queue_declare(queue, passive=True).method.message_count == 1
    downstream.federate(upstream)
    cluster.control.send(api.PauseLink(vhost="down", component=UPSTREAM, name="up", on=False))
    assert downstream.receive(1) == ["a"]


@pytest.mark.parametrize("mode", ["default", "never"])
def test_pause_and_cleanup(cluster: Cluster, open_site: OpenSite, mode: str) -> None:
    upstream = open_site(cluster, "up").create()
    downstream = open_site(cluster, "down").create()
    downstream.bind("#")
    downstream.federate(upstream, uri="amqp:///up", resource_cleanup_mode=mode)
    downstream.wait_for_link()
    queue = upstream.wait_for_queue()

    def pause(on: bool) -> None:
        cluster.control.send(api.PauseLink(vhost="down", component=UPSTREAM, name="up", on=on))
        wait_for_states(cluster, "paused" if on else "running")
        upstream.wait_for_consumers(0 if on else 1, queue)

    pause(True)
    upstream.publish("a")
    pause(False)
    assert downstream.receive(1) == ["a"]
    pause(True)
    cluster.control.send(api.DeleteParameter(vhost="down", component=UPSTREAM, name="up"))
    wait_for_states(cluster)
    if mode == "default":
        upstream.wait_for_bindings()
    else:
        upstream.publish("b")
        downstream.federate(upstream)
        downstream.receive_all({"b"})


def test_chain_of_unnamed_clusters_is_not_a_loop(make_cluster: MakeCluster, open_site: OpenSite) -> None:
    first, middle, last = (open_site(make_cluster(1).start()).create() for _ in range(3))
    last.bind("a")
    last.federate(middle, max_hops=2)
    middle.federate(first)
    first.wait_for_bindings("a")
    first.publish("a")
    assert last.receive(1) == ["a"]


@pytest.mark.slow
def test_promoted_standby_continues_with_the_upstream_queue(
    make_cluster: MakeCluster, open_site: OpenSite
) -> None:
    origin, primary, standby = (make_cluster(1).start() for _ in range(3))
    upstream = open_site(origin).create()
    downstream = open_site(primary).create()
    downstream.bind("#")
    downstream.federate(upstream)
    upstream.wait_for_bindings("#")
    follow(primary, standby)
    wait_for_round(standby)
    downstream.close()
    primary.close()
    upstream.publish("a", "b")
    rehearsal = make_cluster(1).start()
    rehearsal.control.send(
        api.StandbyFollow(standby.control.send(api.StandbyInvite(rehearsal=True)).invitation)
    )
    rehearsal.wait_for(lambda: status(rehearsal).promotable, "the copy is complete")
    rehearsal.control.send(api.StandbyPromote(status(rehearsal).epoch, force=True, skip_wait=True))
    rehearsal.wait_for(
        lambda: status(rehearsal).is_active, "the rehearsal, which must take no message, is promoted"
    )
    standby.control.send(api.SetGlobalParameter("cluster_name", "renamed"))
    standby.control.send(api.StandbyPromote(status(standby).epoch, force=True, skip_wait=True))
    wait_for_states(standby, "running")
    assert open_site(standby).receive(2) == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("resource", ["events", "inbox"])
@pytest.mark.parametrize("killed", ["link", "upstream"])
def test_kills_lose_no_message(
    make_cluster: MakeCluster, open_site: OpenSite, resource: str, killed: str
) -> None:
    origin = make_cluster(1).start()
    cluster = make_cluster(3).start()
    upstream = open_site(origin).create()
    downstream = open_site(cluster).create()
    prefetch = 3
    keys = {str(number) for number in range(600)}
    for site in (upstream, downstream):
        site.bind("#")
    downstream.federate(upstream, pattern=f"^{resource}$", prefetch_count=prefetch)
    wait_for_states(cluster, "running")
    victim = cluster.control.send(api.ListLinks())[0].node
    cluster.control.send(api.PauseLink(vhost="shop", component=UPSTREAM, name="shop"))
    if resource == "events":
        upstream.wait_for_consumers(0, upstream.wait_for_queue())
    upstream.publish(*keys)
    for site in (upstream, downstream):
        site.close()
    channel = open_site(cluster, node=min(set(cluster.names) - {victim})).channel
    cluster.control.send(api.PauseLink(vhost="shop", component=UPSTREAM, name="shop", on=False))

    received: list[str] = []
    copies = 0
    for method, _, body in channel.consume("inbox", inactivity_timeout=WAIT_TIMEOUT_S):
        assert method is not None, f"lost: {keys.difference(received)}"
        received.append(body.decode())
        if not method.redelivered:
            copies += 1
        channel.basic_ack(method.delivery_tag)
        if len(received) == 100 and killed == "link":
            cluster.kill(victim)
        elif len(received) == 100:
            origin.kill("node1")
            origin.start_node("node1")
        if keys.issubset(received):
            break
    assert copies <= len(keys) + prefetch


@pytest.mark.slow
def test_only_queues_with_consumers_connect_among_many(cluster: Cluster, open_site: OpenSite) -> None:
    upstream = open_site(cluster, "up").create()
    downstream = open_site(cluster, "down").create()
    for number in range(MAX_IDLE_LINKS):
        downstream.channel.queue_declare(f"inbox{number}", exclusive=True)
    downstream.federate(upstream, pattern="^inbox")
    upstream.channel.basic_publish("", "inbox", b"job")
    assert next(downstream.channel.consume("inbox", inactivity_timeout=WAIT_TIMEOUT_S))[2] == b"job"
    wait_for_states(cluster, "running", *["paused"] * MAX_IDLE_LINKS)


def test_refused_binding_is_reported_and_does_not_stop_the_others(
    cluster: Cluster, open_site: OpenSite
) -> None:
    upstream = open_site(cluster, "up").create()
    downstream = open_site(cluster, "down").create()
    upstream.put("topic-permissions", "up", exchange="events", write="", read="^public$")
    downstream.bind("private", "public")
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("statuses", durable=True)
        channel.queue_bind("statuses", "amq.rabbitmq.event", "federation.link.status")
        downstream.federate(upstream)
        until(lambda: "key 'private'" in str(get(channel, "statuses")[1].headers), "an event has the error")
    upstream.publish("private", "public")
    assert downstream.receive(1) == ["public"]
    upstream.put("topic-permissions", "up", exchange="events", write="", read=".*")
    wait_for_states(cluster, "running")
