"""The metadata as a replicated state machine."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.events import (
    Event,
    NodeChanged,
    NodeRemoved,
    QueueChanged,
    QueueCreated,
    QueueDeleted,
    Reason,
    UserChanged,
    UserDeleted,
    VHostCreated,
    VHostDeleted,
)
from brokers.embedded.engine.core.metadata.state import MetadataState
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import (
    Binding,
    Exchange,
    Permission,
    QueueInfo,
    ResourceKind,
)
from tests.hypothesis_profiles import scale_examples
from tests.unit.engine.metadata.support import HASH, NODES, MetadataReplica, bootstrap

names = st.sampled_from(["a", "b", "c"])
vhosts = st.sampled_from(["/", "/", "/", "other"])
connections = st.sampled_from(["1", "2"])
keys = st.sampled_from(["", "k", "a.*", "#"])
patterns = st.sampled_from(["", ".*", "^a"])
sources = st.one_of(names, st.sampled_from(["amq.topic", "amq.headers", "amq.direct"]))
values = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.integers(0, 2**64 - 1).map(Timestamp),
    st.text(max_size=5),
    st.just("\udcff"),
    st.binary(max_size=5),
    st.floats(allow_nan=False),
    st.decimals(allow_nan=False, allow_infinity=False),
    st.just({"$bytes": 1}),
    st.just([{"n": [b"\x00", None]}]),
)
arguments = st.dictionaries(
    st.sampled_from(["x-max-length", "alternate-exchange", "$time", "h"]), values, max_size=2
)


@st.composite
def queues(draw: st.DrawFn) -> Command:
    exclusive = draw(st.one_of(st.none(), connections))
    transient = exclusive is not None or draw(st.booleans())
    queue = QueueInfo(
        vhost=draw(vhosts),
        name=draw(names),
        durable=not transient,
        auto_delete=draw(st.booleans()) and transient,
        exclusive=exclusive,
        arguments=draw(arguments),
        group=0,
        home=draw(st.integers(1, 3)) if transient else None,
    )
    return commands.DeclareQueue(
        queue, commands.Placement(draw(st.integers(0, 5)), tuple(sorted(draw(st.sets(st.integers(1, 4))))), 1)
    )


bindings = st.builds(Binding, vhosts, sources, st.sampled_from(ResourceKind), names, keys, arguments)
exchanges = st.builds(
    Exchange,
    vhosts,
    names,
    st.sampled_from(["direct", "fanout", "topic", "headers", "no such"]),
    st.booleans(),
    st.booleans(),
    st.booleans(),
    arguments,
)
any_command = st.one_of(
    queues(),
    st.builds(commands.DeclareExchange, exchanges),
    st.builds(commands.Bind, bindings, connections),
    st.builds(commands.Bind, bindings, connections),
    st.builds(commands.Unbind, bindings, connections),
    st.builds(commands.DeleteQueue, vhosts, names, st.one_of(st.none(), st.integers(1, 9))),
    st.builds(commands.DeleteExchange, vhosts, names, st.booleans()),
    st.builds(commands.DeleteQueuesOfConnection, connections),
    st.builds(commands.NodeStarted, st.integers(1, 4), st.integers(10, 12)),
    st.builds(commands.NodeGone, st.integers(1, 4), st.integers(10, 12)),
    st.builds(commands.NodeLost, st.integers(1, 4), st.integers(10, 12)),
    st.builds(commands.SetVhost, vhosts, st.text(max_size=3)),
    st.just(commands.DeleteVhost("other")),
    st.builds(commands.SetUser, names, st.sampled_from([None, HASH, ""]), st.just(["monitoring"])),
    st.builds(commands.DeleteUser, names),
    st.builds(commands.SetPermissions, names, vhosts, st.builds(Permission, patterns, patterns, patterns)),
    st.builds(commands.ClearPermissions, names, vhosts),
    st.builds(commands.AddNode, names, st.just({"amqp": "x"}), st.one_of(st.none(), st.integers(1, 6))),
    st.builds(commands.RemoveNode, st.integers(1, 6)),
    st.builds(
        commands.SetReplicas, vhosts, names, st.integers(1, 5), st.lists(st.integers(1, 4), max_size=3)
    ),
)


def check_consistent(metadata: Metadata) -> None:
    """Assert that every derived index agrees with the primary state."""
    state = metadata.state
    queues = [queue for vhost in state.vhosts.values() for queue in vhost.queues.values()]
    assert {queue.group: queue for queue in queues} == state.by_group
    for node in range(1, 7):
        members = [queue.replicas or (queue.home,) for queue in queues]
        assert state.replica_counts[node] == sum(node in nodes for nodes in members)
        assert state.leader_counts[node] == sum(node == nodes[0] for nodes in members)
        assert {id(q) for q in state.transient_queues_on(node)} == {id(q) for q in queues if q.home == node}
    for connection in ("1", "2"):
        owned = {queue.group for queue in state.queues_of_connection(connection)}
        assert owned == {queue.group for queue in queues if queue.exclusive == connection}
    for vhost in state.vhosts.values():
        for binding in vhost.bindings:
            assert binding.source in vhost.exchanges
            ends = vhost.queues if binding.kind is ResourceKind.QUEUE else vhost.exchanges
            assert binding.destination in ends
            assert binding in vhost.bindings_from(binding.source)
            assert binding in vhost.bindings_to(binding.target)
        assert sum(len(vhost.bindings_from(name)) for name in vhost.exchanges) == len(vhost.bindings)
        assert vhost.tables.keys() == vhost.exchanges.keys()


@pytest.mark.slow
@settings(max_examples=scale_examples(120))
@given(st.lists(any_command, max_size=40), st.data())
def test_replicas_converge_for_any_commands(command_list: list[Command], data: st.DataObject) -> None:
    """The second replica is restored from a snapshot midway and receives every command twice."""
    primary = MetadataReplica()
    for command in command_list:
        primary.commit(command)
    check_consistent(primary.metadata)

    replica = Metadata()
    restart = data.draw(st.integers(0, len(primary.log)))
    for index, payload in enumerate(primary.log):
        if index == restart:
            restored = Metadata()
            restored.restore(replica.snapshot())
            assert restored.snapshot() == replica.snapshot()
            replica = restored
        first = replica.apply(commands.decode_proposal(payload))
        before = replica.snapshot()
        duplicate = replica.apply(commands.decode_proposal(payload))
        assert replica.snapshot() == before
        assert duplicate.is_duplicate
        assert duplicate.events == ()
        assert str(duplicate.error) == str(first.error)
        assert duplicate.value == first.value
    assert replica.snapshot() == primary.metadata.snapshot()
    assert replica.digest() == primary.metadata.digest()
    check_consistent(replica)


@pytest.mark.slow
@settings(max_examples=scale_examples(60))
@given(st.lists(any_command, max_size=30))
def test_rejected_command_changes_nothing(command_list: list[Command]) -> None:
    metadata = MetadataReplica().metadata
    for command in command_list:
        before = metadata.snapshot()
        generation = metadata.generation
        result = metadata.apply(command)
        if result.error is not None or not result.events:
            assert result.events == ()
            assert metadata.generation == generation
        if result.error is not None:
            assert metadata.snapshot() == before


@pytest.mark.slow
@settings(max_examples=scale_examples(60))
@given(st.lists(any_command, max_size=30), st.lists(any_command, max_size=30))
def test_restore_emits_queue_events(before: list[Command], after: list[Command]) -> None:
    """Replaying the events of a restore turns the old set of queues into the snapshot's set."""
    cluster = MetadataReplica()
    for command in before:
        cluster.commit(command)
    lagging = Metadata()
    lagging.restore(cluster.metadata.snapshot())
    known = dict(lagging.state.by_group)
    for command in after:
        cluster.commit(command)
    for event in lagging.restore(cluster.metadata.snapshot()):
        match event:
            case QueueCreated(info):
                assert info.group not in known
                known[info.group] = info
            case QueueDeleted(info, _):
                del known[info.group]
            case QueueChanged(old, new):
                assert known[old.group] == old
                known[new.group] = new
    assert known == cluster.metadata.state.by_group


def test_restore_emits_vhost_user_and_node_events() -> None:
    cluster = MetadataReplica()
    empty = Metadata()
    events = empty.restore(cluster.metadata.snapshot())
    assert VHostCreated("/") in events
    assert UserChanged("guest") in events
    assert {event.node for event in events if isinstance(event, NodeChanged)} == set(
        empty.state.nodes.values()
    )
    removal_events = empty.restore(Metadata().snapshot())
    assert VHostDeleted("/") in removal_events
    assert UserDeleted("guest") in removal_events
    assert len([event for event in removal_events if isinstance(event, NodeRemoved)]) == 3
    assert empty.restore(empty.snapshot()) == []


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"", "Expecting value"),
        (b"\xff{}", "codec can't decode"),
        (b"[]", "not a snapshot"),
        (b'{"format": 99}', "format 99; this release supports formats 16"),
        (b'{"format": 10}', "format 10; this release supports formats 16"),
        (b'{"format": 16}', "damaged metadata snapshot"),
        (b'{"format": 16, "cluster": "", "next_group": 1, "next_node": 1, "vhosts": [1]}', "damaged"),
    ],
)
def test_unreadable_snapshot_is_rejected_and_changes_nothing(data: bytes, text: str) -> None:
    metadata = MetadataReplica().metadata
    before = metadata.snapshot()
    with pytest.raises(ValueError, match=text):
        metadata.restore(data)
    assert metadata.snapshot() == before


@pytest.mark.parametrize("payload", [b"", b"5", b"{}", b'{"op": 5}', b"\x80"])
def test_decoding_invalid_payload_fails(payload: bytes) -> None:
    with pytest.raises(commands.UnknownCommand):
        commands.decode_proposal(payload)


def test_generation_increments_on_changes_that_affect_routing(cluster: MetadataReplica) -> None:
    def increments_generation(command: Command) -> bool:
        before = cluster.metadata.generation
        assert cluster.commit(command).error is None
        return cluster.metadata.generation > before

    binding = Binding("/", "amq.topic", ResourceKind.EXCHANGE, "amq.fanout", "k")
    assert increments_generation(commands.Bind(binding, "1"))
    assert not increments_generation(commands.Bind(binding, "1"))
    assert increments_generation(commands.Unbind(binding, "1"))
    assert increments_generation(commands.SetUser("ann", HASH))
    assert not increments_generation(commands.SetUser("ann", HASH))
    assert not increments_generation(commands.AddNode("node4", {}))


def test_bootstrap_happens_once(cluster: MetadataReplica) -> None:
    before = cluster.metadata.state.users
    assert cluster.commit(bootstrap("test", "root", HASH, NODES)).value == {"created": False}
    refused = cluster.commit(bootstrap("another", "root", HASH, NODES))
    assert "cannot bootstrap cluster 'another': this cluster is already 'test'" in str(refused.error)
    assert cluster.metadata.state.users == before


def test_add_and_remove_nodes(cluster: MetadataReplica) -> None:
    assert cluster.commit(commands.AddNode("node4", {})).value == 4
    assert cluster.commit(commands.AddNode("node4", {"amqp": "here"}, 4)).value == 4
    assert "name 'node4' is taken by node 4" in str(cluster.commit(commands.AddNode("node4", {})).error)
    assert cluster.commit(commands.RemoveNode(4)).error is None
    assert "node IDs cannot be reused" in str(cluster.commit(commands.AddNode("again", {}, 4)).error)
    assert cluster.commit(commands.AddNode("node4", {})).value == 5
    assert str(cluster.commit(commands.RemoveNode(9)).error) == "404 NOT_FOUND - no node 9 in the cluster"


def test_a_node_with_replicas_cannot_be_removed(cluster: MetadataReplica) -> None:
    queue = QueueInfo("/", "q", True, False, None, {}, 0, replicas=(1, 2))
    cluster.commit(commands.DeclareQueue(queue))
    refused = cluster.commit(commands.RemoveNode(2))
    assert "node 2 still has replicas of 1 queues: move them first" in str(refused.error)
    moved = cluster.commit(commands.SetReplicas("/", "q", 1, [1, 3]))
    assert [type(event) for event in moved.events] == [QueueChanged]
    assert cluster.commit(commands.RemoveNode(2)).error is None


@pytest.mark.parametrize(
    ("group", "replicas", "text"),
    [
        (2, [1], "was deleted and redeclared in the meantime"),
        (1, [], "must be one or more different nodes"),
        (1, [1, 1], "must be one or more different nodes"),
        (1, [1, 9], "node 9 is not in the cluster"),
    ],
)
def test_invalid_replica_sets_are_rejected(
    cluster: MetadataReplica, group: int, replicas: list[int], text: str
) -> None:
    queue = QueueInfo("/", "q", True, False, None, {}, 0, replicas=(1, 2))
    cluster.commit(commands.DeclareQueue(queue))
    assert text in str(cluster.commit(commands.SetReplicas("/", "q", group, replicas)).error)


def test_node_restart_drops_transient_queues_and_stale_commands(cluster: MetadataReplica) -> None:
    state = cluster.metadata.state
    cluster.commit(commands.NodeStarted(2, 20))
    for name, home in (("here", 2), ("there", 3)):
        queue = QueueInfo("/", name, False, False, None, {}, 0, home=home)
        cluster.metadata.apply(commands.Proposal(commands.DeclareQueue(queue), 20, home))
    restarted = cluster.commit(commands.NodeStarted(2, 21))
    deleted = [event for event in restarted.events if isinstance(event, QueueDeleted)]
    assert [(event.info.name, event.reason) for event in deleted] == [("here", Reason.NODE_GONE)]
    assert cluster.queue("there") is not None
    assert state.nodes[2].boot == 21

    late = commands.Proposal(
        commands.DeclareQueue(QueueInfo("/", "late", False, False, None, {}, 0, home=2)), 20, 9
    )
    assert "was not applied: the node process that sent it" in str(cluster.metadata.apply(late).error)
    assert cluster.queue("late") is None
    assert cluster.commit(commands.NodeGone(2, 20)).events == ()
    assert cluster.commit(commands.NodeGone(2, 21)).error is None


def test_vhosts(cluster: MetadataReplica) -> None:
    assert cluster.commit(commands.SetVhost("v", "first")).value == {"created": True}
    assert cluster.commit(commands.SetVhost("v", "second")).value == {"created": False}
    assert cluster.metadata.state.vhosts["v"].description == "second"
    queue = QueueInfo("v", "q", True, False, None, {}, 0, replicas=(1,))
    cluster.commit(commands.DeclareQueue(queue))
    cluster.commit(commands.Bind(Binding("v", "amq.topic", ResourceKind.QUEUE, "q", "#"), "1"))
    events = cluster.commit(commands.DeleteVhost("v")).events
    assert [event.reason for event in events if isinstance(event, QueueDeleted)] == [Reason.VHOST_DELETED]
    assert events[-1] == VHostDeleted("v")
    assert str(cluster.commit(commands.DeleteVhost("v")).error) == "530 NOT_ALLOWED - vhost v not found"
    for name in ("", "v" * 256):
        assert cluster.commit(commands.SetVhost(name)).error is not None


def test_set_user_preserves_omitted_fields(cluster: MetadataReplica) -> None:
    users = cluster.metadata.state.users
    cluster.commit(commands.SetUser("ann", HASH, ["operator"]))
    cluster.commit(commands.SetUser("ann", tags=["monitoring"]))
    assert users["ann"].password_hash == HASH
    assert users["ann"].tags == ("monitoring",)
    cluster.commit(commands.SetUser("ann", ""))
    assert users["ann"].password_hash == ""
    assert users["ann"].tags == ("monitoring",)
    with pytest.raises(ValueError, match="not a password hash"):
        commands.SetUser("ann", "plain").validate()
    assert str(cluster.commit(commands.DeleteUser("bob")).error) == "404 NOT_FOUND - no user 'bob'"


def test_replicated_queue_requires_a_live_node(cluster: MetadataReplica) -> None:
    queue = QueueInfo("/", "q", True, False, None, {}, 0)
    refused = cluster.commit(commands.DeclareQueue(queue, commands.Placement(3, (7,), 1)))
    assert "no node in the cluster is available to host a replica of the queue" in str(refused.error)


def test_snapshots_are_compact_json() -> None:
    value = json.loads(MetadataReplica().metadata.snapshot())
    assert value["format"] == NEWEST_FORMAT


def test_unexpected_exception_rejects_command_as_internal_error(monkeypatch: pytest.MonkeyPatch) -> None:
    exception = ZeroDivisionError("planted")

    def change(state: MetadataState, command: Command) -> tuple[object, list[Event]]:
        raise exception

    monkeypatch.setattr(
        "brokers.embedded.engine.core.metadata.state_machine.CHANGES", {commands.SetUser: change}
    )
    result = Metadata().apply(commands.SetUser("ann"))
    assert result.error is not None
    assert result.error.code == 541
    assert result.error.__cause__ == exception
