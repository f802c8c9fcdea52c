"""No virtual host can make a listing exceed the size of a control message."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from brokers.embedded.engine.control.protocol import MAX_LINE_BYTES
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import commands, topology_size
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import (
    CONSOLE_VHOST,
    Binding,
    Exchange,
    QueueInfo,
    ResourceKind,
)
from brokers.embedded.engine.core.metadata.topology_size import MAX_CLUSTER_BYTES, MAX_VHOST_BYTES
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient

LARGE = {"text": "x" * 8000}
LIMIT_BYTES = 1 << 20
Declaration = Callable[[str, str], Command]


def queue(vhost: str, name: str, arguments: dict[str, str] = LARGE) -> Command:
    return commands.DeclareQueue(QueueInfo(vhost, name, True, False, None, arguments, 0, (1,)))


def exchange(vhost: str, name: str) -> Command:
    return commands.DeclareExchange(Exchange(vhost, name, "direct", arguments=LARGE))


def binding(vhost: str, key: str, arguments: dict[str, str] = LARGE) -> Command:
    return commands.Bind(Binding(vhost, "amq.direct", ResourceKind.EXCHANGE, "amq.topic", key, arguments), "")


def binding_with_long_key(vhost: str, key: str) -> Command:
    return binding(vhost, key + "\1" * 250, {})


def policy(vhost: str, name: str) -> Command:
    return commands.SetPolicy(vhost, Policy(name, "", definition={"ha-mode": "x" * 4000}))


def fill(cluster: MetadataReplica, vhost: str, declare: Declaration) -> str:
    """Declare resources until one is rejected, and return the error."""
    cluster.commit(commands.SetVhost(vhost))
    for number in range(LIMIT_BYTES // 1500):
        if error := cluster.metadata.apply(declare(vhost, str(number))).error:
            return error.text
    pytest.fail("no declaration was rejected")


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topology_size, "MAX_VHOST_BYTES", LIMIT_BYTES)
    monkeypatch.setattr(topology_size, "MAX_CLUSTER_BYTES", 2 * LIMIT_BYTES)


@pytest.mark.parametrize("declare", [queue, exchange, binding, binding_with_long_key, policy])
def test_a_full_vhost_does_not_affect_others(cluster: MetadataReplica, declare: Declaration) -> None:
    assert "topology of vhost 'tenant' would exceed its size limit" in fill(cluster, "tenant", declare)
    assert len(cluster.metadata.snapshot()) < LIMIT_BYTES
    assert cluster.metadata.apply(declare("tenant", "0")).error is None, "a redeclaration adds nothing"
    assert cluster.metadata.apply(declare("/", "0")).error is None


def test_a_full_cluster_still_serves_the_console(cluster: MetadataReplica) -> None:
    fill(cluster, "first", exchange)
    fill(cluster, "second", exchange)
    assert "topology of the cluster" in fill(cluster, "third", exchange)
    assert cluster.metadata.apply(exchange("third", "amq.rabbitmq.trace")).error is None
    cluster.commit(commands.SetVhost(CONSOLE_VHOST))
    assert cluster.metadata.apply(queue(CONSOLE_VHOST, "tasks")).error is None
    cluster.commit(commands.DeleteVhost("first"))
    assert cluster.metadata.apply(queue("third", "q")).error is None


def test_a_small_vhost_grows_in_a_full_cluster(
    cluster: MetadataReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topology_size, "MAX_CLUSTER_BYTES", LIMIT_BYTES)
    monkeypatch.setattr(topology_size, "RESERVED_VHOST_BYTES", LIMIT_BYTES // 16)
    fill(cluster, "first", exchange)
    assert "topology of the cluster" in fill(cluster, "second", exchange)
    assert "topology of the cluster" in fill(cluster, "third", lambda vhost, name: queue(vhost, name, {}))
    assert cluster.metadata.state.vhosts["third"].size > LIMIT_BYTES // 20


def test_a_policy_counts_for_every_queue_whichever_is_first(cluster: MetadataReplica) -> None:
    cluster.commit(policy("/", "p"))
    fill(cluster, "/", lambda vhost, name: queue(vhost, name, {}))
    assert len(cluster.metadata.state.vhosts["/"].queues) < LIMIT_BYTES / 8000
    cluster.commit(commands.DeletePolicy("/", "p"))
    assert cluster.metadata.apply(queue("/", "large")).error is None
    assert "size limit" in str(cluster.metadata.apply(policy("/", "p")).error)


def test_the_size_survives_a_snapshot_and_is_released_by_deletions(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    vhost = cluster.metadata.state.vhosts["/"]
    initial = vhost.size
    client.ok(m.QueueDeclare("q", durable=True, arguments={**LARGE}))
    client.ok(
        m.ExchangeDeclare("x", "x-delayed-message", auto_delete=True, arguments={"x-delayed-type": "direct"})
    )
    client.ok(m.QueueBind("q", "x", arguments={**LARGE}))
    cluster.commit(policy("/", "p"))
    vhost.add_queue(vhost.queues["q"])
    replica = Metadata()
    replica.restore(cluster.metadata.snapshot())
    assert replica.state.vhosts["/"].size == vhost.size > initial
    cluster.commit(commands.DeleteQueue("/", "q"))
    cluster.commit(commands.DeletePolicy("/", "p"))
    assert vhost.size == initial


def test_a_large_deployment_fits(cluster: MetadataReplica) -> None:
    vhost = cluster.metadata.state.vhosts["/"]
    name = "billing.invoices.eu-central.customer-12345"
    arguments = {"x-dead-letter-exchange": "dlx", "x-dead-letter-routing-key": name, "x-message-ttl": 60_000}
    definition = {"max-length": 1_000_000, "overflow": "reject-publish", "delivery-limit": 20}
    cluster.commit(commands.SetPolicy("/", Policy("default-limits", "", definition=definition)))
    queue_bytes = vhost.measure_addition(QueueInfo("/", name, True, False, None, arguments, 0))
    binding_bytes = vhost.measure_addition(
        Binding("/", name, ResourceKind.QUEUE, name, name, {"x-match": "all", "region": "eu-central"})
    )
    assert 10_000 * queue_bytes + 100_000 * binding_bytes < MAX_VHOST_BYTES
    assert 2 * MAX_VHOST_BYTES <= MAX_CLUSTER_BYTES <= MAX_LINE_BYTES / 1.5
