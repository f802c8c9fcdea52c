"""OAuth 2 scopes, and topic permissions on the indirect routes into a topic exchange."""

from __future__ import annotations

from dataclasses import replace

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError, WorkLimitExceeded
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER, Principal
from brokers.embedded.engine.core.metadata.handlers import decide
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish
from brokers.embedded.engine.core.metadata.oauth_scopes import Token
from brokers.embedded.engine.core.metadata.topology import Permission, TopicPermission
from brokers.embedded.engine.core.routing.budget import WorkBudget
from tests.unit.engine.metadata.support import HASH, MetadataReplica


def token(*scopes: str, user: str = "app", **claims: object) -> Token:
    return Token(user, scopes, 0, claims)


@pytest.mark.parametrize(
    ("scope", "vhost", "name", "is_allowed"),
    [
        ("read:*/*", "/", "q", True),
        ("write:*/*", "/", "q", False),
        ("read:%2F/q", "/", "q", True),
        ("read:%2f/q", "/", "q2", False),
        ("read:shop/*", "shop2", "q", False),
        ("read:*/a*b*c", "/", "a-b-b-c", True),
        ("read:*/a*a", "/", "a", False),
        ("read:*/a*b*b", "/", "ab", False),
        ("read:*/a.c", "/", "abc", False),
        ("read:*/%2A", "/", "q", False),
        ("read:*/%2A", "/", "*", True),
        ("read:*/%E4%B8%AD+%2B", "/", "中 +", True),
        ("read:*/q/key", "/", "q", True),
        ("read:*", "/", "q", False),
        ("read:*/*/*/*", "/", "q", False),
        ("read:*/%zz*", "/", "%zz", False),
        ("read:*/%ff*", "/", "q", False),
        ("read:*/{vhost}-{team}-*", "shop", "shop-red-1", True),
        ("read:*/{star}", "/", "q", False),
        ("read:*/{missing}*", "/", "q", False),
    ],
)
def test_scope_matching(scope: str, vhost: str, name: str, is_allowed: bool) -> None:
    assert token(scope, team="red", star="*").allows("read", vhost, name) is is_allowed


def test_a_topic_exchange_needs_a_routing_key_pattern() -> None:
    metadata = MetadataReplica().metadata
    authorize_publish(metadata, "/", token("write:*/*"), "amq.direct", ("a.b",))
    authorize_publish(metadata, "/", token("write:*/*/a.*"), "amq.topic", ("a.b",))
    for scope, keys in (("write:*/*", ("a.b",)), ("write:*/*/a.*", ("a.b", "c"))):
        with pytest.raises(AmqpError, match="access to topic"):
            authorize_publish(metadata, "/", token(scope), "amq.topic", keys)


def test_matching_many_scopes_against_many_keys_is_bounded() -> None:
    many = token(*(f"write:*/*/*{number}*" for number in range(500)), "write:*/*/*")
    with pytest.raises(WorkLimitExceeded):
        authorize_publish(MetadataReplica().metadata, "/", many, "amq.topic", ["key"] * 1000, WorkBudget())


@pytest.mark.parametrize("user", ["guest", CONSOLE_USER])
def test_a_token_inherits_nothing_from_an_internal_user(user: str) -> None:
    metadata = MetadataReplica().metadata
    with pytest.raises(AmqpError, match="access to vhost"):
        metadata.check_open(token(user=user), "/")
    with pytest.raises(AmqpError, match="ACCESS_REFUSED"):
        authorize_publish(metadata, "/", token("read:*/*", user=user), "")


@pytest.mark.parametrize("vhost", [CONSOLE_USER, f"{CONSOLE_USER}.tasks"])
@pytest.mark.parametrize("scope", ["read:*/*", f"read:{CONSOLE_USER}*/*"])
def test_no_scope_opens_a_virtual_host_of_the_console(vhost: str, scope: str) -> None:
    cluster = MetadataReplica()
    cluster.commit(commands.SetVhost(vhost))
    with pytest.raises(AmqpError, match="access to vhost"):
        cluster.metadata.check_open(token(scope), vhost)


DEAD_LETTERS = {"x-dead-letter-exchange": "events"}


@pytest.mark.parametrize("type_", ["topic", "x-delayed-message"])
@pytest.mark.parametrize(
    "user", ["ann", token("configure:*/*", "read:*/*/ann.*", "write:*/*/ann.*")], ids=repr
)
@pytest.mark.parametrize(
    ("method", "is_allowed"),
    [
        (m.QueueBind("q", "events", "ann.x"), True),
        (m.QueueBind("q", "events", "#"), False),
        (m.QueueUnbind("q", "events", "#"), False),
        (m.ExchangeUnbind("amq.fanout", "events", "#"), False),
        (m.ExchangeBind("events", "amq.fanout"), False),
        (m.ExchangeDeclare("new", arguments={"alternate-exchange": "events"}), False),
        (m.QueueDeclare("new", arguments={**DEAD_LETTERS}), False),
        (m.QueueDeclare("new", arguments={**DEAD_LETTERS, "x-dead-letter-routing-key": "bob.x"}), False),
        (m.QueueDeclare("new", arguments={**DEAD_LETTERS, "x-dead-letter-routing-key": "ann.x"}), True),
    ],
)
def test_topic_permissions_cannot_be_bypassed(
    type_: str, user: Principal, method: m.Method, is_allowed: bool
) -> None:
    cluster = MetadataReplica()
    admin = cluster.client()
    admin.ok(m.QueueDeclare("q", durable=True))
    admin.ok(m.ExchangeDeclare("events", type_, arguments={"x-delayed-type": "topic"}))
    cluster.commit(commands.SetUser("ann", HASH))
    cluster.commit(commands.SetPermissions("ann", "/", Permission(".*", ".*", ".*")))
    cluster.commit(commands.SetTopicPermissions("ann", "/", "events", TopicPermission(r"^ann\.", r"^ann\.")))

    decision = decide(cluster.metadata, replace(admin.context, user=user), method)
    assert (isinstance(decision, AmqpError) and decision.code) == (False if is_allowed else 403)
    assert not isinstance(decide(cluster.metadata, admin.context, method), AmqpError)
    with pytest.raises(AmqpError, match="access to topic"):
        authorize_publish(cluster.metadata, "/", user, "events", ("bob.x",))


@pytest.mark.parametrize(("name", "is_allowed"), [("#", False), ("*", False), ("a.#", False), ("a#1", True)])
def test_a_substituted_value_is_not_a_topic_wildcard(name: str, is_allowed: bool) -> None:
    cluster = MetadataReplica()
    admin = cluster.client()
    admin.ok(m.QueueDeclare("q", durable=True))
    cluster.commit(commands.SetUser(name, HASH))
    cluster.commit(commands.SetPermissions(name, "/", Permission(".*", ".*", ".*")))
    cluster.commit(
        commands.SetTopicPermissions(name, "/", "amq.topic", TopicPermission("", r"^user\.{username}\."))
    )
    bind = m.QueueBind("q", "amq.topic", f"user.{name}.x")
    for user in (name, token("write:*/q", "read:*/amq.topic/user.{name}.*", name=name)):
        decision = decide(cluster.metadata, replace(admin.context, user=user), bind)
        assert (isinstance(decision, AmqpError) and decision.code) == (False if is_allowed else 403)


@pytest.mark.parametrize(
    "method",
    [
        m.ExchangeDeclare("new", arguments={"alternate-exchange": "events"}),
        m.QueueDeclare("new", arguments={**DEAD_LETTERS}),
    ],
)
def test_a_topic_permission_applies_to_an_exchange_that_does_not_exist_yet(method: m.Method) -> None:
    cluster = MetadataReplica()
    cluster.commit(commands.SetUser("ann", HASH))
    cluster.commit(commands.SetPermissions("ann", "/", Permission(".*", ".*", ".*")))
    ann = cluster.client("connection-2", "ann")
    for user in ("ann", token("configure:*/*", "read:*/*", "write:*/*")):
        assert not isinstance(decide(cluster.metadata, replace(ann.context, user=user), method), AmqpError)
    cluster.commit(commands.SetTopicPermissions("ann", "/", "events", TopicPermission(r"^ann\.", "")))
    assert "access to all topics" in ann.refused(method)
