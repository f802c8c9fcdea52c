"""Topology, messages and administration of a real cluster, through the cluster adapter."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pika
import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.administration import Administration, PermissionRow, TopicPermissionRow
from brokers.adapters.interfaces.topology import Binding, Exchange, PolicyRow, ResourceKind
from brokers.adapters.listing import Query
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.errors import NotFound, RequestRejected, TemporarilyUnavailable
from brokers.domain.types import CONSOLE_VHOST, Queue
from brokers.embedded.engine.control.rows import ClientAction
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.timeouts import until


@pytest.fixture
def adapter(cluster: Cluster) -> EmbeddedCluster:
    return EmbeddedCluster(cluster.config.home)


def test_topology_is_declared_listed_and_deleted(adapter: EmbeddedCluster) -> None:
    topology = adapter.topology()
    assert topology.declare_queue("/", "t.q", arguments={"x-max-length": 10}) == "t.q"
    topology.declare_exchange(Exchange("/", "t.in", "topic", arguments={"alternate-exchange": "t.out"}))
    topology.declare_exchange(Exchange("/", "t.out", "fanout"))
    bindings = [
        Binding("/", "t.in", ResourceKind.QUEUE, "t.q", "orders.#", {"note": "x"}),
        Binding("/", "t.in", ResourceKind.EXCHANGE, "t.out", "copies"),
    ]
    for binding in bindings:
        topology.bind(binding)
    listed = topology.exchanges(Query(vhost="/", search="T.", sort="name")).rows
    assert [(row.name, row.type, row.bindings_from, row.bindings_to, row.alternate) for row in listed] == [
        ("t.in", "topic", 2, 0, "t.out"),
        ("t.out", "fanout", 0, 1, None),
    ]
    assert topology.exchanges(Query(state="headers")).total == 2
    page = topology.exchanges(Query(sort="bindings_from", descending=True, count=1))
    assert [row.name for row in page.rows] == ["t.in"]
    assert page.total == 9
    from_in = topology.bindings("/", source="t.in", query=Query(sort="routing_key", descending=True))
    assert list(from_in.rows) == bindings
    assert list(topology.bindings("/", destination=(ResourceKind.QUEUE, "t.q")).rows) == bindings[:1]
    assert topology.bindings("/", query=Query(search="ORDERS")).total == 1
    with pytest.raises(RequestRejected, match="in use"):
        topology.delete_exchange("/", "t.in", if_unused=True)
    topology.unbind(bindings[1])
    topology.delete_exchange("/", "t.in")
    topology.delete_exchange("/", "t.out")
    with pytest.raises(NotFound):
        topology.delete_exchange("/", "t.out")
    with pytest.raises(RequestRejected):
        topology.declare_exchange(Exchange("/", "amq.mine"))
    assert topology.delete_queue(("/", "t.q"), if_empty=True) == 0
    with pytest.raises(NotFound):
        topology.delete_queue(("/", "t.q"))


def test_console_does_not_delete_a_queue_with_unacked_messages_if_empty(
    cluster: Cluster, adapter: EmbeddedCluster
) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("unacked", durable=True)
        channel.basic_publish("", "unacked", b"held")
        assert channel.basic_get("unacked")[2] == b"held"
        with pytest.raises(RequestRejected, match="not empty"):
            adapter.topology().delete_queue(("/", "unacked"), if_empty=True)
        channel.queue_delete("unacked", if_empty=True)


def test_effective_policy_is_reported_with_its_origin(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    topology = adapter.topology()
    administration = adapter.administration()
    topology.declare_queue("/", "p.q", arguments={"x-max-length": 50})
    policies = [
        PolicyRow(
            "strong",
            "^p\\.",
            "queues",
            9,
            {"max-length": 20, "dead-letter-exchange": "amq.fanout"},
            vhost="/",
        ),
        PolicyRow("weak", "^p", "all", 1, {"max-length": 1}, vhost="/"),
        PolicyRow("bound", "^p", "queues", 0, {"max-length": 5}, vhost="/", operator=True),
    ]
    for policy in policies:
        administration.set_policy(policy)
    effective = topology.effective_settings(("/", "p.q"))
    assert effective.policy is not None
    assert effective.operator_policy is not None
    assert effective.policy.name == "strong"
    assert effective.operator_policy.name == "bound"
    assert [(row.policy.name, row.why) for row in effective.candidates] == [
        ("strong", "priority"),
        ("weak", "lower-priority"),
    ]
    settings = {row.name: row for row in effective.settings}
    assert settings["max-length"].value == 5
    assert settings["max-length"].origin == "operator policy"
    assert settings["max-length"].sources == (
        ("operator policy", 5),
        ("policy", 20),
        ("argument", 50),
    )
    queue_counts = {row.name: row.queues for row in topology.policies("/")}
    assert queue_counts == {"strong": 1, "weak": 0, "bound": 1}
    with pytest.raises(RequestRejected, match="operator policy"):
        administration.set_policy(
            PolicyRow("x", ".*", vhost="/", definition={"queue-mode": "lazy"}, operator=True)
        )
    for policy in policies:
        administration.delete_policy("/", policy.name, operator=policy.operator)
    assert topology.policies() == ()
    assert topology.effective_settings(("/", "p.q")).policy is None
    with pytest.raises(NotFound):
        topology.effective_settings(("/", "missing"))


def test_route_preview_reports_path_and_dead_letter_target(adapter: EmbeddedCluster) -> None:
    topology = adapter.topology()
    topology.declare_exchange(Exchange("/", "r.in", "topic"))
    topology.declare_exchange(Exchange("/", "r.headers", "headers"))
    topology.declare_queue("/", "r.dead")
    topology.declare_queue(
        "/",
        "r.q",
        arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "r.dead"},
    )
    topology.bind(Binding("/", "r.in", ResourceKind.EXCHANGE, "r.headers", "a.*"))
    topology.bind(Binding("/", "r.headers", ResourceKind.QUEUE, "r.q", "", {"kind": "order"}))
    routed = topology.route("/", "r.in", "a.b", {"kind": "order"})
    (reached,) = routed.reached
    assert reached.queue == "r.q"
    assert [(step.source, step.destination, step.via, step.routing_key) for step in reached.path] == [
        ("r.in", "r.headers", "binding", "a.*"),
        ("r.headers", "r.q", "binding", ""),
    ]
    (dead_letter,) = routed.dead_letters
    assert dead_letter.queue == "r.q"
    assert dead_letter.exchange == ""
    assert dead_letter.routing_key == "r.dead"
    assert dead_letter.problem == ""
    assert [row.queue for row in dead_letter.reached] == ["r.dead"]
    unroutable_route = topology.route("/", "r.in", "a.b", {"kind": "invoice"})
    assert unroutable_route.unroutable is True
    assert unroutable_route.dead_ends == ("r.headers",)
    with pytest.raises(NotFound):
        topology.route("/", "nowhere", "k")


def test_messages_are_published_and_peeked(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    messages = adapter.messages()
    topology = adapter.topology()
    topology.declare_queue("/", "m.q", arguments={"x-max-length": 6, "x-overflow": "reject-publish"})
    for n in range(6):
        properties = {"content_type": "text/plain", "headers": {"n": n}, "delivery_mode": 2}
        assert messages.publish("/", "", "m.q", b"body %d" % n, properties).queues == ("m.q",)
    assert not messages.publish("/", "amq.fanout", "k", b"").routed
    with pytest.raises(RequestRejected, match="full"):
        messages.publish("/", "", "m.q", b"one too many")
    with pytest.raises(NotFound):
        messages.publish("/", "nowhere", "k", b"")
    first = messages.peek(("/", "m.q"), count=4, max_bytes=4)
    assert [row["position"] for row in first.messages] == [0, 1, 2, 3]
    row = first.messages[0]
    assert row["payload"] == "body"
    assert row["payload_bytes"] == 6
    assert row["truncated"] is True
    assert row["headers"] == {"n": 0}
    assert row["routing_key"] == "m.q"
    assert row["state"] == "ready"
    assert first.next_position == 4
    assert first.end == 6
    rest = messages.peek(("/", "m.q"), first=4)
    assert [row["payload"] for row in rest.messages] == ["body 4", "body 5"]
    assert rest.next_position is None
    with channel_on(cluster, "node1") as channel:
        method, _, _ = channel.basic_get("m.q")
        states = [row["state"] for row in messages.peek(("/", "m.q"), count=2).messages]
        assert states == ["unacked", "ready"]
        ready = messages.peek(("/", "m.q"), ready_only=True).messages
        assert [row["position"] for row in ready] == [1, 2, 3, 4, 5]
        assert topology.purge(("/", "m.q")) == 5
        channel.basic_nack(method.delivery_tag)
        cluster.wait_for(
            lambda: [row["redelivered"] for row in messages.peek(("/", "m.q")).messages] == [True],
            "the message is requeued and marked as redelivered",
        )


def _clear_password_while_connected(cluster: Cluster, administration: Administration) -> None:
    """Clear the password of the user clara while she is connected."""

    def connections() -> int:
        return next(row for row in administration.users() if row.name == "clara").connections

    with channel_on(cluster, "node1", ("clara", "second"), "shop"):
        cluster.wait_for(lambda: connections() == 1, "the connection is counted")
        administration.clear_password("clara")
        cluster.wait_for(lambda: connections() == 0, "the connection is closed")


def test_users_vhosts_and_permissions(cluster: Cluster, adapter: EmbeddedCluster) -> None:
    administration = adapter.administration()
    assert administration.set_vhost("shop", "for tests", ["a", "b"])
    assert not administration.set_vhost("shop", "for tests", ["a", "b"])
    administration.set_limits("shop", {"max-queues": 7, "max-connections": 3})
    administration.set_limits("shop", {"max-connections": None})
    administration.set_tracing("shop", True)
    assert administration.set_user("clara", password="first", tags=["monitoring"])
    assert not administration.set_user("clara", password="second")
    administration.set_permission(PermissionRow("^c", ".*", "", user="clara", vhost="shop"))
    administration.set_topic_permission(
        TopicPermissionRow("^n", "^n", user="clara", vhost="shop", exchange="amq.topic")
    )
    shop = next(row for row in administration.vhosts() if row.name == "shop")
    assert shop.description == "for tests"
    assert shop.tags == ("a", "b")
    assert shop.limits["max-queues"] == 7
    assert shop.limits.get("max-connections", -1) < 0
    assert shop.tracing
    clara = next(row for row in administration.users() if row.name == "clara")
    assert clara.tags == ("monitoring",)
    assert clara.has_password
    assert administration.permissions(user="clara") == (
        PermissionRow("^c", ".*", "", user="clara", vhost="shop"),
    )
    assert [row.exchange for row in administration.topic_permissions(vhost="shop")] == ["amq.topic"]
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320"):
        _clear_password_while_connected(cluster, administration)
    clara = next(row for row in administration.users() if row.name == "clara")
    assert clara.tags == ("monitoring",)
    assert not clara.has_password
    with (
        pytest.raises(pika.exceptions.AMQPConnectionError),
        channel_on(cluster, "node1", ("clara", "second"), "shop"),
    ):
        pass
    with pytest.raises(NotFound):
        administration.clear_password("dora")
    administration.set_user("clara", password="second")
    administration.clear_topic_permission("clara", "shop", "amq.topic")
    administration.clear_permission("clara", "shop")
    with (
        pytest.raises(pika.exceptions.AMQPConnectionError),
        channel_on(cluster, "node1", ("clara", "second"), "shop"),
    ):
        pass
    administration.delete_user("clara")
    administration.delete_vhost("shop")
    with pytest.raises(NotFound):
        administration.delete_user("clara")
    with pytest.raises(NotFound):
        administration.delete_vhost("shop")


def test_shared_administration_reports_the_nodes_errors_and_no_api_changes(adapter: EmbeddedCluster) -> None:
    def list_policy_events() -> list[ClientAction]:
        return [event for event in adapter.clients().queue_events(0) if event.resource == "policy"]

    earlier_events = list_policy_events()  # Other files share the cluster.
    administration = adapter.administration()
    with pytest.raises(NotFound, match="no user 'nobody'"):
        administration.set_permission(PermissionRow(user="nobody", vhost="/"))
    with pytest.raises(NotFound, match="vhost 'nowhere' not found"):
        administration.set_policy(PolicyRow("p", "^none$", vhost="nowhere", definition={"max-length": 1}))
    with pytest.raises(RequestRejected, match="reserved for the console"):
        administration.set_permission(PermissionRow(user="guest", vhost=CONSOLE_VHOST))
    administration.set_policy(PolicyRow("p", "^none$", vhost="/", definition={"max-length": 1}))
    administration.delete_policy("/", "p")
    assert [event for event in list_policy_events() if event not in earlier_events] == []


def test_many_queues_are_counted_exactly_with_few_calls(adapter: EmbeddedCluster) -> None:
    queues = [Queue("/", adapter.topology().declare_queue("/", f"counted.{n}")) for n in range(30)]
    until(lambda: all(queue.led for queue in adapter.snapshot().queues), "the queues have leaders")
    for queue in queues:
        adapter.messages().publish("/", "", queue.name, b"order")
    with patch.object(adapter, "_call", wraps=adapter._call) as call:
        counted = adapter.recount_all([*queues, Queue("/", "missing")])
    assert [queue.message_count for queue in counted] == [Count.exact(1)] * 30 + [UNKNOWN]
    assert call.call_count < len(queues)


@pytest.mark.slow
def test_only_confirmed_reads_need_a_majority(tmp_path: Path) -> None:
    with Cluster(tmp_path / "home", 3) as cluster:
        adapter = EmbeddedCluster(cluster.start().config.home)
        adapter.topology().declare_queue("/", "orders")
        adapter.topology().declare_queue("/", "single", arguments={"x-quorum-initial-group-size": 1})
        cluster.kill(cluster.leader("single"))
        until(lambda: not adapter.queue_status("/", "single").led, "the queue has no leader")
        assert adapter.queue("/", "single").message_count == UNKNOWN
        until(lambda: adapter.queue("/", "orders").message_count.is_zero, "the other queue is counted")

        cluster.kill(cluster.running()[0])
        cluster.kill(last := cluster.running()[0])
        cluster.start_node(last)
        cluster.wait_for(lambda: cluster.snapshot(last), "the node responds")
        assert len(adapter.status().nodes) == len(adapter.latest_snapshot().nodes) == 3
        for read in (adapter.snapshot, lambda: adapter.find_queue("/", "orders")):
            with pytest.raises(TemporarilyUnavailable):
                read()
