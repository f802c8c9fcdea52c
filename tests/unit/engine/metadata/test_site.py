"""The role of a site, and the definitions that a standby replicates."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from brokers.embedded.engine.control.site_rows import FIRST_SYNC, ReplicationProgress
from brokers.embedded.engine.core.metadata import codec, commands, site_pair
from brokers.embedded.engine.core.metadata.commands import Command
from brokers.embedded.engine.core.metadata.passwords import hash_password
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.replicated_definitions import (
    DefinitionChanges,
    affects_standby,
    encode_definitions,
)
from brokers.embedded.engine.core.metadata.site import ROLLBACK_VHOST, STAGING_PREFIX, Site, SiteRole
from brokers.embedded.engine.core.metadata.site_pair import SiteReport
from brokers.embedded.engine.core.metadata.state_machine import Metadata, Result
from brokers.embedded.engine.core.metadata.topology import (
    CONSOLE_VHOST,
    Binding,
    Exchange,
    NodeInfo,
    Permission,
    QueueInfo,
    ResourceKind,
    TopicPermission,
)
from brokers.embedded.engine.core.routing.delayed import DELAYED_EXCHANGE_TYPE
from brokers.embedded.engine.standby.roles import SiteApi
from tests.unit.engine.metadata.support import bootstrap, encode

PLACE = commands.Placement(1, (1,), 1)
BINDING = Binding("/", "amq.topic", ResourceKind.QUEUE, "orders", "#")


def apply(metadata: Metadata, *pending: Command, budget_bytes: int | None = None) -> Result:
    for command in pending:
        result = metadata.apply(
            commands.decode_proposal(encode(commands.Proposal(command, budget_bytes=budget_bytes)))
        )
        assert result.error is None
    return result


def new_site(user: str = "guest", **changes: object) -> Metadata:
    metadata = Metadata()
    apply(
        metadata,
        bootstrap("cluster", user, hash_password("secret", b"salt"), [NodeInfo(1, "node1")]),
    )
    if changes:
        apply(metadata, commands.change_site(0, changes))
    return metadata


def replicate(standby: Metadata, *pending: commands.DefinitionCommand) -> None:
    assert apply(standby, commands.Replicate(standby.state.site.version, pending)).value == {"failures": []}


def add_queue(vhost: str, name: str) -> commands.AddQueue:
    return commands.AddQueue(QueueInfo(vhost, name, True, False, None, {}, 0), PLACE)


def synchronize(standby: Metadata, primary: Metadata) -> None:
    for _ in range(2):
        own = set(encode_definitions(standby.state))
        source = list(encode_definitions(primary.state))
        changes = DefinitionChanges(standby.state)
        for line in source:
            if line not in own:
                changes.add(line)
        for line in own.difference(source):
            changes.remove(line)
        replicate(standby, *changes.before_queues(), *changes.after_queues())
    assert set(encode_definitions(standby.state)) == set(encode_definitions(primary.state))


def test_standby_ignores_definitions_of_its_console() -> None:
    changes = DefinitionChanges(new_site(role="standby").state)
    for command in (
        commands.SetVhost("amq.console", "", ("token:forged",)),
        commands.SetVhostLimits("amq.console", {"max-connections": 0}),
        commands.Bind(Binding("amq.console", "amq.topic", ResourceKind.QUEUE, "tasks", "#")),
        commands.SetUser("amq.console", "", ("administrator",)),
    ):
        changes.add(codec.encode(command))
    assert [*changes.before_queues(), *changes.after_queues(), *changes.unknown] == []


def test_standby_follows_additions_changes_and_removals() -> None:
    primary = new_site()
    standby = new_site("installer", role="standby")
    apply(standby, commands.SetGlobalParameter("cluster_name", "second site"))
    link = Binding("shop", "events", ResourceKind.EXCHANGE, "amq.topic", "#")
    apply(
        primary,
        commands.SetVhost("shop"),
        commands.SetVhost("old"),
        commands.SetDeletionProtection("old", True),
        commands.SetGlobalParameter("cluster_name", "first site"),
        commands.SetUser("app", "", [], {"max-channels": 5}),
        commands.SetUser("leaver", ""),
        commands.SetPermissions("app", "shop", Permission(".*", ".*", ".*")),
        commands.SetPermissions("leaver", "shop", Permission(".*", ".*", ".*")),
        commands.SetTopicPermissions("app", "shop", "amq.topic", TopicPermission("a", "b")),
        commands.SetPolicy("shop", Policy("limit", ".*", definition={"max-length": 5})),
        commands.DeclareExchange(Exchange("shop", "events", "topic")),
        commands.Bind(link, ""),
    )
    synchronize(standby, primary)
    apply(
        primary,
        commands.SetDeletionProtection("old", False),
        commands.DeleteVhost("old"),
        commands.DeleteUser("leaver"),
        commands.SetUser("app", None, ["monitoring"], {"max-channels": -1}),
        commands.DeletePolicy("shop", "limit"),
        commands.DeleteExchange("shop", "events"),
        commands.DeclareExchange(Exchange("shop", "events", "direct")),
        commands.Bind(link, ""),
    )
    synchronize(standby, primary)
    state = standby.state
    assert set(state.users) == {"guest", "app"}
    assert state.user_limits == {}
    assert set(state.vhosts) == {"/", "shop"}
    assert state.vhosts["shop"].exchanges["events"].type == "direct"
    assert list(state.vhosts["shop"].bindings) == [link]
    assert state.cluster_name("") == "second site"


def test_deleted_vhost_with_queues_needs_no_further_commands() -> None:
    primary = new_site()
    standby = new_site(role="standby")
    replicate(
        standby,
        commands.SetVhost("old"),
        commands.SetDeletionProtection("old", True),
        add_queue("old", "orders"),
    )
    for has_commands in (True, False):
        changes = DefinitionChanges(standby.state)
        for line in set(encode_definitions(standby.state)).difference(encode_definitions(primary.state)):
            changes.remove(line)
        assert any(changes.after_queues()) == has_commands
        replicate(standby, *changes.after_queues())
    assert list(standby.state.vhosts["old"].queues) == ["orders"]


def test_transient_queues_are_not_replicated() -> None:
    primary = new_site()
    before = list(encode_definitions(primary.state))
    transient = QueueInfo("/", "orders", False, False, None, {}, 0, home=1)
    for command in (
        commands.DeclareQueue(transient),
        commands.Bind(BINDING, ""),
        commands.DeleteQueue("/", "orders"),
    ):
        events = apply(primary, command).events
        assert not any(affects_standby(primary.state, event) for event in events)
        assert list(encode_definitions(primary.state)) == before


@pytest.mark.parametrize("role", ["demoted", "standby", "promoting", "fenced"])
def test_only_the_primary_changes_replicated_definitions(role: str) -> None:
    site = new_site(role=role)
    error = site.apply(commands.SetUser("intruder", "")).error
    assert error is not None
    assert "connect to the active site" in error.text
    apply(site, commands.SetVhost(CONSOLE_VHOST), commands.SetDrain(1, "leaders"))


def test_change_of_an_outdated_site_is_rejected() -> None:
    site = new_site(role="standby")
    apply(site, commands.change_site(1, {"synced_at": 5}), commands.change_site(1, {"role": "promoting"}))
    assert site.apply(commands.change_site(1, {"synced_at": 6})).error is not None
    assert site.apply(commands.Replicate(1, [])).error is not None
    restored = Metadata()
    restored.restore(site.snapshot())
    assert restored.state.site == site.state.site == Site(2, "promoting", synced_at=5)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_staging_queue_takes_over_the_name_and_the_bindings(is_rolled_back: bool) -> None:
    standby = new_site(role="standby")
    replicate(
        standby,
        add_queue("/", "orders"),
        commands.Bind(BINDING, ""),
        add_queue(CONSOLE_VHOST, STAGING_PREFIX + "9"),
    )
    replicate(standby, commands.RetireQueue(1, 2, "quorum", is_rolled_back))
    retained = {(1, ROLLBACK_VHOST, "1.orders")} if is_rolled_back else set()
    assert {(q.group, q.vhost, q.name) for q in standby.state.queues()} == {(2, "/", "orders"), *retained}
    assert list(standby.state.vhosts["/"].bindings) == [BINDING]


def test_both_sites_mark_the_history_of_a_switchover() -> None:
    former = new_site(role="demoted", epoch=1, switchover="s", history_mark=5)
    standby = new_site(role="standby", epoch=1, history_mark=5)
    apply(standby, commands.change_site(1, site_pair.promote(standby.state.site, "s")))
    report = site_pair.describe(standby.state.site, "b", "b", 1, 0, ())
    apply(former, commands.change_site(1, site_pair.react(former.state.site, "a", report)))
    assert former.state.site.history_mark == 6
    assert standby.state.site.history_mark == 6


def test_promotion_deletes_the_staging_queues() -> None:
    standby = new_site(role="standby")
    replicate(standby, add_queue("/", "orders"), add_queue(CONSOLE_VHOST, STAGING_PREFIX + "9"))
    apply(standby, commands.change_site(1, site_pair.promote(standby.state.site)))
    assert [queue.name for queue in standby.state.queues()] == ["orders"]


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_standby_retains_a_delay_queue_while_its_exchange_is_replaced(is_rolled_back: bool) -> None:
    standby = new_site(role="standby", is_primary_rolled_back=is_rolled_back)
    exchange = Exchange("/", "later", DELAYED_EXCHANGE_TYPE, arguments={"x-delayed-type": "topic"})
    declaration = commands.DeclareExchange(exchange, PLACE)
    deletion = commands.DeleteExchange("/", "later")
    replicate(standby, declaration, deletion, declaration, deletion)
    assert [queue.group for queue in standby.state.queues()] == [1]
    apply(standby, commands.change_site(1, site_pair.promote(standby.state.site)))
    assert [queue.vhost for queue in standby.state.queues()] == ([ROLLBACK_VHOST] if is_rolled_back else [])


def test_queue_that_is_declared_again_after_a_rollback_has_another_uid() -> None:
    queues = []
    for boot in (1, 3):
        site = new_site()
        declaration = commands.DeclareQueue(QueueInfo("/", "orders", True, False, None, {}, 0, (1,)))
        site.apply(commands.Proposal(declaration, boot, 1))
        site.restore(site.snapshot())
        queues.append(site.state.queue("/", "orders"))
    assert queues[0].group == queues[1].group
    assert queues[0].uid != queues[1].uid


REPORT = SiteReport("b", "", 0, 0, (), "primary", 3, None, None, "", "")


@pytest.mark.parametrize(
    ("own", "other", "role"),
    [
        ({"role": "primary", "epoch": 2}, {}, "fenced"),
        ({"role": "draining", "epoch": 2}, {}, "fenced"),
        ({"role": "primary", "epoch": 2}, {"role": "promoting"}, "fenced"),
        ({"role": "primary", "epoch": 4}, {}, "primary"),
        ({"role": "demoted", "epoch": 2, "switchover": "x"}, {"switchover": "x"}, "standby"),
        ({"role": "demoted", "epoch": 2, "switchover": "x"}, {}, "fenced"),
        ({"role": "demoted", "epoch": 3, "switchover": "x"}, {"role": "standby"}, "demoted"),
        ({"role": "demoted", "epoch": 3, "switchover": "x"}, {"declined_switchover": "y"}, "demoted"),
        ({"role": "demoted", "epoch": 3, "switchover": "x"}, {"declined_switchover": "x"}, "primary"),
        ({"role": "standby", "epoch": 2}, {"role": "fenced"}, "standby"),
        ({"role": "primary", "epoch": 3}, {"cluster": "b"}, "fenced"),
        ({"role": "primary", "epoch": 3}, {"cluster": "0"}, "primary"),
    ],
)
def test_role_after_a_report(own: dict[str, Any], other: dict[str, Any], role: str) -> None:
    site = Site(**own)
    assert site.with_changes(site_pair.react(site, "a", replace(REPORT, **other))).role == role


def test_promotion_of_a_demoted_site_outranks_the_completed_switchover() -> None:
    assert site_pair.next_epoch(Site(role="demoted", epoch=3)) > site_pair.next_epoch(
        Site(role="standby", epoch=3)
    )


@pytest.mark.parametrize(("known_limit", "is_acknowledged"), [(5.0, True), (5.0, False), (None, True)])
def test_lag_limit_applies_once_the_standby_knows_it(
    known_limit: float | None, is_acknowledged: bool
) -> None:
    report = replace(REPORT, role="standby", max_lag_s=known_limit)
    changes = site_pair.react(Site(epoch=3, max_lag_s=5.0), "a", report, is_acknowledged=is_acknowledged)
    assert ("lease_s" in changes) == (known_limit is not None and is_acknowledged)


@pytest.mark.parametrize(
    ("role", "epoch", "expected"),
    [
        ("primary", 2, "fenced"),
        ("demoted", 2, "fenced"),
        ("standby", 3, "standby"),
        ("primary", 4, "primary"),
    ],
)
def test_revocation_fences_only_a_former_primary(role: Any, epoch: int, expected: str) -> None:
    site = Site(role=role, epoch=epoch, lease_s=5.0)
    site = site.with_changes(site_pair.react_to_revocation(site, 3))
    assert site.role == expected
    assert site.is_detached
    assert site.is_lag_enforced == (expected == "primary")


@pytest.mark.parametrize(
    ("synced_at", "reported", "blocker"),
    [(None, "", "the recovery point is unknown"), (0.0, FIRST_SYNC, FIRST_SYNC), (0.0, "", "")],
)
def test_primary_is_promotable_only_with_a_recovery_point(
    synced_at: float | None, reported: str, blocker: str
) -> None:
    source = Mock(polled_site=("key", 1), polled_at=inf, synced_at=synced_at)
    source.progress = ReplicationProgress(promotion_blocker=reported)
    api = SiteApi(MagicMock(metadata=new_site(key="key", epoch=1)), MagicMock(), Mock(), Mock())
    api._source = source
    progress, recovery_point_s = api._progress()
    assert progress.promotion_blocker == blocker
    assert (recovery_point_s is None) == bool(blocker)


@pytest.mark.parametrize("committed_at", [0, 1_700_000_000_000])
def test_standby_has_a_recovery_point_only_after_its_first_sync_is_committed(committed_at: int) -> None:
    metadata = new_site(role="standby", key="key", epoch=1, synced_at=committed_at)
    api = SiteApi(MagicMock(metadata=metadata), MagicMock(), Mock(), Mock())
    api._follower = Mock(progress=ReplicationProgress(), synced_at=0.0)
    _, recovery_point_s = api._progress()
    assert (recovery_point_s is not None) == bool(committed_at)


@pytest.mark.parametrize(
    ("role", "other_formats", "limit"),
    [
        ("primary", None, 0),
        ("primary", (16, 16), 16),
        ("primary", (16, 17), 16),
        ("demoted", (16, 17), 16),
        ("primary", (17, 17), 17),
        ("standby", (16, 16), 16),
        ("standby", (16, 17), 17),
        ("fenced", (18, 18), 17),
    ],
)
def test_standby_raises_its_format_first_once_both_sites_support_it(
    role: SiteRole, other_formats: tuple[int, int] | None, limit: int
) -> None:
    other = None
    if other_formats is not None:
        other = replace(REPORT, format=other_formats[0], supported_format=other_formats[1])
    assert site_pair.limit_format(Site(role=role, key="key"), other, 17) == limit
    for unpaired in (Site(role=role), Site(role=role, key="key", is_detached=True)):
        assert site_pair.limit_format(unpaired, other, 17) == 17


def test_site_cannot_follow_a_format_that_it_does_not_support() -> None:
    follower = replace(REPORT, format=16, supported_format=17)
    site_pair.require_format(17, follower, "switch over")
    with pytest.raises(site_pair.TransitionRefused, match="replicate format 18; upgrade all of its nodes"):
        site_pair.require_format(18, follower, "switch over")
