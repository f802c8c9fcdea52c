"""queue.declare, queue.delete and queue.purge."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.equivalence import check_consumer
from brokers.embedded.engine.core.metadata.events import QueueCreated, QueueDeleted, Reason
from brokers.embedded.engine.core.metadata.handlers import decide
from brokers.embedded.engine.core.metadata.handlers.decision import Commit
from brokers.embedded.engine.core.metadata.placement import MAX_LEADER_SURPLUS
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient

LOCKED = (
    "405 RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q' in vhost '/'. It could be "
    "originally declared on another connection or the exclusive property value does not match that of the "
    "original declaration."
)


def test_a_durable_queue_is_replicated(cluster: MetadataReplica, client: TopologyClient) -> None:
    assert client.ok(m.QueueDeclare(queue="q", durable=True)) == m.QueueDeclareOk(queue="q")
    queue = cluster.queue("q")
    assert queue is not None
    assert queue.replicas == (1, 2, 3)
    assert queue.home is None
    assert queue.group == 1
    assert cluster.events[-1] == QueueCreated(queue)


@pytest.mark.parametrize(
    "declaration",
    [
        m.QueueDeclare(queue="q"),
        m.QueueDeclare(queue="q", durable=True, exclusive=True),
        m.QueueDeclare(queue="q", durable=True, auto_delete=True),
    ],
)
def test_transient_queues_are_placed_on_the_client_node(
    cluster: MetadataReplica, declaration: m.QueueDeclare
) -> None:
    cluster.client(node=2).ok(declaration)
    queue = cluster.queue("q")
    assert queue is not None
    assert queue.replicas == ()
    assert queue.home == 2
    assert queue.exclusive == ("connection-1" if declaration.exclusive else None)


def test_initial_group_size_is_capped_by_node_count(cluster: MetadataReplica, client: TopologyClient) -> None:
    for name, size, expected in (("one", 1, 1), ("two", 2, 2), ("seven", 7, 3)):
        arguments: dict[str, object] = {"x-quorum-initial-group-size": size}
        client.ok(m.QueueDeclare(queue=name, durable=True, arguments=arguments))
        queue = cluster.queue(name)
        assert queue is not None
        assert len(queue.replicas) == expected


def test_down_node_gets_replicas_but_no_leaders(cluster: MetadataReplica, client: TopologyClient) -> None:
    """Otherwise the queue would stay under-replicated and lose quorum at the next node failure."""
    cluster.live = (1, 3)
    for number in range(9):
        client.ok(m.QueueDeclare(queue=f"q{number}", durable=True))
        client.ok(
            m.QueueDeclare(queue=f"small{number}", durable=True, arguments={"x-quorum-initial-group-size": 2})
        )
    assert cluster.metadata.state.replica_counts == {1: 18, 2: 9, 3: 18}
    assert cluster.metadata.state.leader_counts == {1: 9, 3: 9}


def test_leaders_are_spread(cluster: MetadataReplica, client: TopologyClient) -> None:
    for number in range(30):
        client.ok(m.QueueDeclare(queue=f"q{number}", durable=True))
    assert cluster.metadata.state.leader_counts == {1: 10, 2: 10, 3: 10}
    assert cluster.metadata.state.replica_counts == {1: 30, 2: 30, 3: 30}


def declare_concurrently(cluster: MetadataReplica, nodes: list[int]) -> list[int]:
    """Declare a queue through each of ``nodes`` before any command is applied, and return the leaders."""
    decisions = [
        decide(
            cluster.metadata,
            cluster.client(node=node).context,
            m.QueueDeclare(queue=f"q{number}", durable=True),
        )
        for number, node in enumerate(nodes)
    ]
    for decision in decisions:
        assert isinstance(decision, Commit)
        cluster.commit(decision.command)
    return [queue.replicas[0] for queue in cluster.metadata.state.queues()]


def test_concurrent_declarations_keep_leaders_with_their_clients(cluster: MetadataReplica) -> None:
    nodes = [2] * 4 + [1] * 4 + [3] * 4
    assert declare_concurrently(cluster, nodes) == nodes


def test_concurrent_declarations_on_one_node_are_spread(cluster: MetadataReplica) -> None:
    leaders = declare_concurrently(cluster, [1] * 90)
    assert leaders.count(1) <= min(leaders.count(2), leaders.count(3)) + MAX_LEADER_SURPLUS


def test_server_named(cluster: MetadataReplica, client: TopologyClient) -> None:
    assert client.ok(m.QueueDeclare(exclusive=True)) == m.QueueDeclareOk(queue="amq.gen-1")
    named = client.ok(m.QueueDeclare(arguments={"x-name-prefix": "mine"}))
    assert named == m.QueueDeclareOk(queue="mine-2")
    assert "exceeds the 64-byte limit" in client.refused(
        m.QueueDeclare(arguments={"x-name-prefix": "p" * 65})
    )


def test_redeclare_returns_counts(client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True))
    client.counts = (7, 2)
    for declaration in (m.QueueDeclare(queue="q", durable=True), m.QueueDeclare(queue="q", passive=True)):
        assert client.ok(declaration) == m.QueueDeclareOk(queue="q", message_count=7, consumer_count=2)
    assert len(client.committed) == 1


def test_newlines_are_stripped_from_names(cluster: MetadataReplica, client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q\r\n\n1"))
    assert cluster.queue("q1") is not None


def test_passive_declare_of_missing_queue_fails(client: TopologyClient) -> None:
    assert (
        client.refused(m.QueueDeclare(queue="q", passive=True)) == "404 NOT_FOUND - no queue 'q' in vhost '/'"
    )


def test_reserved_names(client: TopologyClient) -> None:
    assert client.refused(m.QueueDeclare(queue="amq.mine")) == (
        "403 ACCESS_REFUSED - queue name 'amq.mine' contains reserved prefix 'amq.*'"
    )
    client.ok(m.QueueDeclare(exclusive=True))
    client.ok(m.QueueDeclare(queue="amq.gen-1", passive=True))


@pytest.mark.parametrize(
    ("again", "text"),
    [
        (
            m.QueueDeclare(queue="q"),
            "arg 'durable' for queue 'q' in vhost '/': received 'false' but current is 'true'",
        ),
        (
            m.QueueDeclare(queue="q", durable=True, auto_delete=True),
            "arg 'auto_delete' for queue 'q' in vhost '/': received 'true' but current is 'false'",
        ),
        (
            m.QueueDeclare(queue="q", durable=True),
            "arg 'x-message-ttl' for queue 'q' in vhost '/': received none but current is "
            "the value '1000' of type 'signedint'",
        ),
        (
            m.QueueDeclare(queue="q", durable=True, arguments={"x-message-ttl": 5}),
            "arg 'x-message-ttl' for queue 'q' in vhost '/': received '5' but current is '1000'",
        ),
        (
            m.QueueDeclare(queue="q", durable=True, arguments={"x-message-ttl": 1000, "x-max-length": 2**40}),
            "arg 'x-max-length' for queue 'q' in vhost '/': received the value "
            "'1099511627776' of type 'long' but current is none",
        ),
        (
            m.QueueDeclare(
                queue="q", durable=True, arguments={"x-message-ttl": 1000, "x-queue-type": "stream"}
            ),
            "arg 'x-queue-type' for queue 'q' in vhost '/': received the value 'stream' of type "
            "'longstr' but current is none",
        ),
    ],
)
def test_inequivalent(client: TopologyClient, again: m.QueueDeclare, text: str) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True, arguments={"x-message-ttl": 1000}))
    assert client.refused(again) == f"406 PRECONDITION_FAILED - inequivalent {text}"


def test_equivalent_redeclare_is_accepted(client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True, arguments={"x-message-ttl": 1000, "x-mine": 1}))
    client.ok(
        m.QueueDeclare(
            queue="q",
            durable=True,
            arguments={"x-queue-type": "classic", "x-message-ttl": 1000, "x-yours": 2},
        )
    )


def test_exclusive_queue_is_locked_to_its_connection(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(m.QueueDeclare(queue="q", exclusive=True))
    client.ok(m.QueueDeclare(queue="q", durable=True, exclusive=True))
    assert client.refused(m.QueueDeclare(queue="q")) == LOCKED
    other = cluster.client("connection-2")
    for method in (
        m.QueueDeclare(queue="q"),
        m.QueueDeclare(queue="q", exclusive=True),
        m.QueueDeclare(queue="q", passive=True),
        m.QueueDelete(queue="q"),
        m.QueuePurge(queue="q"),
        m.QueueBind(queue="q", exchange="amq.fanout"),
    ):
        assert other.refused(method) == LOCKED
    client.ok(m.QueueBind(queue="q", exchange="amq.fanout"))
    assert other.refused(m.QueueUnbind(queue="q", exchange="amq.fanout")) == LOCKED
    client.ok(m.QueueDelete(queue="q"))
    other.ok(m.QueueDeclare(queue="q"))
    assert client.refused(m.QueueDeclare(queue="q", exclusive=True)) == LOCKED


@pytest.mark.parametrize(
    ("arguments", "key", "wrong"),
    [
        ({"x-message-ttl": -1}, "x-message-ttl", "{value_negative,-1}"),
        ({"x-message-ttl": "5"}, "x-message-ttl", '"expected integer, got longstr"'),
        ({"x-message-ttl": True}, "x-message-ttl", '"expected integer, got bool"'),
        ({"x-message-ttl": 10**12}, "x-message-ttl", "{value_too_large,1000000000000}"),
        ({"x-expires": 0}, "x-expires", "{value_zero,0}"),
        ({"x-expires": 1.5}, "x-expires", '"expected integer, got double"'),
        ({"x-max-length": -5}, "x-max-length", "{value_negative,-5}"),
        ({"x-max-length-bytes": None}, "x-max-length-bytes", '"expected integer, got void"'),
        ({"x-overflow": "explode"}, "x-overflow", "invalid_overflow"),
        ({"x-dead-letter-routing-key": "k"}, "x-dead-letter-routing-key", "routing_key_but_no_dlx_defined"),
        ({"x-max-priority": 256}, "x-max-priority", "{max_value_exceeded,256}"),
        ({"x-queue-type": "stack"}, "x-queue-type", "\"unsupported queue type 'stack'\""),
        ({"x-queue-version": 3}, "x-queue-version", "\"unsupported queue version '3'\""),
        ({"x-quorum-initial-group-size": 0}, "x-quorum-initial-group-size", "{value_zero,0}"),
        ({"x-single-active-consumer": 1}, "x-single-active-consumer", "{unacceptable_type,signedint}"),
        ({"x-delivery-limit": "many"}, "x-delivery-limit", '"expected integer, got longstr"'),
        ({"x-queue-mode": "eager"}, "x-queue-mode", "invalid_queue_mode"),
        ({"x-retry-attempts": -1}, "x-retry-attempts", "{value_negative,-1}"),
    ],
)
def test_invalid_arguments(
    cluster: MetadataReplica, client: TopologyClient, arguments: dict[str, object], key: str, wrong: str
) -> None:
    assert client.refused(m.QueueDeclare(queue="q", durable=True, arguments=arguments)) == (
        f"406 PRECONDITION_FAILED - invalid arg '{key}' for queue 'q' in vhost '/': {wrong}"
    )
    assert cluster.queue("q") is None


def test_valid_arguments(client: TopologyClient) -> None:
    client.ok(
        m.QueueDeclare(
            queue="q",
            durable=True,
            arguments={
                "x-message-ttl": 0,
                "x-expires": 1,
                "x-max-length": 0,
                "x-overflow": "reject-publish-dlx",
                "x-dead-letter-exchange": "",
                "x-dead-letter-routing-key": "k",
                "x-max-priority": 255,
                "x-queue-type": "quorum",
                "x-single-active-consumer": True,
                "x-delivery-limit": 20,
                "x-queue-mode": "lazy",
                "x-queue-version": 2,
                "x-max-in-memory-length": 0,
                "x-retry-attempts": 3,
                "x-retry-backoff": "1000,5000,30000",
                "x-unknown": {"anything": [1, None]},
            },
        )
    )


def test_dead_letter_exchange_must_be_a_name(client: TopologyClient) -> None:
    declaration = m.QueueDeclare(queue="q", durable=True, arguments={"x-dead-letter-exchange": 5})
    assert client.refused(declaration) == (
        "406 PRECONDITION_FAILED - invalid type 'signedint' for arg 'x-dead-letter-exchange' in queue 'q' in "
        "vhost '/'"
    )


@pytest.mark.parametrize(
    ("properties", "named"),
    [
        ({"durable": False}, "non-durable"),
        ({"durable": True, "auto_delete": True}, "auto-delete"),
        ({"durable": True, "exclusive": True}, "exclusive-owner"),
    ],
)
def test_a_quorum_queue_cannot_be_transient(
    client: TopologyClient, properties: dict[str, bool], named: str
) -> None:
    declaration = m.QueueDeclare(queue="q", arguments={"x-queue-type": "quorum"}, **properties)
    assert client.refused(declaration) == (
        f"406 PRECONDITION_FAILED - invalid property '{named}' for queue 'q' in vhost '/'"
    )


def test_delete_returns_message_count(cluster: MetadataReplica, client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True))
    queue = cluster.queue("q")
    assert queue is not None
    client.counts = (3, 1)
    assert client.ok(m.QueueDelete(queue="q")) == m.QueueDeleteOk(message_count=3)
    assert client.queue_requests[-1].required
    assert cluster.events[-1] == QueueDeleted(queue, Reason.DELETED)
    assert client.ok(m.QueueDelete(queue="q")) == m.QueueDeleteOk(message_count=0)


def test_delete_if_unused_and_if_empty(cluster: MetadataReplica, client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True))
    client.counts = (0, 1)
    assert client.refused(m.QueueDelete(queue="q", if_unused=True)) == (
        "406 PRECONDITION_FAILED - queue 'q' in vhost '/' in use"
    )
    assert client.queue_requests[-1].required
    client.counts = (1, 1)
    assert client.refused(m.QueueDelete(queue="q", if_unused=True, if_empty=True)).endswith("not empty")
    client.counts = (1, 0)
    assert client.refused(m.QueueDelete(queue="q", if_empty=True)) == (
        "406 PRECONDITION_FAILED - queue 'q' in vhost '/' not empty"
    )
    client.ok(m.QueueDelete(queue="q", if_unused=True))
    assert cluster.queue("q") is None


def test_stale_delete_does_not_remove_recreated_queue(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(m.QueueDeclare(queue="q"))
    first = cluster.queue("q")
    assert first is not None
    client.ok(m.QueueDelete(queue="q"))
    client.ok(m.QueueDeclare(queue="q"))
    assert cluster.commit(commands.DeleteQueue("/", "q", first.group)).value == {"deleted": False}
    assert cluster.queue("q") is not None


def test_purge(client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q"))
    client.counts = (4, 0)
    assert client.ok(m.QueuePurge(queue="q")) == m.QueuePurgeOk(message_count=4)
    assert client.queue_requests[-1].action == "purge"
    assert client.refused(m.QueuePurge(queue="p")) == "404 NOT_FOUND - no queue 'p' in vhost '/'"


def test_empty_name_refers_to_last_declared_queue(cluster: MetadataReplica, client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q"))
    for method in (m.QueueDelete(), m.QueuePurge(), m.QueueBind(exchange="amq.direct")):
        assert client.refused(method) == "404 NOT_FOUND - no previously declared queue"
    client.last_queue("q").ok(m.QueueBind(exchange="amq.direct"))
    assert cluster.routed("amq.direct", "q") == {"q"}
    client.ok(m.QueueUnbind(exchange="amq.direct"))
    client.ok(m.QueueDelete())
    assert cluster.queue("q") is None


def test_nowait_has_no_reply(client: TopologyClient) -> None:
    for method in (
        m.QueueDeclare(queue="q", nowait=True),
        m.QueueDeclare(queue="q", nowait=True),
        m.QueueBind(queue="q", exchange="amq.direct", nowait=True),
        m.QueuePurge(queue="q", nowait=True),
        m.QueueDelete(queue="q", nowait=True),
        m.QueueDelete(queue="q", nowait=True),
    ):
        assert client.ok(method) is None


def test_concurrent_declarations_are_resolved_in_log_order(cluster: MetadataReplica) -> None:
    """All handlers see the queue as new, and the log order decides which declaration creates it."""
    from brokers.embedded.engine.core.metadata.handlers import decide
    from brokers.embedded.engine.core.metadata.handlers.decision import Commit, QueueRequest

    first, second, third = (cluster.client(f"connection-{number}") for number in (1, 2, 3))
    decisions = [
        decide(cluster.metadata, first.context, m.QueueDeclare(queue="q", durable=True)),
        decide(cluster.metadata, second.context, m.QueueDeclare(queue="q", durable=True)),
        decide(cluster.metadata, third.context, m.QueueDeclare(queue="q")),
    ]
    replies = []
    for decision in decisions:
        assert isinstance(decision, Commit)
        replies.append(decision.then(cluster.commit(decision.command)))
    assert replies[0] == m.QueueDeclareOk(queue="q")
    assert isinstance(replies[1], QueueRequest)
    assert "inequivalent arg 'durable'" in str(replies[2])


def test_closing_connection_deletes_its_exclusive_queues(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(m.QueueDeclare(queue="mine", exclusive=True))
    client.ok(m.QueueDeclare(queue="kept", durable=True))
    cluster.client("connection-2").ok(m.QueueDeclare(queue="theirs", exclusive=True))
    result = cluster.commit(commands.DeleteQueuesOfConnection("connection-1"))
    assert [
        (event.info.name, event.reason) for event in result.events if isinstance(event, QueueDeleted)
    ] == [("mine", Reason.CONNECTION_CLOSED)]
    assert cluster.queue("kept") is not None
    assert cluster.queue("theirs") is not None
    assert client.refused(m.QueueDeclare(queue="late", exclusive=True)).startswith("405")
    assert cluster.queue("late") is None


def test_queue_limit_per_cluster(client: TopologyClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("brokers.embedded.engine.core.metadata.handlers.topology.MAX_QUEUES", 1)
    client.ok(m.QueueDeclare(queue="one", durable=True))
    assert client.refused(m.QueueDeclare(queue="two", durable=True)) == (
        "406 PRECONDITION_FAILED - cannot declare queue 'two': the cluster has reached its limit of 1 queues"
    )
    client.ok(m.QueueDeclare(queue="one", durable=True))


@pytest.mark.parametrize(
    ("arguments", "wrong"),
    [
        ({"x-priority": "5"}, "longstr"),
        ({"x-priority": 5.0}, "double"),
        ({"x-priority": True}, "bool"),
        ({"x-priority": None}, "void"),
        ({"x-priority": {}}, "table"),
        ({"x-consumer-timeout": "1"}, "longstr"),
    ],
)
def test_consumer_arguments_are_validated(
    cluster: MetadataReplica, client: TopologyClient, arguments: dict[str, object], wrong: str
) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True))
    queue = cluster.queue("q")
    assert queue is not None
    check_consumer(queue, True, {"x-priority": -5, "x-consumer-timeout": 0, "other": "x"})
    with pytest.raises(AmqpError) as raised:
        check_consumer(queue, False, arguments)
    (key,) = arguments
    text = f"invalid arg '{key}' for queue 'q' in vhost '/': \"expected integer, got {wrong}\""
    assert str(raised.value) == f"406 PRECONDITION_FAILED - {text}"


def test_exclusive_consumer_is_refused_on_single_active_consumer_queue(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True, arguments={"x-single-active-consumer": True}))
    queue = cluster.queue("q")
    assert queue is not None
    check_consumer(queue, False, {})
    with pytest.raises(AmqpError) as raised:
        check_consumer(queue, True, {})
    assert str(raised.value) == "403 ACCESS_REFUSED - queue 'q' in vhost '/' in exclusive use"
