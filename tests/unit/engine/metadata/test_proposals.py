"""The encoding of metadata commands, and what a proposer and a replica do with a newer or invalid one."""

from __future__ import annotations

from cProfile import Profile
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, ClassVar, get_args

import pytest

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.core import formats
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.table import MAX_DEPTH, Timestamp
from brokers.embedded.engine.core.formats import Since
from brokers.embedded.engine.core.metadata import codec, commands, mqtt_changes, snapshot
from brokers.embedded.engine.core.metadata.changes import CHANGES
from brokers.embedded.engine.core.metadata.commands import Command, Proposal, UnknownCommand
from brokers.embedded.engine.core.metadata.mqtt import Exchanges, Session
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.state_machine import Result
from brokers.embedded.engine.core.metadata.topology import Binding, NodeInfo, ResourceKind, User
from brokers.embedded.engine.node.cluster.metadata_service import MetadataService
from brokers.embedded.engine.node.cluster.provisioning import DefaultAccess
from tests.unit.engine.metadata.support import MetadataReplica, encode

NEXT_FORMAT = NEWEST_FORMAT + 1


class NewCommand(Command, frozen=True, tag="new_command"):
    SINCE_FORMAT: ClassVar[int] = NEXT_FORMAT


class NewRemoveNode(Command, frozen=True, tag="remove_node"):
    node: int
    is_forced: Annotated[bool, formats.Since(NEXT_FORMAT)] = False


def test_every_command_has_an_explicit_tag_and_a_function() -> None:
    assert CHANGES.keys() == set(get_args(commands.AnyCommand))


def test_defaults_are_omitted() -> None:
    assert encode(Proposal(commands.SetPolicy("/", Policy("p", "q")))) == (
        b'{"command":{"op":"set_policy","vhost":"/","policy":{"name":"p","pattern":"q"}}}'
    )
    assert codec.encode(mqtt_changes.Connect("/", "c", "", Session("s", user="u"), True)) == (
        b'["connect","/","c","",["s","",false,"u"],true]'
    )


def test_table_values_survive_a_command_and_a_snapshot(cluster: MetadataReplica) -> None:
    nested: object = 1
    for _ in range(MAX_DEPTH - 1):
        nested = {"$table": nested}
    values = [b"\xff", float("nan"), -0.0, 1.0, True, 10**30, Decimal("1.0"), Timestamp(1), "\udcff", None]
    for table in ({"\udc80": values, "$time": 1}, {"$bytes": "a"}, {"": nested}):
        binding = Binding("/", "amq.direct", ResourceKind.EXCHANGE, "amq.topic", "\udcfe", table)
        assert cluster.commit(commands.Bind(binding)).error is None
        *_, restored = snapshot.load(cluster.metadata.snapshot()).vhosts["/"].bindings
        assert repr(restored) == repr(binding)
        assert restored.key == binding.key


@pytest.mark.parametrize(
    "command",
    [
        b'{"op":"fly"}',
        b'{"op":"remove_node","node":1,"is_forced":true}',
        b'{"op":"remove_node","node":1},"priority":1',
        b'{"op":"delete_queue","vhost":"/","name":"q","reason":"boredom"}',
        b'{"op":"set_policy","vhost":"/","policy":{"name":"p","pattern":"q","new":1}}',
        b'{"op":"replicate","version":0,"commands":[{"op":"delete_user","user":"u","new":1}]}',
        b'{"op":"change_site","version":0,"fields":["new"],"values":{"new":1}}',
        b'{"op":"change_mqtt_sessions","now_ms":0,"changes":[["delete","/","c","","new"]]}',
    ],
)
def test_a_command_of_a_newer_release_stops_the_node(command: bytes) -> None:
    with pytest.raises(UnknownCommand, match="this node is too old"):
        commands.decode_proposal(b'{"command":%s}' % command)


@pytest.mark.parametrize("value", ["1", True, 1.5, None, object()])
def test_a_command_that_replicas_cannot_decode_is_not_proposed(value: Any) -> None:
    with pytest.raises(AmqpError, match="cannot propose remove_node"):
        encode(Proposal(commands.RemoveNode(value)))


@pytest.mark.parametrize("command", [NewCommand(), NewRemoveNode(3, is_forced=True)])
def test_a_newer_command_or_field_is_refused_during_an_upgrade(
    cluster: MetadataReplica, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    monkeypatch.setattr(formats, "NEWEST_FORMAT", NEXT_FORMAT)
    log: list[bytes] = []
    results: list[Result] = []

    def forward(payload: bytes) -> bool:
        log.append(payload)
        return True

    service = MetadataService(cluster.metadata, 9, forward=forward, on_event=lambda event: None)
    service.submit(command, results.append, 0)
    service.submit(NewRemoveNode(3), results.append, 0)
    service.tick(0)
    [payload] = log
    service.apply(payload)
    refused, applied = results
    assert refused.error is not None
    assert refused.error.code == 406
    assert f"needs cluster format {NEXT_FORMAT}" in refused.error.text
    assert applied.error is None
    assert list(cluster.metadata.state.nodes) == [1, 2]


def test_the_codec_does_not_visit_each_qos2_exchange() -> None:
    def count_calls(count: int) -> int:
        exchanges = Exchanges(tuple((packet_id, True, (1,)) for packet_id in range(count)))
        change = mqtt_changes.SaveExchanges("/", "c", "", exchanges)
        with Profile() as profile:
            encode(Proposal(commands.ChangeMqttSessions([change], 0)))
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(1)  # Fills the caches.
    assert count_calls(1000) < count_calls(1) + 100


@dataclass(frozen=True)
class NewUser(User):
    is_locked: Annotated[bool, Since(NEXT_FORMAT)] = False


def test_snapshot_with_a_newer_field_is_refused_during_an_upgrade(
    cluster: MetadataReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(formats, "NEWEST_FORMAT", NEXT_FORMAT)
    state = cluster.metadata.state
    state.users["locked"] = NewUser("locked", "", (), is_locked=True)
    with pytest.raises(formats.FormatTooOld):
        snapshot.dump(state)


def test_bootstrap_is_checked_against_the_format_that_it_sets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formats, "NEWEST_FORMAT", NEXT_FORMAT)
    monkeypatch.setattr(commands.Bootstrap, "SINCE_FORMAT", NEXT_FORMAT)
    bootstrap = DefaultAccess.from_environment().bootstrap_command
    assert commands.encode_proposal(Proposal(bootstrap("cluster", [], NEXT_FORMAT)), NEWEST_FORMAT)
    with pytest.raises(AmqpError, match="needs cluster format"):
        commands.encode_proposal(Proposal(bootstrap("cluster", [], NEWEST_FORMAT)), NEWEST_FORMAT)


def test_unknown_field_in_the_value_of_a_dict_is_rejected() -> None:
    with pytest.raises(ValueError, match="NodeInfo has no field newer"):
        codec.decode(b'{"a":{"id":1,"name":"a","addresses":{},"newer":1}}', dict[str, NodeInfo])
