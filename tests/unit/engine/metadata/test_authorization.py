"""Permission checks for each AMQP method."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.handlers.names import authorize_publish, get_readable_queue
from brokers.embedded.engine.core.metadata.topology import Permission
from tests.unit.engine.metadata.support import HASH, MetadataReplica

DLX: dict[str, object] = {"x-dead-letter-exchange": "dlx"}
ALTERNATE: dict[str, object] = {"alternate-exchange": "spare"}

REQUIRED_PERMISSIONS = [
    (m.QueueDeclare(queue="new"), {"configure": "new"}),
    (m.QueueDeclare(queue="q", durable=True), {"configure": "q"}),
    (m.QueueDeclare(queue="new", arguments=DLX), {"configure": "new", "read": "new", "write": "dlx"}),
    (m.QueueDelete(queue="q"), {"configure": "q"}),
    (m.QueuePurge(queue="q"), {"read": "q"}),
    (m.QueueBind(queue="q", exchange="x"), {"write": "q", "read": "x"}),
    (m.QueueUnbind(queue="q", exchange="x"), {"write": "q", "read": "x"}),
    (m.ExchangeDeclare(exchange="new"), {"configure": "new"}),
    (
        m.ExchangeDeclare(exchange="new", arguments=ALTERNATE),
        {"configure": "new", "read": "new", "write": "spare"},
    ),
    (m.ExchangeDelete(exchange="x"), {"configure": "x"}),
    (m.ExchangeBind(destination="y", source="x"), {"write": "y", "read": "x"}),
    (m.ExchangeUnbind(destination="y", source="x"), {"write": "y", "read": "x"}),
]


@pytest.fixture
def cluster() -> MetadataReplica:
    cluster = MetadataReplica()
    admin = cluster.client()
    admin.ok(m.QueueDeclare(queue="q", durable=True))
    admin.ok(m.ExchangeDeclare(exchange="x"))
    admin.ok(m.ExchangeDeclare(exchange="y"))
    cluster.commit(commands.SetUser("ann", HASH))
    return cluster


def grant(cluster: MetadataReplica, **patterns: str) -> None:
    result = cluster.commit(commands.SetPermissions("ann", "/", Permission(**patterns)))
    assert result.error is None


@pytest.mark.parametrize(("method", "needed"), REQUIRED_PERMISSIONS)
def test_required_permissions_are_necessary_and_sufficient(
    cluster: MetadataReplica, method: m.Method, needed: dict[str, str]
) -> None:
    exact = {right: f"^{name}$" for right, name in needed.items()}
    for missing in needed:
        grant(cluster, **{right: pattern for right, pattern in exact.items() if right != missing})
        name = needed[missing]
        kind = (
            "queue" if name == "q" or (name == "new" and isinstance(method, m.QueueDeclare)) else "exchange"
        )
        assert cluster.client(user="ann").refused(method) == (
            f"403 ACCESS_REFUSED - access to {kind} '{name}' in vhost '/' refused for user 'ann'"
        )
    grant(cluster, **exact)
    cluster.client(user="ann").ok(method)


@pytest.mark.parametrize("right", ["configure", "write", "read"])
def test_any_permission_allows_passive_declare(cluster: MetadataReplica, right: str) -> None:
    client = cluster.client(user="ann")
    for method in (m.QueueDeclare(queue="q", passive=True), m.ExchangeDeclare(exchange="x", passive=True)):
        grant(cluster)
        assert client.refused(method).startswith("403 ACCESS_REFUSED - access to ")
        grant(cluster, **{right: ".*"})
        client.ok(method)


def test_without_any_permission(cluster: MetadataReplica) -> None:
    assert cluster.client(user="ann").refused(m.QueueDeclare(queue="new")) == (
        "403 ACCESS_REFUSED - access to queue 'new' in vhost '/' refused for user 'ann'"
    )
    with pytest.raises(AmqpError) as error:
        cluster.metadata.check_open("ann", "/")
    assert str(error.value) == "530 NOT_ALLOWED - access to vhost '/' refused for user 'ann'"
    grant(cluster)
    cluster.metadata.check_open("ann", "/")
    with pytest.raises(AmqpError) as error:
        cluster.metadata.check_open("ann", "/none")
    assert str(error.value) == "530 NOT_ALLOWED - vhost /none not found"


def test_publishing_and_reading(cluster: MetadataReplica) -> None:
    ann = cluster.client(user="ann").context
    grant(cluster, write="^x$")
    authorize_publish(cluster.metadata, "/", "ann", "x")
    with pytest.raises(
        AmqpError, match=r"access to exchange 'amq.default' in vhost '/' refused for user 'ann'"
    ):
        authorize_publish(cluster.metadata, "/", "ann", "")
    with pytest.raises(AmqpError, match="access to queue 'q' in vhost '/' refused"):
        get_readable_queue(cluster.metadata, ann, "q")
    grant(cluster, write=r"^amq\.default$", read="q")
    authorize_publish(cluster.metadata, "/", "ann", "")
    assert get_readable_queue(cluster.metadata, ann, "q").name == "q"


def test_patterns_are_unanchored_and_empty_pattern_matches_nothing(cluster: MetadataReplica) -> None:
    grant(cluster, configure="bc")
    cluster.client(user="ann").ok(m.QueueDeclare(queue="abcd"))
    grant(cluster, configure="")
    cluster.client(user="ann").refused(m.QueueDeclare(queue="abcd"))


def test_invalid_pattern_is_rejected() -> None:
    with pytest.raises(AmqpError, match=r"406 PRECONDITION_FAILED - invalid regular expression '\(': "):
        commands.SetPermissions("ann", "/", Permission("(", "", "")).validate()


def test_pattern_unsupported_by_this_version_matches_nothing(cluster: MetadataReplica) -> None:
    command = commands.SetPermissions("ann", "/", Permission("(", "", ""))
    assert cluster.commit(command).error is None
    assert cluster.client(user="ann").refused(m.QueueDeclare(queue="(")).startswith("403")


def test_permissions_are_removed_when_cleared_or_user_or_vhost_is_deleted(cluster: MetadataReplica) -> None:
    state = cluster.metadata.state
    cluster.commit(commands.SetVhost("other"))
    for command in (
        commands.ClearPermissions("ann", "other"),
        commands.DeleteVhost("other"),
        commands.DeleteUser("ann"),
    ):
        cluster.commit(commands.SetVhost("other"))
        assert (
            cluster.commit(commands.SetPermissions("ann", "other", Permission(".*", ".*", ".*"))).error
            is None
        )
        assert "other" in state.permissions["ann"]
        before = cluster.metadata.generation
        assert cluster.commit(command).error is None
        assert "ann" not in state.permissions
        assert cluster.metadata.generation > before
