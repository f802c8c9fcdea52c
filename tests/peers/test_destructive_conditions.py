"""The console does not trust RabbitMQ where it ignores a condition, hides a queue or deletes one implicitly."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers import adapters
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Adapter
from brokers.adapters.interfaces.histories import HistoryLimits
from brokers.adapters.interfaces.shovels import Component, LinkKey
from brokers.adapters.interfaces.topology import Exchange, PolicyRow, ResourceKind
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.domain.counts import UNKNOWN, Count
from brokers.domain.definition_items import Item
from brokers.features.backups import schedule
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import PreconditionFailed
from brokers.framework.operations.parameters import parse_parameters
from brokers.framework.operations.side_effects import import_risks
from brokers.management.common import run_operation
from brokers.models import Cluster, Operation
from tests.bench.rabbitmq import RabbitCluster
from tests.peers.harness import QUEUE, Broker, edit_responses
from tests.timeouts import until


@pytest.fixture
def row(db: None, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    return Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)


@contextmanager
def open_channel(port: int) -> Iterator[BlockingChannel]:
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, heartbeat=0)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


@pytest.mark.parametrize("holder", ["stream", "consumer", "get", "late get"])
def test_a_queue_with_messages_is_not_deleted_as_empty(
    row: Cluster, rabbit: RabbitCluster, holder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = row.adapter()
    name = uuid4().hex

    def delete(**conditions: bool) -> str:
        params = {"queues": [["/", name]], **conditions}
        operation = runner.plan_and_confirm(OPERATION_TYPES["delete-queue"], row, params)
        run_operation(operation)
        return operation.state

    with open_channel(rabbit.ports[0]) as channel:
        queue_type = "stream" if holder == "stream" else "classic"
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": queue_type})
        channel.basic_publish("", name, b"order")
        if holder == "consumer":
            next(channel.consume(name))
        elif holder == "get":
            channel.basic_get(name)
            until(lambda: cluster.queue("/", name).unacked, "the statistics count the message")
        if holder in ("stream", "consumer"):
            with pytest.raises(PreconditionFailed, match="classic queue without consumers"):
                delete(if_empty=True)
        else:
            with monkeypatch.context() as patched:  # This runs between the count and the deletion.
                patched.setattr(RabbitMQTopology, "_is_stream", lambda *_: not channel.basic_get(name))
                assert delete(if_empty=True) == Operation.State.FAILED
        assert cluster.has_queue(("/", name))
    assert delete() == Operation.State.DONE


@pytest.mark.parametrize(
    ("component", "value", "is_risk"),
    [
        ("federation-upstream", {"uri": "amqp://"}, True),
        ("federation-upstream", {"uri": "amqp://", "resource-cleanup-mode": "never"}, False),
        ("shovel", {"src-uri": "amqp://", "src-exchange": "amq.match", "dest-uri": "amqp://"}, True),
        ("shovel", {"src-uri": "amqp://", "src-queue": "restarted", "dest-uri": "amqp://"}, False),
    ],
)
def test_restarting_a_link_with_its_own_queue_is_a_risk_of_loss(
    row: Cluster, component: Component, value: dict[str, str], is_risk: bool
) -> None:
    cluster = row.adapter()
    key = LinkKey(component, "/", uuid4().hex)
    cluster.shovels().put(key, value)
    try:
        for name, params in (("restart-link", {"component": component}), (f"set-{component}", {})):
            kind = OPERATION_TYPES[name]
            for accepted in ([], ["loss"]):
                values = {"vhost": "/", "name": key.name, "accept_risks": accepted, **params}
                plan = kind.plan(row, cluster, parse_parameters(kind, values))
                assert bool(plan.refusal) is (is_risk and not accepted), plan.refusal
                assert ("stay at the source" in " ".join(plan.warnings)) is not is_risk
    finally:
        cluster.shovels().delete(key)


def test_changing_the_policy_of_a_federated_exchange_is_a_risk_of_loss(row: Cluster) -> None:
    cluster = row.adapter()
    vhost = uuid4().hex
    cluster.administration().set_vhost(vhost)
    cluster.administration().set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
    cluster.topology().declare_exchange(Exchange(vhost, "events", "topic"))
    definition = {"federation-upstream-set": "all"}
    cluster.administration().set_policy(
        PolicyRow("federate", "^events$", "exchanges", 1, definition, vhost=vhost)
    )

    def is_risk(name: str, /, **values: object) -> bool:
        kind = OPERATION_TYPES[name]
        plan = kind.plan(row, cluster, parse_parameters(kind, {"vhost": vhost, **values}))
        return f"federated exchanges: {vhost}: events." in (plan.refusal or "")

    other: dict[str, object] = {"name": "limit", "pattern": ".*", "definition": {"max-length": 9}}
    assert is_risk("delete-policy", name="federate")
    assert is_risk("set-policy", name="federate", priority=0)
    assert is_risk("set-policy", **other, apply_to="all", priority=1)
    assert not is_risk("set-policy", name="federate", priority=1)
    assert not is_risk("set-policy", **other, apply_to="all", priority=0)
    assert not is_risk("set-policy", **other, apply_to="queues", priority=2)
    assert import_risks(cluster, [Item("policies", {**other, "vhost": vhost, "priority": 2})])
    assert is_risk("set-policy", **other, operator=True)
    assert not is_risk("set-policy", **other, operator=True, apply_to="queues")
    cluster.shovels().put(LinkKey("federation-upstream", vhost, "partner"), {"uri": "amqp://"})
    assert is_risk("set-federation-upstream", vhost="/", name="partner", uri="amqp://")
    assert not is_risk("set-federation-upstream", vhost="/", name="another", uri="amqp://")
    for component in ("federation-upstream", "federation-upstream-set", "operator_policy"):
        item = {"component": component, "name": "partner", "value": {"pattern": ".*"}}
        owner = vhost if component == "operator_policy" else "/"
        assert import_risks(cluster, [Item("parameters", {**item, "vhost": owner})])
    unrelated = uuid4().hex
    cluster.administration().set_vhost(unrelated)
    assert not is_risk("delete-vhost", vhost=unrelated)
    item = {"component": "federation-upstream-set", "vhost": unrelated, "name": "unused"}
    cluster.content().import_definitions({"parameters": [{**item, "value": [{"upstream": "any"}]}]})
    assert is_risk("delete-vhost", vhost=unrelated)
    cluster.administration().delete_vhost(unrelated)
    params = {"vhost": vhost, "name": "federate", "priority": 2, "accept_risks": ["loss"]}
    operation = runner.plan_and_confirm(OPERATION_TYPES["set-policy"], row, params)
    run_operation(operation)
    assert operation.state == Operation.State.DONE
    cluster.administration().delete_vhost(vhost)


def stop_node_as_in_3_10(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the API respond as RabbitMQ 3.10.8 was recorded to while the node of the classic ``QUEUE`` was down.

    With Mnesia, only the queue listings and the definitions differ from the responses for a deleted queue.
    """
    broker.adapter.topology().delete_queue((broker.vhost, QUEUE))
    definition = {
        "name": QUEUE,
        "vhost": broker.vhost,
        "durable": True,
        "auto_delete": False,
        "arguments": {},
    }
    queue = definition | {"exclusive": False, "node": "rabbit1@localhost", "state": "down", "type": "classic"}
    node = {"name": "rabbit1@localhost", "type": "disc", "running": False, "cluster_links": []}

    def as_in_3_10(path: tuple[str, ...], response: Any) -> Any:
        if path in (("queues",), ("queues", broker.vhost)) and isinstance(response, list):
            return [*response, queue]
        if path == ("definitions",):
            return response | {"queues": [*response["queues"], definition]}
        if path == ("nodes",):
            return [*response, node]
        if path == ("feature-flags",):
            return [flag for flag in response if flag["name"] != "khepri_db"]
        return response

    edit_responses(monkeypatch, as_in_3_10)


def test_a_classic_queue_whose_node_is_down_is_not_taken_as_deleted(
    shop: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = shop.adapter
    key = (shop.vhost, QUEUE)
    stream = f"mqconsole-history-{QUEUE}"
    histories = cluster.histories()
    assert histories is not None
    shop.declare(QUEUE)
    shop.bind(QUEUE, "amq.direct", QUEUE)
    histories.enable(key, HistoryLimits(10**8, 3600))
    shop.publish(QUEUE, 20, "amq.direct")
    shop.wait_until_listed(stream)
    stop_node_as_in_3_10(shop, monkeypatch)

    run_operation(schedule.start(shop.row, [list(key)], dispatch=False))
    backup = shop.row.backups.get()
    assert backup.messages == 20
    assert backup.partial is True
    histories.sync_bindings()
    assert cluster.topology().bindings(shop.vhost, destination=(ResourceKind.QUEUE, stream)).rows
    assert cluster.has_queue(key)
    assert not cluster.queue(*key).led
    assert cluster.recount(cluster.queue(*key)).message_count == UNKNOWN


@pytest.mark.slow
def test_a_stalled_quorum_queue_is_not_counted_as_empty(cluster: Adapter, rabbit: RabbitCluster) -> None:
    name = uuid4().hex
    with open_channel(rabbit.ports[0]) as channel:
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
        channel.basic_publish("", name, b"order")
        queue = cluster.queue("/", name)
        assert cluster.recount(queue).ready_count == Count.exact(1)
        rabbit.evaluate(f"sys:suspend('%2F_{name}').")
        try:
            assert channel.queue_declare(name, passive=True).method.message_count == 0
            assert cluster.recount(queue).message_count == cluster.count_ready(queue.key) == UNKNOWN
        finally:
            rabbit.evaluate(f"sys:resume('%2F_{name}').")


@pytest.mark.slow
def test_dead_letters_that_wait_for_their_target_are_counted(cluster: Adapter, rabbit: RabbitCluster) -> None:
    name = uuid4().hex
    arguments = {
        "x-queue-type": "quorum",
        "x-dead-letter-exchange": "missing",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
        "x-message-ttl": 1,
    }
    with open_channel(rabbit.ports[0]) as channel:
        channel.queue_declare(name, durable=True, arguments=arguments)
        channel.basic_publish("", name, b"order")
        until(lambda: (queue := cluster.queue("/", name)).messages and not queue.ready, "it has expired")
        assert cluster.recount(cluster.queue("/", name)).message_count == Count.estimated(1)
        channel.queue_delete(name)


@pytest.mark.slow
@pytest.mark.parametrize("tag", ["administrator", "policymaker"])
def test_federation_in_an_inaccessible_vhost_is_a_risk_of_loss(options: dict[str, Any], tag: str) -> None:
    cluster = adapters.connect(adapters.RABBITMQ, options)
    name = uuid4().hex
    administration = cluster.administration()
    administration.set_vhost(name)
    administration.set_user(name, password="guest", tags=["monitoring", tag])
    try:
        definition = {"federation-upstream": name}
        administration.set_policy(PolicyRow("federate", "topic", "exchanges", 1, definition, vhost=name))
        cluster.shovels().put(LinkKey("federation-upstream", name, name), {"uri": "amqp://"})
        topology = adapters.connect(adapters.RABBITMQ, options | {"user": name}).topology()
        [exchange] = topology.exchanges_losing_backlog([], [("federation-upstream", "/", name)])
        assert ("amq.topic" if tag == "administrator" else "cannot see") in exchange
    finally:
        administration.delete_vhost(name)
        administration.delete_user(name)
