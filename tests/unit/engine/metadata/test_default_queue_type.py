"""The default queue type of a virtual host and of a node, and the cluster format that it needs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient


@pytest.mark.parametrize(
    ("vhost_default", "node_default", "method", "type_"),
    [
        ("quorum", "classic", m.QueueDeclare(queue="q", durable=True), "quorum"),
        ("", "stream", m.QueueDeclare(queue="q", durable=True), "stream"),
        ("classic", "quorum", m.QueueDeclare(queue="q", durable=True), "classic"),
        ("quorum", "quorum", m.QueueDeclare(queue="q"), "classic"),
        ("quorum", "quorum", m.QueueDeclare(queue="q", durable=True, auto_delete=True), "classic"),
        ("quorum", "quorum", m.QueueDeclare(queue="q", durable=True, exclusive=True), "classic"),
        (
            "stream",
            "stream",
            m.QueueDeclare(queue="q", durable=True, arguments={"x-queue-type": "quorum"}),
            "quorum",
        ),
    ],
)
def test_type_is_resolved_before_the_declaration_enters_the_log(
    cluster: MetadataReplica,
    client: TopologyClient,
    vhost_default: str,
    node_default: str,
    method: m.QueueDeclare,
    type_: str,
) -> None:
    cluster.commit(commands.SetVhost("/", default_queue_type=vhost_default))
    client.context = replace(client.context, default_queue_type=node_default)
    client.ok(method)
    client.ok(method)
    assert [c.queue.type for c in client.committed if isinstance(c, commands.DeclareQueue)] == [type_]


def test_existing_queue_can_be_redeclared_after_the_default_changes(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True))
    cluster.commit(commands.SetVhost("/", default_queue_type="stream"))
    client.ok(m.QueueDeclare(queue="q", durable=True))
    assert len(client.committed) == 1


def test_snapshot_has_the_default_type(cluster: MetadataReplica) -> None:
    cluster.commit(commands.SetVhost("/", default_queue_type="quorum"))
    replica = Metadata()
    replica.restore(cluster.metadata.snapshot())
    assert replica.state.vhosts["/"].default_queue_type == "quorum"


def test_delayed_retry_arguments_are_compared_when_the_command_is_applied(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True, arguments={"x-delayed-retry-min": 1}))
    concurrent = commands.DeclareQueue(replace(cluster.metadata.state.queue("/", "q"), arguments={}))
    assert "x-delayed-retry-min" in str(cluster.commit(concurrent).error)
