"""Declarations by a client that reconnects to another node right after its node has died."""

from __future__ import annotations

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.node.cluster.lost_nodes import depends_on_nodes
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient

EXITED_NODES = (2,)


def declare(client: TopologyClient) -> None:
    """Declare a chain of auto-delete exchanges bound to an exclusive queue on the client's node."""
    for name in ("first", "second"):
        client.ok(m.ExchangeDeclare(exchange=name, type="fanout", auto_delete=True))
    client.ok(m.ExchangeDeclare(exchange="stays", type="fanout"))
    client.ok(m.QueueDeclare(queue="q", exclusive=True))
    client.ok(m.ExchangeBind(destination="second", source="first"))
    for source in ("second", "stays"):
        client.ok(m.QueueBind(queue="q", exchange=source))


def test_declarations_wait_for_resources_of_an_absent_node_until_it_is_lost() -> None:
    cluster = MetadataReplica()
    declare(cluster.client("before", node=2))
    state = cluster.metadata.state
    node_lost = commands.NodeLost(2, 0)
    for method in (m.QueueDeclare(queue="q"), m.ExchangeDeclare(exchange="first")):
        assert depends_on_nodes(state, EXITED_NODES, "/", method)
        assert not depends_on_nodes(state, (1, 3), "/", method)
    assert not depends_on_nodes(state, EXITED_NODES, "/", m.ExchangeDeclare(exchange="stays"))

    cluster.commit(node_lost)
    assert not depends_on_nodes(state, EXITED_NODES, "/", m.ExchangeDeclare(exchange="first"))
    declare(cluster.client("after", node=3))
    assert cluster.routed("first") == {"q"}


def test_exchanges_bound_to_a_surviving_queue_do_not_depend_on_the_absent_node() -> None:
    cluster = MetadataReplica()
    client = cluster.client(node=2)
    declare(client)
    client.ok(m.QueueDeclare(queue="durable", durable=True))
    client.ok(m.QueueBind(queue="durable", exchange="second"))
    for name in ("first", "second", "new"):
        assert not depends_on_nodes(
            cluster.metadata.state, EXITED_NODES, "/", m.ExchangeDeclare(exchange=name)
        )
