"""A session belongs to its user, and is subject to that user's current permissions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from brokers.embedded.engine.core.amqp.errors import AuthorizationPending
from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata import mqtt_changes as changes
from brokers.embedded.engine.core.metadata.accounts import Account, Check
from brokers.embedded.engine.core.metadata.mqtt import Session
from brokers.embedded.engine.core.metadata.topology import Permission, TopicPermission
from brokers.embedded.engine.core.mqtt import messages, topics
from brokers.embedded.engine.core.mqtt.packets import Reason
from tests.sim.system.mqtt.codec import Type, Will
from tests.unit.engine.amqp.recording import route
from tests.unit.engine.mqtt.node import FakeSessionService
from tests.unit.engine.mqtt.test_abuse import CODEC, connect, send


def log_in(
    node: FakeSessionService, user: str, *, is_clean: bool = False
) -> tuple[TranslatedConnection, bool]:
    """Connect as "c" with a will, and subscribe. Return the connection, and whether it has resumed a session."""
    node.cluster.commit(commands.SetUser(user, ""))
    node.cluster.commit(commands.SetPermissions(user, "/", Permission(".*", ".*", ".*")))
    node.settings = replace(node.settings, anonymous_login=(user, "guest"))
    connection = node.connect()
    packet = CODEC.connect("c", is_clean, 60, 10, Will("a", b"", 1, 60))
    connack, suback = send(node, connection, packet, CODEC.subscribe(1, [user], 1))
    assert connack.reason == 0
    assert suback.reason == 1
    return connection, bool(connack.flags)


@pytest.mark.parametrize("is_intruder_first", [False, True])
@pytest.mark.parametrize("is_clean", [False, True])
def test_another_user_gets_its_own_session(is_intruder_first: bool, is_clean: bool) -> None:
    node = FakeSessionService()
    state = node.metadata.state.vhosts["/"].mqtt
    if is_intruder_first:
        log_in(node, "evil")
    assert not log_in(node, "good")[1]
    session = state.sessions[state.resolve_client_id("good", "c")]
    assert log_in(node, "evil", is_clean=is_clean)[1] == (is_intruder_first and not is_clean)
    assert session in state.sessions.values()
    assert list(state.get_subscriptions(session.id)) == ["good"]
    assert not [will for wills in state.due_wills.values() for will in wills if will.owner == "good"]

    other = state.resolve_client_id("evil", "c")
    node.cluster.commit(
        commands.ChangeMqttSessions([changes.Delete("/", other, state.sessions[other].connection)], 0)
    )
    assert log_in(node, "good")[1]
    node.check_snapshot()


def test_an_adopted_session_keeps_its_user() -> None:
    node = FakeSessionService()
    log_in(node, "good")
    node.metadata.state.vhosts["/"].mqtt.forget_sessions()
    assert [log_in(node, user)[1] for user in ("evil", "good")] == [False, True]


@pytest.mark.parametrize("user", ["good", "evil"])
def test_a_delayed_connect_cannot_take_or_duplicate_a_session(user: str) -> None:
    node = FakeSessionService()
    log_in(node, "good")
    latest = node.metadata.state.vhosts["/"].mqtt.sessions["c"].connection
    client_id = topics.qualify_client_id(user, "c") if user == "good" else "c"
    change = changes.Connect("/", client_id, latest, Session(f"{client_id}#12345678", "new", user=user), True)
    assert node.cluster.commit(commands.ChangeMqttSessions([change], 1000)).value


def test_a_client_cannot_name_another_users_session() -> None:
    node = FakeSessionService()
    packet = CODEC.connect(topics.qualify_client_id("good", "c"), True, 0, 10, None)
    assert send(node, node.connect(), packet)[0].reason == Reason.CLIENT_IDENTIFIER_NOT_VALID


@pytest.mark.parametrize("has_unsubscribed", [False, True])
def test_queued_messages_need_the_current_permissions(has_unsubscribed: bool) -> None:
    node = FakeSessionService()
    connection = connect(node, "secret/#", "open/+", "former")
    send(
        node,
        connection,
        CODEC.unsubscribe(2, "former"),
        CODEC.unsubscribe(3, "secret/#") if has_unsubscribed else b"",
    )
    node.cluster.commit(
        commands.SetTopicPermissions("guest", "/", "amq.topic", TopicPermission("", r"^(open\.\*|former)$"))
    )
    if not has_unsubscribed:
        connection = connect(node)
    header = messages.to_header(1, {}, {}, 1, 0)
    keys = ("secret.a", "open.a", "former")
    node.broker.consumers.pop().deliver(
        [(number, False, route("", key), header, b"x") for number, key in enumerate(keys)]
    )
    assert [packet.topic for packet in send(node, connection)] == ["open/a", "former"]


class Backend:
    """A ``RemotePermissions`` that allows everything, but needs a request for each topic."""

    def __init__(self, node: FakeSessionService, failing_key: str | None) -> None:
        self.has_failed = False
        self._node = node
        self._failing_key = failing_key
        self._asked: set[Check] = set()

    def allows(self, check: Check) -> bool:
        if check.resource == "topic" and check not in self._asked:
            raise AuthorizationPending(partial(self._ask, check))
        return check.routing_key != self._failing_key

    def _ask(self, check: Check, retry: Callable[[], None]) -> None:
        self._asked.add(check)
        self.has_failed |= check.routing_key == self._failing_key
        self._node.broker.waiting.append(retry)

    def forget(self) -> None:
        self._asked.clear()


@pytest.mark.parametrize("failing_key", [None, "current", "former"])
def test_a_slow_or_failed_http_backend_deletes_nothing(failing_key: str | None) -> None:
    node = FakeSessionService()
    connect(node, "current")
    node.broker.consumers.clear()
    connection = node.connect()
    connection.account = Account("guest", "http", (), None, Backend(node, failing_key))
    send(node, connection, CODEC.connect("c", False, 60, 10, None))
    for consumer in node.broker.consumers:
        consumer.deliver([(0, False, route("", "former"), messages.to_header(1, {}, {}, 1, 0), b"x")])
    received = [packet.topic for packet in send(node, connection) if packet.type is Type.PUBLISH]
    assert (received, connection.is_released) == (([], True) if failing_key else (["former"], False))
    assert node.metadata.state.vhosts["/"].mqtt.subscriptions
    assert not node.broker.settled()
