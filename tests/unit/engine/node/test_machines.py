"""Cluster membership as machines join, are replaced and leave."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig, NodeConfig
from brokers.embedded.engine.control.api import Invite, Join, Survivor
from brokers.embedded.engine.control.protocol import CONFLICT, ControlError, timed_out
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import QueueInfo
from brokers.embedded.engine.core.raft.types import Membership
from brokers.embedded.engine.node.cluster.machines import INVITATION_TTL_S, Machines
from tests.timeouts import WAIT_TIMEOUT_S
from tests.unit import virtual_time
from tests.unit.engine.node.support import assemble


def machines_with(
    commit: Callable[[Command], Awaitable[object]] | None = None, **collaborators: object
) -> Machines:
    """Return a ``Machines`` that passes its commands to ``commit``."""
    return assemble(Machines, committer=SimpleNamespace(commit=commit), **collaborators)


def test_concurrently_joining_machines_get_distinct_nodes_and_replicas() -> None:
    metadata = Metadata()
    metadata.apply(commands.SetVhost("/"))
    metadata.apply(commands.AddNode("node1", {"amqp": "10.0.0.1:5672"}))
    for name in ("orders", "deleted"):
        queue = QueueInfo("/", name, True, False, None, {}, 0)
        metadata.apply(commands.DeclareQueue(queue, commands.Placement(1, (1,), 1)))

    async def commit(command: Command) -> object:
        await asyncio.sleep(0)  # both joins are submitted before either is committed
        if getattr(command, "name", "") == "deleted":
            metadata.apply(commands.DeleteQueue("/", "deleted"))
        result = metadata.apply(command)
        if result.error is not None:
            raise ControlError(CONFLICT, result.error.text)
        return {}

    async def join(host: str) -> NodeConfig:
        machines = machines_with(commit, metadata=metadata)
        newcomer = await machines.register_node(
            NodeConfig.from_amqp_port(5672, 0, "", host, f"key of {host}")
        )
        await machines.place_replicas(newcomer.id, set())
        return newcomer

    async def scenario() -> tuple[NodeConfig, ...]:
        return await asyncio.gather(join("10.0.0.2"), join("10.0.0.3"))

    for newcomer in virtual_time.run(scenario()):
        assert metadata.state.nodes[newcomer.id].addresses == newcomer.addresses
    assert [sorted(queue.replicas) for queue in metadata.state.queues()] == [[1, 2, 3]]


@pytest.mark.parametrize("timeouts", [0, 1])
def test_placement_retries_and_restores_a_replica_that_a_concurrent_join_overwrote(timeouts: int) -> None:
    metadata = Metadata()
    metadata.apply(commands.SetVhost("/"))
    for number in (1, 2, 3):
        node = NodeConfig.from_amqp_port(5672, number, f"node{number}", f"10.0.0.{number}", f"key {number}")
        metadata.apply(commands.AddNode(node.name, node.addresses))
    queue = QueueInfo("/", "orders", True, False, None, {}, 0)
    metadata.apply(commands.DeclareQueue(queue, commands.Placement(1, (1,), 1)))
    errors = [timed_out("no majority")] * timeouts

    async def commit(command: Command) -> object:
        if errors:
            raise errors.pop()
        return metadata.apply(command)

    async def scenario() -> None:
        await machines_with(commit, metadata=metadata).place_replicas(3, set())
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    virtual_time.run(scenario())
    assert [sorted(queue.replicas) for queue in metadata.state.queues()] == [[1, 2, 3]]


def test_replacement_resumes_when_the_node_that_started_it_is_lost() -> None:
    metadata = Metadata()
    metadata.apply(commands.SetVhost("/"))
    for number in (1, 2, 3):
        node = NodeConfig.from_amqp_port(
            5672, number, f"node{number}", f"10.0.0.{min(number, 2)}", f"key {number}"
        )
        # node 3 replaces node 2
        addresses = {"amqp": "10.0.0.2:5672"} if number == 2 else node.addresses
        metadata.apply(commands.AddNode(node.name, addresses))
    metadata.apply(
        commands.DeclareQueue(
            QueueInfo("/", "orders", True, False, None, {}, 0), commands.Placement(1, (1, 2), 1)
        )
    )

    async def commit(command: Command) -> object:
        return metadata.apply(command)

    async def scenario() -> None:
        replication = SimpleNamespace(multi=SimpleNamespace(is_leader=lambda group: True))
        machines = machines_with(commit, metadata=metadata, replication=replication)
        machines.resume_pending()
        while 2 in metadata.state.nodes:
            await asyncio.sleep(0)

    virtual_time.run(asyncio.wait_for(scenario(), WAIT_TIMEOUT_S))
    assert [sorted(queue.replicas) for queue in metadata.state.queues()] == [[1, 3]]


def test_two_nodes_can_complete_the_same_replacement(caplog: pytest.LogCaptureFixture) -> None:
    metadata = Metadata()
    for number in (1, 2):
        metadata.apply(commands.AddNode(f"node{number}", {"amqp": f"10.0.0.{number}:5672"}))

    async def commit(command: Command) -> object:
        await asyncio.sleep(0)
        result = metadata.apply(command)
        if result.error is not None:
            raise ControlError(CONFLICT, result.error.text)
        return {}

    async def scenario() -> None:
        machines = [machines_with(commit, metadata=metadata) for _ in range(2)]
        settling = [asyncio.create_task(item.place_replicas(1, {2})) for item in machines]
        await asyncio.wait(settling, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.sleep(0)
        for item in settling:
            item.cancel()

    virtual_time.run(scenario())
    assert list(metadata.state.nodes) == [1]
    assert not caplog.records


def test_join_with_an_invitation_cannot_displace_existing_nodes(tmp_path: Path) -> None:
    me, running, lost = (
        NodeConfig.from_amqp_port(5672, n, f"node{n}", f"10.0.0.{n}", f"key{n}") for n in (1, 2, 3)
    )

    async def ask(node: int, command: object) -> None:
        if node == lost.id:
            raise timed_out("its connection ends while it is asked")

    async def reach(host: str, port: int) -> None:
        raise ControlError(CONFLICT, "nothing was against it")

    scheduler = SimpleNamespace(now=lambda: 0.0)
    machines = machines_with(
        peers=SimpleNamespace(format=NEWEST_FORMAT),
        local=SimpleNamespace(
            config=SimpleNamespace(
                nodes=(me, running, lost),
                secret=bytes,
                inherited_files=dict,
                rotation=lambda credential: None,
            ),
            me=me,
        ),
        credentials=SimpleNamespace(tls=object(), join_secret=SimpleNamespace(current=None)),
        scheduler=scheduler,
        calls=SimpleNamespace(call_node=ask),
        metadata=Metadata(),
    )
    vars(machines)["_check_port"] = reach
    virtual_time.run(machines.do_invite(Invite()))
    [name] = machines._invitations
    newcomer = asdict(replace(lost, certificate=machine_keys.certificate(tmp_path)))

    def join_error(**overrides: object) -> str:
        params = {
            **newcomer,
            "invitation": name,
            "format": NEWEST_FORMAT,
            "time": int(time.time()),
            **overrides,
        }
        with pytest.raises(ControlError) as caught:
            virtual_time.run(machines.do_join(Join.from_params(params)))
        return caught.value.text

    assert join_error() == "nothing was against it"
    assert "node1 runs there" in join_error(host=me.host)
    assert "node2 runs there" in join_error(host=running.host)
    assert "certificate" in join_error(certificate="AAAA")
    assert "would both be" in join_error(peer=lost.management)
    assert "not an address by which" in join_error(host="127.0.0.1")
    scheduler.now = lambda: INVITATION_TTL_S
    assert "over an hour old" in join_error(), (
        "an expired invitation must be rejected even on a connection that was opened in time"
    )


@pytest.mark.parametrize(
    ("voters", "needed"),
    [
        ({2: (1, 2, 3), 3: (1, 2, 3)}, False),
        ({2: (2,), 3: ()}, False),
        ({2: (), 3: ()}, True),  # neither replica has received any entries yet
        ({1: (1,), 2: (1,), 3: (1,)}, True),
        ({2: (1, 2), 3: (1, 2)}, True),
        ({2: (1, 2, 3)}, True),
        ({}, True),
    ],
)
def test_node_is_not_removed_while_a_queue_needs_its_vote(
    voters: dict[int, tuple[int, ...]], needed: bool
) -> None:
    """``voters`` maps each responding node to the voters that it knows."""
    metadata = Metadata()
    metadata.apply(commands.SetVhost("/"))
    for number in (1, 2, 3):
        metadata.apply(commands.AddNode(f"node{number}", {"amqp": f"10.0.0.{number}:5672"}))
    queue = QueueInfo("/", "orders", True, False, None, {}, 0)
    metadata.apply(commands.DeclareQueue(queue, commands.Placement(1, (1, 2, 3), 1)))
    [group] = metadata.state.by_group

    async def call_all(command: object) -> tuple[object, list[str]]:
        survivors = [
            Survivor(group, node, 1, len(known), 1, known, False, 0) for node, known in voters.items()
        ]
        return {survivor.node: SimpleNamespace(survivors=[survivor]) for survivor in survivors}, []

    machines = machines_with(metadata=metadata, calls=SimpleNamespace(call_all=call_all))
    with pytest.raises(ControlError, match="need for a quorum: orders") if needed else nullcontext():
        virtual_time.run(machines.check_queue_quorums("node1", {1}))


def test_returning_node_learns_of_new_nodes_but_not_of_removed_ones(tmp_path: Path) -> None:
    first, second, third = (
        NodeConfig.from_amqp_port(5672, n, f"node{n}", f"10.0.0.{n}", f"key{n}") for n in (1, 2, 3)
    )
    # node 2 has left
    config = ClusterConfig(tmp_path, "id", "name", (first,), (1,), next_id=3, host=first.host)
    followed: list[NodeConfig] = []
    machines = machines_with(
        local=SimpleNamespace(config=config, me=first), peers=SimpleNamespace(set_members=followed.extend)
    )
    machines.on_members((replace(first, host="10.0.0.9"), second, third))
    assert followed == [third]


def test_new_node_ignores_addresses_recorded_before_it_joined(tmp_path: Path) -> None:
    """The cluster then ran on one machine, so its nodes had loopback addresses."""
    other, me = (NodeConfig.from_amqp_port(5672, n, f"node{n}", f"10.0.0.{n}", f"key{n}") for n in (1, 2))
    config = ClusterConfig(tmp_path, "id", "name", (other, me), (1,), host=me.host)
    config.save()
    metadata = Metadata()
    peers = SimpleNamespace(
        set_members=lambda others: None,
        flush=lambda: None,
        connections={},
        connected_hosts=dict,
        format=NEWEST_FORMAT,
    )
    machines = machines_with(local=SimpleNamespace(config=config, me=me), metadata=metadata, peers=peers)

    async def learn() -> None:
        for addresses, notify in (
            ({"amqp": "127.0.0.1:5672"}, machines.on_nodes_changed),
            (other.addresses, machines.on_metadata_current),
        ):
            metadata.apply(commands.AddNode(other.name, addresses, other.id))
            notify()
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
            assert ClusterConfig.load(tmp_path).nodes == (other, me)

    virtual_time.run(learn())


def test_removed_node_stays_connected_while_it_votes_and_is_notified_before_disconnecting(
    tmp_path: Path,
) -> None:
    me, other = (NodeConfig.from_amqp_port(5672, n, f"node{n}", f"10.0.0.{n}", f"key{n}") for n in (1, 2))
    config = ClusterConfig(tmp_path, "id", "name", (me, other), (1,), host=me.host)
    config.save()
    metadata = Metadata()
    for node in config.nodes:
        metadata.apply(commands.AddNode(node.name, node.addresses, node.id))
    metadata.apply(commands.RemoveNode(other.id))
    events: list[object] = []
    connections = {other.id: None}

    def set_peers(others: Iterable[NodeConfig]) -> None:
        events.append(list(others))
        if not events[-1]:
            connections.clear()

    peers = SimpleNamespace(
        connections=connections,
        format=NEWEST_FORMAT,
        connected_hosts=dict,
        send=lambda peer, channel, parts, lane: events.append((peer, parts)),
        flush=lambda: events.append("flushed"),
        set_members=set_peers,
    )

    status = SimpleNamespace(membership=Membership.of([me.id, other.id]))
    machines = machines_with(
        local=SimpleNamespace(config=config, me=me),
        peers=peers,
        credentials=SimpleNamespace(tls=None),
        directory=SimpleNamespace(live_nodes=lambda: [me.id, *connections]),
        metadata=metadata,
        replication=SimpleNamespace(
            multi=SimpleNamespace(status=lambda group: status, is_leader=lambda group: False)
        ),
    )

    async def follow() -> None:
        machines.on_metadata_current()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        assert events == ["flushed", [other]]
        assert ClusterConfig.load(tmp_path).nodes == (me, other)
        events.clear()
        status.membership = Membership.of([me.id])
        machines.resume_pending()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    virtual_time.run(follow())
    assert events == [(other.id, [b'{"is_removed":true}']), "flushed", []]
