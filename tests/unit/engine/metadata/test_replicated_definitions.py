"""A standby's definitions converge to its primary's, and one that fails holds back no other."""

from __future__ import annotations

import asyncio
import random
import zlib
from collections.abc import Mapping
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.amqp.table import Timestamp
from brokers.embedded.engine.core.metadata import commands, site_pair
from brokers.embedded.engine.core.metadata.budget import MAX_REMOVED_BYTES, UNFINISHED
from brokers.embedded.engine.core.metadata.changes import standby as standby_changes
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.replicated_definitions import (
    affects_standby,
    encode_definitions,
    encode_queues,
)
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.metadata.topology import (
    Binding,
    Exchange,
    Permission,
    QueueInfo,
    ResourceKind,
    TopicPermission,
)
from brokers.embedded.engine.standby.definitions import (
    MAX_ENTRY_BYTES,
    StandbyDefinitions,
    split_into_entries,
)
from tests.unit.engine.links.test_stream_source import subscribe
from tests.unit.engine.metadata.support import encode
from tests.unit.engine.metadata.test_site import add_queue, apply, new_site

JSON_VALUES = (
    1,
    1.0,
    True,
    0,
    0.0,
    -0.0,
    False,
    None,
    "\udc80",
    [1],
    [1.0],
    {"a": 1, "b": 2},
    {"b": 2, "a": 1},
)
TABLE_VALUES = (*JSON_VALUES, float("nan"), Decimal("1.0"), Decimal(1), Timestamp(1), b"1", {"$time": 1})


class Standby:
    """Runs ``StandbyDefinitions`` on a state machine, and records the entries that it commits."""

    def __init__(self, metadata: Metadata) -> None:
        self.metadata = metadata
        self.now = 0.0
        self.results: list[Result] = []
        apply(metadata, commands.change_site(0, {"role": "standby"}))
        cluster = Mock(metadata=metadata, scheduler=SimpleNamespace(now=lambda: self.now))
        cluster.directory.placement_nodes.return_value = [1]
        cluster.local.me.id = 1
        self.definitions = StandbyDefinitions(cluster, Mock(committer=self))

    async def commit(self, command: Command) -> Any:
        while True:
            self.results.append(result := apply(self.metadata, command, budget_bytes=MAX_REMOVED_BYTES))
            if result.value != UNFINISHED:
                return result.value

    def follow(self, primary: Metadata, *extra_lines: bytes) -> tuple[str, ...]:
        lines = [*encode_queues(primary.state), b"", *encode_definitions(primary.state), *extra_lines]

        async def run() -> None:
            await self.definitions.load(
                api.ReplicatedDefinitions(version="1", next_group=0, data=zlib.compress(b"\n".join(lines)))
            )
            await self.definitions.apply()
            await self.definitions.apply_checkpoints(self.definitions.checkpoints)

        self.results.clear()
        asyncio.run(run())
        return self.metadata.state.site.failed_definitions


def set_policy(vhost: str, name: str, definition: Mapping[str, object], is_operator: bool = False) -> Command:
    return commands.SetPolicy(vhost, Policy(name, ".*", definition=definition), is_operator)


def random_command(rng: random.Random) -> Command:
    """Return a change with so few names and values that two sites often have nearly equal definitions."""
    pick = rng.choice
    vhost = pick(("/", "/", "other"))
    name = pick("ab")
    user = pick(("ann", "bob"))
    flag = pick((True, False))
    value = pick(JSON_VALUES)
    table = {"x": pick(TABLE_VALUES)}
    binding = Binding(vhost, pick("ab"), pick(list(ResourceKind)), name, "", table)
    parameter = Parameter(vhost, "shovel", name, {"x": value}, pick((user, None)), is_sealed=flag)
    choices: list[Command] = [
        commands.SetVhost(vhost, name, [name], pick(("", "quorum"))),
        commands.SetDeletionProtection(vhost, flag),
        commands.SetTracing(vhost, flag),
        commands.SetVhostLimits(vhost, {"max-connections": pick((-1, 0, 1))}),
        commands.SetUser(user, None, [name], {"max-channels": pick((-1, 0, 1))}),
        commands.DeleteUser(user),
        commands.SetPermissions(user, vhost, Permission(name, "", "")),
        commands.SetTopicPermissions(user, vhost, name, TopicPermission(name, "")),
        commands.SetGlobalParameter(name, value),
        set_policy(vhost, name, table, flag),
        commands.SetParameter(parameter, pick((True, False))),
        commands.DeleteParameter(vhost, "shovel", name),
        commands.DeclareExchange(
            Exchange(vhost, name, pick(("direct", "headers")), True, flag, False, table)
        ),
        commands.DeleteExchange(vhost, name),
        commands.DeclareQueue(QueueInfo("/", name, True, False, None, {}, 0, (1,))),
        commands.Bind(binding, ""),
        commands.Bind(binding, ""),
    ]
    return pick(choices)


def change_randomly(site: Metadata, rng: random.Random) -> None:
    before = set(encode_definitions(site.state))
    for _ in range(40):
        result = site.apply(commands.decode_proposal(encode(commands.Proposal(random_command(rng)))))
        assert result.error is None or result.error.__cause__ is None
        after = set(encode_definitions(site.state))
        assert before == after or any(affects_standby(site.state, event) for event in result.events)
        before = after


@pytest.mark.parametrize("seed", range(25))
def test_any_standby_converges_to_any_primary(seed: int) -> None:
    rng = random.Random(seed)
    metadata = new_site("installer")
    change_randomly(metadata, rng)
    standby = Standby(metadata)
    for _ in range(3):
        change_randomly(primary := new_site(), rng)
        assert standby.follow(primary) == ()
        assert set(encode_definitions(metadata.state)) == set(encode_definitions(primary.state))


@pytest.mark.parametrize(("old", "new"), [(5, 5.0), (1, True), (0.0, -0.0)])
def test_values_that_python_considers_equal_are_replicated(old: object, new: object) -> None:
    primary = new_site()
    standby = Standby(new_site())
    for value in (old, new):
        apply(
            primary,
            commands.SetParameter(Parameter("/", "shovel", "s", {"reconnect-delay": value})),
            set_policy("/", "p", {"x": value}),
        )
        assert standby.follow(primary) == ()
    vhost = standby.metadata.state.vhosts["/"]
    assert repr(vhost.parameters["shovel", "s"].value["reconnect-delay"]) == repr(new)
    assert repr(vhost.policies["p"].definition["x"]) == repr(new)


def test_a_failure_is_named_and_retried_alone_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    primary = new_site()
    standby = Standby(new_site())
    apply(primary, commands.DeclareQueue(QueueInfo("/", "orders", True, False, None, {}, 0, (1,))))
    monkeypatch.setattr(standby_changes, "place_replicas", Mock(side_effect=KeyError))
    failure = 'add_queue {"vhost": "/", "name": "orders"}: internal error: KeyError'
    assert standby.follow(primary) == (failure,)
    apply(primary, commands.SetUser("app", ""))
    assert standby.follow(primary) == (failure,)
    assert [result.value for result in standby.results] == [{"failures": []}]
    assert "app" in standby.metadata.state.users
    for delay_s in (1, 2, 4):
        standby.now += delay_s - 0.5
        assert not standby.definitions.is_retry_due
        standby.now += 0.5
        assert standby.follow(primary) == (failure,)
        assert len(standby.results) == 1
    monkeypatch.undo()
    standby.now += 8
    assert standby.follow(primary) == ()


def test_an_unknown_kind_holds_back_no_other() -> None:
    primary = new_site()
    standby = Standby(new_site())
    apply(primary, commands.SetUser("app", ""))
    [failure] = standby.follow(primary, b'{"op":"set_future"}')
    assert failure.startswith("set_future: this kind of definition is unknown")
    assert "app" in standby.metadata.state.users


def test_a_definition_with_an_unknown_field_is_not_removed() -> None:
    primary = new_site()
    standby = Standby(new_site())
    apply(standby.metadata, commands.Replicate(1, [commands.SetUser("app", "")]))
    [failure] = standby.follow(primary, b'{"future":1,"op":"set_user","user":"app"}')
    assert failure.startswith("set_user: this kind of definition is unknown")
    assert "app" in standby.metadata.state.users


@pytest.mark.slow
def test_an_exchange_with_many_bindings_is_replaced_in_steps() -> None:
    primary = new_site()
    metadata = new_site()
    bindings = [Binding("/", "a", ResourceKind.EXCHANGE, "amq.topic", str(key)) for key in range(2500)]
    for site, type_ in ((primary, "direct"), (metadata, "topic")):
        apply(
            site,
            commands.DeclareExchange(Exchange("/", "a", type_)),
            *(commands.Bind(b, "") for b in bindings),
        )
    standby = Standby(metadata)
    assert standby.follow(primary) == ()
    assert (
        max(len(getattr(event, "removed", ())) for r in standby.results for event in r.events)
        < len(bindings) / 2
    )
    assert set(encode_definitions(metadata.state)) == set(encode_definitions(primary.state))


def test_entries_are_limited_except_for_the_replacement_of_queues() -> None:
    large = [commands.SetGlobalParameter(name, "x" * (MAX_ENTRY_BYTES // 2)) for name in "ab"]
    retirements = [commands.RetireQueue(group, group % 2) for group in range(300)]
    assert list(map(len, split_into_entries(large))) == [1, 1]
    assert list(map(len, split_into_entries(retirements))) == [150, 100, 50]
    delayed = [*retirements[:200:2], commands.DeleteExchange("/", "later")]
    assert list(map(len, split_into_entries(delayed))) == [101]


def test_progress_of_an_earlier_cut_does_not_apply_to_a_recreated_queue() -> None:
    primary = new_site()
    standby = Standby(new_site())
    apply(primary, add_queue("/", "copy"))
    apply(primary, commands.SetStreamCopy("/", "copy", primary.state.queue("/", "copy").group, {"offset": 9}))
    standby.follow(primary)
    assert standby.metadata.state.vhost("/").link_checkpoints
    earlier = standby.definitions.checkpoints
    apply(primary, commands.DeleteQueue("/", "copy"))
    apply(primary, add_queue("/", "copy"))
    standby.follow(primary)
    asyncio.run(standby.definitions.apply_checkpoints(earlier))
    assert not standby.metadata.state.vhost("/").link_checkpoints


def test_the_name_of_a_shovels_queue_does_not_wait_for_a_cut() -> None:
    primary = new_site()
    standby = Standby(new_site())
    apply(primary, commands.SetLinkCheckpoint("/", "shovel:s", {"queue": "own", "remaining": 3}))
    standby.follow(primary)
    asyncio.run(standby.definitions.apply_checkpoints({}))
    assert standby.metadata.state.vhost("/").link_checkpoints == {"shovel:s": {"queue": "own"}}


def test_only_the_name_of_a_shovels_queue_is_announced_at_once() -> None:
    primary = new_site()
    for is_announced in (True, False):
        result = apply(primary, commands.SetLinkCheckpoint("/", "shovel:s", {"queue": "own"}))
        assert any(affects_standby(primary.state, event) for event in result.events) == is_announced


@pytest.mark.parametrize(("replicated_queue", "since"), [(None, 0), ("before an edit", 0), ("a", 1000)])
def test_a_stream_shovel_skips_nothing_after_a_forced_promotion(
    replicated_queue: str | None, since: int
) -> None:
    primary = new_site()
    standby = Standby(new_site())
    apply(primary, commands.SetParameter(Parameter("/", "shovel", "s", {})))
    if replicated_queue:
        apply(primary, commands.SetLinkCheckpoint("/", "shovel:s", subscribe({}, queue=replicated_queue)[1]))
    standby.follow(primary)
    state = standby.metadata.state
    state.format = standby_changes.PROMOTED_SHOVELS_FORMAT
    apply(standby.metadata, commands.change_site(state.site.version, site_pair.promote(state.site)))
    offset, checkpoint = subscribe(state.vhost("/").link_checkpoints.get("shovel:s", {}))
    assert offset == Timestamp(since)
    assert "is_restored" not in checkpoint
