"""Validation, authorization and replication of the parameters that define shovels and federation."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from brokers.embedded.engine.control.definitions import compare, for_backup, items_of, without_link_resources
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.links.admission import (
    Author,
    admit_parameter,
    assign_imported_owner,
    check_upstream_use,
)
from brokers.embedded.engine.core.links.definitions import parse_shovel
from brokers.embedded.engine.core.links.uri import AmqpUri, mask_definitions, mask_value
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.events import ParametersChanged
from brokers.embedded.engine.core.metadata.parameters import (
    NO_OWNER,
    SHOVEL,
    UPSTREAM,
    UPSTREAM_SET,
    Parameter,
)
from brokers.embedded.engine.core.metadata.state_machine import Metadata
from brokers.embedded.engine.core.metadata.topology import NodeInfo, Permission, TopicPermission
from brokers.embedded.engine.management.definitions import export
from brokers.embedded.engine.management.dry_run import DryRun
from brokers.embedded.engine.node.listeners.event_headers import change_events
from tests.unit.engine.metadata.support import HASH, bootstrap
from tests.unit.engine.metadata.test_site import add_queue, apply, new_site, synchronize

REMOTE = "amqps://app:hunter2@east/%2F?heartbeat=5&password=hunter2&token=hunter2"
VALUE = {"src-uri": [REMOTE], "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
ANN = Author("ann", ["/"])
BOB = Author("bob", ["/"])


@pytest.fixture
def site() -> Metadata:
    return new_site("ann")


def store(site: Metadata, value: object, author: Author | None = ANN, component: str = SHOVEL) -> Parameter:
    apply(site, commands.SetParameter(admit_parameter(site.state, "/", component, "link", value, author)))
    return site.state.vhost("/").parameters[component, "link"]


def test_progress_of_a_stream_copy_does_not_apply_to_a_recreated_queue(site: Metadata) -> None:
    def declare() -> int:
        apply(site, add_queue("/", "copy"))
        return site.state.queue("/", "copy").group

    progress = commands.SetStreamCopy("/", "copy", declare(), {"source": ["events"], "uris": ["amqp://"]})
    apply(site, progress)
    assert site.state.vhost("/").link_checkpoints
    apply(site, commands.DeleteQueue("/", "copy"))
    declare()
    assert "recreated" in str(site.apply(commands.Proposal(progress)).error)
    assert not site.state.vhost("/").link_checkpoints


def test_only_an_administrator_of_an_upgraded_cluster_can_keep_routes(site: Metadata) -> None:
    value = {**VALUE, "dest-keep-route": True}
    administrator = ANN._replace(is_administrator=True)
    site.state.format = 16
    with pytest.raises(AmqpError, match="needs cluster format 17"):
        store(site, {**VALUE, "dest-keep-route": False}, administrator)
    site.state.format = 17
    with pytest.raises(AmqpError, match="only an administrator"):
        store(site, value)
    with pytest.raises(AmqpError, match="needs a 'dest-exchange'"):
        store(site, {**value, "dest-uri": REMOTE}, administrator)
    assert store(site, value, administrator).value == value


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("amqp://", ("", 5672, None, "guest", "guest")),
        ("amqp:///a%2Fb", ("", 5672, "a/b", "guest", "guest")),
        ("amqps://u:p%40:+@[::1]", ("::1", 5671, None, "u", "p@:+")),
        ("amqp://u:@host:1/%2f?heartbeat=0", ("host", 1, "/", "u", "")),
    ],
)
def test_uri_parts(text: str, expected: tuple[object, ...]) -> None:
    uri = AmqpUri.parse(text)
    assert (uri.host, uri.port, uri.vhost, uri.user, uri.reveal_password()) == expected


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"src-protocol": "amqp10", "src-address": "a"}, "AMQP 1.0"),
        ({"colour": 1}, "unknown field 'colour'"),
        ({"src-exchange": "e"}, "exactly one"),
        ({"dest-exchange": "e"}, "at most one"),
        ({"ack-mode": "no-ack", "delete-after": 0}, "numerical"),
        ({"prefetch-count": 65536}, "prefetch-count"),
        ({"src-queue": "é" * 128}, "255 bytes"),
        ({"publish-properties": {"headers": {}}}, "cannot set headers"),
        ({"dest-queue-args": {"x-max-length": "many"}}, "x-max-length"),
        ({"src-consumer-args": {"x": 2**70}}, "invalid shovel"),
        ({"src-uri": []}, "src-uri"),
        ({"src-uri": "amqp://app:1/hunter2@east"}, "not a valid URI"),
        ({"src-uri": "amqp://app:a@hunter2@east"}, "not a valid URI"),
        ({"src-uri": "amqps://east?verify=hunter2"}, "'verify'"),
        ({"src-uri": "amqps://east?server_name_indication=.."}, "'server_name_indication'"),
        ({"src-uri": "amqps://east?keyfile=key.pem"}, "only an administrator"),
        ({"src-uri": ["amqp://", "amqp:///other"]}, "vhost 'other' refused"),
        ({"src-uri": "amqp://east/other", "src-protocol": "local"}, "vhost 'other' refused"),
    ],
)
def test_rejections_give_the_reason_and_no_password(
    site: Metadata, changes: dict[str, Any], reason: str
) -> None:
    with pytest.raises(AmqpError, match=reason) as raised:
        store(site, VALUE | changes)
    assert "hunter2" not in raised.value.text


@pytest.mark.parametrize(
    "uri", ["amqp://h#@", "amqp://u:a:b@h", "amqp://h/", "amqp://:1", "amqps://", "amqp://h/5%"]
)
def test_an_ambiguous_uri_is_kept_only_if_an_earlier_release_has_stored_it(site: Metadata, uri: str) -> None:
    value = VALUE | {"src-uri": uri}
    with pytest.raises(AmqpError, match="ambiguous"):
        store(site, value, None)
    apply(site, commands.SetParameter(Parameter("/", SHOVEL, "link", value)))
    assert parse_shovel(store(site, value | {"reconnect-delay": 1}, None).value).src_uris


def test_an_edit_cannot_abandon_the_queue_of_a_shovel(site: Metadata) -> None:
    store(site, {"src-uri": "amqp://", "src-exchange": "e", "dest-uri": "amqp://"})
    apply(site, commands.SetLinkCheckpoint("/", "shovel:link", {"queue": "own", "binding": ["e", ""]}))
    with pytest.raises(AmqpError, match="would stay bound"):
        store(site, VALUE)


def test_even_an_operator_cannot_link_the_internal_vhost(site: Metadata) -> None:
    with pytest.raises(AmqpError, match="refused"):
        store(site, VALUE | {"dest-uri": "amqp:///amq%2Econsole"}, None)


def test_current_keys_win_over_legacy_keys() -> None:
    shovel = parse_shovel(VALUE | {"src-prefetch-count": 2, "prefetch-count": 1, "delete-after": 3})
    assert shovel.src_prefetch_count == 2
    assert shovel.src_delete_after == 3


def test_representations_and_events_have_no_password(site: Metadata) -> None:
    parameter = store(site, VALUE)
    changes = commands.SetParameter(parameter), commands.DeleteParameter("/", SHOVEL, "link")
    events = dict(
        event
        for change in changes
        for event in change_events(commands.Proposal(change), apply(site, change), {})
    )
    assert list(events) == ["parameter.set", "parameter.cleared"]
    assert "hunter2" not in repr([events, parameter, parse_shovel(VALUE), AmqpUri.parse(REMOTE)])


def test_masked_password_is_kept_only_for_the_same_uri_and_owner(site: Metadata) -> None:
    stored = store(site, VALUE)
    masked = mask_value(VALUE)
    assert store(site, masked) == store(site, masked, None) == stored
    [uri] = masked["src-uri"]
    for changed, author in (
        (uri.replace("east", "evil"), ANN),
        (f"{uri}&verify=verify_none", None),
        (uri, BOB),
    ):
        with pytest.raises(AmqpError, match="enter the password"):
            store(site, masked | {"src-uri": changed}, author)


def test_only_the_owner_can_use_an_upstream(site: Metadata) -> None:
    store(site, {"uri": REMOTE}, ANN, UPSTREAM)
    members = [{"upstream": "link", "queue": "private"}]
    parameters = site.state.vhost("/").parameters
    with pytest.raises(AmqpError, match="another user"):
        store(site, members, BOB, UPSTREAM_SET)
    for policy in ({UPSTREAM: "link"}, {UPSTREAM_SET: "all"}, {"federation-upstream-pattern": "l"}):
        check_upstream_use(parameters, policy, ANN)
        with pytest.raises(AmqpError, match="another user"):
            check_upstream_use(parameters, policy, BOB)
    store(site, members, ANN, UPSTREAM_SET)
    assert parameters[UPSTREAM_SET, "link"].value == members


def test_users_with_the_same_name_share_no_permissions(site: Metadata) -> None:
    with pytest.raises(AmqpError, match="internal user"):
        store(site, VALUE, ANN._replace(is_internal=False))
    apply(site, commands.SetUser("ann", tags=["policymaker"]))
    store(site, VALUE)
    apply(site, commands.DeleteUser("ann"), commands.SetUser("ann"))
    assert [parameter.owner for parameter in site.state.parameters()] == [NO_OWNER]
    assert site.apply(commands.SetUser(NO_OWNER)).error


@pytest.mark.parametrize(
    ("tag", "read", "has_topic_limit", "heir"),
    [
        ("administrator", ".*", False, None),
        ("administrator", "^a$", False, NO_OWNER),
        ("administrator", ".*", True, NO_OWNER),
        ("policymaker", ".*", False, NO_OWNER),
    ],
)
def test_link_outlives_its_owner_only_if_that_lifts_no_limit(
    site: Metadata, tag: str, read: str, has_topic_limit: bool, heir: str | None
) -> None:
    apply(
        site,
        commands.SetUser("ann", tags=[tag]),
        commands.SetPermissions("ann", "/", Permission(".*", ".*", read)),
    )
    if has_topic_limit:
        apply(site, commands.SetTopicPermissions("ann", "/", "amq.topic", TopicPermission(".*", read)))
    store(site, VALUE)
    apply(site, commands.DeleteUser("ann"))
    assert [parameter.owner for parameter in site.state.parameters()] == [heir]


def test_owner_cannot_use_a_password_that_an_operator_has_entered(site: Metadata) -> None:
    store(site, {"uri": "amqp://east"}, ANN, UPSTREAM)
    assert store(site, {"uri": REMOTE}, None, UPSTREAM).owner == "ann"
    store(site, {"uri": REMOTE, "max-hops": 2}, None, UPSTREAM)
    with pytest.raises(AmqpError, match="enter the password"):
        store(site, mask_value({"uri": REMOTE, "queue": "private"}), ANN, UPSTREAM)
    with pytest.raises(AmqpError, match="another user"):
        check_upstream_use(site.state.vhost("/").parameters, {UPSTREAM: "link"}, ANN)
    assert not store(site, {"uri": REMOTE}, ANN, UPSTREAM).is_sealed


@pytest.mark.parametrize(("named", "owner"), [(None, None), ("ann", "ann")])
def test_import_gives_no_password_to_the_user_who_overwrote_the_link(
    site: Metadata, named: str | None, owner: str | None
) -> None:
    store(site, VALUE | {"src-uri": "amqp://east"})
    admitted = admit_parameter(site.state, "/", SHOVEL, "link", VALUE)
    apply(site, commands.SetParameter(assign_imported_owner(site.state, admitted, named)))
    assert [parameter.owner for parameter in site.state.parameters()] == [owner]
    with pytest.raises(AmqpError, match="enter the password"):
        store(site, mask_value(VALUE))


def test_exports_omit_the_private_resources_of_links() -> None:
    private = {"x-internal-purpose": "shovel"}
    binding = {"source": "amq.topic", "destination_type": "queue"}
    queues = [{"vhost": "/", "name": "own", "arguments": private}, {"vhost": "/", "name": "orders"}]
    bindings = [{"vhost": "/", "destination": name, **binding} for name in ("own", "orders")]
    target = DryRun(bootstrap("c", "", HASH, [NodeInfo(1, "n")]), "classic", has_other_definitions=False)
    definitions: dict[str, Any] = {"queues": queues, "bindings": bindings}
    assert without_link_resources(definitions) == {"queues": queues[1:], "bindings": bindings[1:]}
    asyncio.run(target.call("import_definitions", {"definitions": definitions}))
    backup = export(target._state)
    assert len(backup["queues"]) == 2
    assert [row["destination"] for row in backup["bindings"]] == ["orders"]
    # A backup of RabbitMQ or of a file is verified, and a move is checked, by this comparison.
    assert compare(items_of(for_backup(definitions)), backup)[0] == []


def test_snapshots_and_standbys_follow_every_change(site: Metadata) -> None:
    replica = Metadata()
    standby = new_site(role="standby")
    empty_size = site.state.vhost("/").size
    for change in (
        commands.SetParameter(Parameter("/", SHOVEL, "link", VALUE, "ann")),
        commands.PauseLink("/", SHOVEL, "link", True),
        commands.RestartLink("/", SHOVEL, "link"),
        commands.DeleteUser("ann"),
        commands.DeleteParameter("/", SHOVEL, "link"),
    ):
        assert ParametersChanged("/") in apply(site, change).events
        assert ParametersChanged("/") in replica.restore(site.snapshot())
        assert replica.state.parameters() == site.state.parameters()
        synchronize(standby, site)
        assert export(standby.state)["parameters"] == export(site.state)["parameters"]
        assert (site.state.vhost("/").size > empty_size) == bool(site.state.parameters())


@pytest.mark.parametrize(("overwrite", "is_masked"), [(True, False), (False, False), (False, True)])
def test_restored_links_keep_their_owner_and_are_paused(
    site: Metadata, overwrite: bool, is_masked: bool
) -> None:
    store(site, VALUE)
    saved = mask_definitions(export(site.state)) if is_masked else export(site.state)
    target = DryRun(bootstrap("c", "", HASH, [NodeInfo(1, "n")]), "classic", has_other_definitions=False)
    asyncio.run(target.call("import_definitions", {"definitions": saved, "overwrite": overwrite}))
    rows: Any = asyncio.run(target.call("list_parameters", {}))
    assert [(row["owner"], row["is_paused"]) for row in rows] == [("ann", not overwrite)]
    assert compare(items_of(saved), export(site.state)) == ([], {})


@pytest.mark.parametrize(("cluster_format", "key"), [(17, "is_imported"), (18, "offset")])
def test_a_late_import_keeps_the_progress_of_a_shovel(site: Metadata, cluster_format: int, key: str) -> None:
    site.state.format = cluster_format
    checkpoints = site.state.vhost("/").link_checkpoints
    mark = commands.SetLinkCheckpoint("/", "shovel:link", {"is_imported": True})
    apply(site, mark)
    store(site, VALUE)
    assert "is_imported" in checkpoints["shovel:link"]
    apply(site, commands.SetLinkCheckpoint("/", "shovel:link", {"offset": 7}))
    apply(site, mark)
    assert list(checkpoints["shovel:link"]) == [key]
