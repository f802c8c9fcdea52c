"""The console's operations on MQTT's sessions and messages, with real nodes and clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import pytest
from pika.exceptions import NackError

from brokers.adapters.control.mqtt import RETAINED_QUEUE, topic_of
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.tails import TailSource
from brokers.adapters.listing import Query
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.core.mqtt.topics import get_replicated_queue
from brokers.features.backups import schedule
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import BackgroundOperation, Plan
from brokers.models import Backup, Operation
from brokers.models import Cluster as Row
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster, free_base_port
from tests.cluster.mqtt import connected
from tests.cluster.test_stomp import StompClient
from tests.operations import run_to_success, run_until_finished
from tests.plans import refusal_of
from tests.timeouts import until

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

QUEUE: Final = get_replicated_queue("lamp")
NEIGHBOR: Final = next(name for n in range(99) if get_replicated_queue(name := f"fan{n}") == QUEUE)
"""A client whose session shares the lamp's queue."""
PROPERTIES: Final[dict[str, Any]] = {
    "ContentType": "text/plain",
    "ResponseTopic": "replies/a.b",
    "CorrelationData": b"\xff\x00",
    "PayloadFormatIndicator": 1,
    "UserProperty": [("room", "hall"), ("room", "attic")],
}


class Site:
    """A cluster with MQTT and STOMP listeners."""

    def __init__(self, create_cluster: Callable[[dict[str, str]], Cluster]) -> None:
        self.port = free_base_port(4)
        self.stomp_port = self.port + 2
        self.cluster = create_cluster({"MQ_MQTT_PORT": str(self.port), "MQ_STOMP_PORT": str(self.stomp_port)})
        self.adapter = EmbeddedCluster(self.cluster.config.home)
        self.mqtt = self.adapter.mqtt()

    def leave(self, client_id: str, *filters: str) -> None:
        """Create a session whose client is disconnected."""
        with connected(self.port, client_id, *filters):
            pass
        until(
            lambda: self.mqtt.session("/", client_id).session.state == "disconnected", "the client has left"
        )

    def wait_for_messages(self, queue: str, count: int) -> None:
        self.cluster.wait_for(lambda: self.cluster.queue(queue)["messages"] == count, f"{queue} has {count}")

    def retained(self, topic_filter: str = "") -> dict[str, str]:
        messages = self.mqtt.retained_messages("/", topic_filter, 0, 50, 100).messages
        return {topic_of(message): message["payload"] for message in messages}


@pytest.fixture(scope="module")
def _site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(lambda env: Cluster(tmp_path_factory.mktemp("mqtt") / "home", 2, env))
    with site.cluster:
        site.cluster.start()
        yield site


@pytest.fixture
def site(_site: Site, settings: Any, tmp_path: Path) -> Site:
    _site.cluster.reset()
    settings.MQ_HOME = _site.cluster.config.home
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    return _site


@pytest.fixture
def start_site(make_cluster: Callable[..., Cluster]) -> Callable[[], Site]:
    return lambda: Site(lambda env: make_cluster(1, env).start())


def plan(kind: str, /, **params: Any) -> Plan:
    row = Row.objects.get(slug="local")
    operation_type = OPERATION_TYPES[kind]
    return operation_type.plan(row, row.adapter(), operation_type.load({"vhost": "/", **params}))


def confirm(kind: str, planned: Plan) -> Operation:
    assert not planned.refusal
    row = Row.objects.get(slug="local")
    operation_type = OPERATION_TYPES[kind]
    if isinstance(operation_type, BackgroundOperation):
        return run_until_finished(runner.confirm(operation_type, row, planned))
    return runner.start(operation_type, row, planned, created_by=None)


def operate(kind: str, /, **params: Any) -> dict[str, Any]:
    operation = confirm(kind, plan(kind, **params))
    assert operation.state == Operation.State.DONE, operation.error
    return dict(operation.result)


def assert_has_properties(message: Any, payload: bytes) -> None:
    assert message.topic == "home/v1.2"
    assert message.payload == payload
    assert message.qos == 1
    assert {name: getattr(message.properties, name) for name in PROPERTIES} == PROPERTIES


def test_sessions_are_listed_and_deleted(site: Site) -> None:
    def list_ids(**query: Any) -> list[str]:
        return [row.client_id for row in site.mqtt.sessions(Query(vhost="/", **query)).rows]

    site.leave("lamp", "home/#", "$share/all/jobs")
    site.leave("clock", "time")
    with (
        connected(site.port + 1, "door", will_topic="wills/door") as door,
        connected(site.port, "guard", "wills/+") as guard,
    ):
        for _ in range(3):
            door.publish("home/hall", b"on")
        assert list_ids() == ["clock", "door", "guard", "lamp"]
        assert list_ids(descending=True, first=1, count=2) == ["guard", "door"]
        assert list_ids(state="disconnected") == ["clock", "lamp"]
        assert list_ids(search="HOME/") == ["lamp"]
        until(lambda: site.mqtt.session("/", "lamp").session.queued == 3, "the lamp has a backlog")
        assert list_ids(sort="queued", descending=True)[0] == "lamp"
        details = site.mqtt.session("/", "lamp")
        assert details.session.queued == 3
        assert details.session.unacked == 0
        assert details.session.expiry_s == 3600
        assert {item.topic_filter for item in details.subscriptions} == {"home/#", "$share/all/jobs"}
        details = site.mqtt.session("/", "door")
        assert details.will_topic == "wills/door"
        assert details.session.node == "node2"
        assert details.session.user == "guest"
        assert site.adapter.clients().client(details.session.connection).connection.node == "node2"

        operate("delete-mqtt-session", client_id="door")
        assert guard.receive().topic == "wills/door"
        until(door.disconnects.qsize, "the client is disconnected")
    outdated = plan("delete-mqtt-session", client_id="lamp")
    operate("delete-mqtt-session", client_id="lamp")
    with connected(site.port, "lamp") as lamp:
        assert not lamp.has_session
        assert "already ended" in confirm("delete-mqtt-session", outdated).error
        assert list_ids() == ["clock", "guard", "lamp"]


def test_only_the_previewed_retained_message_is_deleted(site: Site) -> None:
    with connected(site.port, "lamp") as lamp:
        for topic in ("$state", "a", "a/b", "b/b", "c"):
            lamp.publish(topic, b"old", retain=True)
        assert list(site.retained()) == ["$state", "a", "a/b", "b/b", "c"]
        assert list(site.retained("+/b")) == ["a/b", "b/b"]
        page = site.mqtt.retained_messages("/", "#", 0, 2, 0)
        page = site.mqtt.retained_messages("/", "#", page.next or 0, 2, 0)
        assert [*map(topic_of, page.messages)] == ["b/b", "c"]
        assert page.next is None
        assert page.total == 5
        with pytest.raises(RequestRejected, match="not a valid topic filter"):
            site.retained("#/a")

        outdated = plan("delete-retained-message", topic="a")
        lamp.publish("a", b"new", retain=True)
        assert "replaced" in confirm("delete-retained-message", outdated).error
        with connected(site.port + 1, "fan", "a") as fan:
            assert fan.receive().payload == b"new"
            operate("delete-retained-message", topic="a")
            lamp.publish("a", b"next")
            assert fan.receive().payload == b"next"
    assert site.retained("a/#") == {"a/b": "old"}


def test_dead_letters_and_replays_reach_only_their_session(site: Site) -> None:
    with channel_on(site.cluster, "node1") as channel:
        channel.queue_declare("dead", durable=True)
    definition = {"max-length": 1, "dead-letter-exchange": "", "dead-letter-routing-key": "dead"}
    policy = {"name": "mqtt", "pattern": "^mqtt-sessions-", "definition": definition}
    site.cluster.control.call("set_policy", policy)
    site.leave("lamp", "home/#")
    with connected(site.port + 1, "door") as door:
        door.publish("home/v1.2", b"first", **PROPERTIES)
        door.publish("home/v1.2", b"second", MessageExpiryInterval=600, **PROPERTIES)
        site.wait_for_messages("dead", 1)
        site.cluster.control.call("delete_policy", {"name": "mqtt"})
        selector = MessageSelection(search='second x-mqtt-recipient="lamp#*"')
        assert len(site.adapter.browser().scan(("/", QUEUE), selector, count=9, max_bytes=9).messages) == 1

        with connected(site.port, NEIGHBOR, "home/#") as neighbor, connected(site.port, "lamp") as lamp:
            assert_has_properties(lamp.receive(), b"second")
            assert operate("redrive", name="dead")["done"] == 1
            assert_has_properties(lamp.receive(), b"first")
            assert operate("replay", name=QUEUE, first=1, end=2)["published"] == 1
            assert_has_properties(lamp.receive(), b"second")
            door.publish("home/end", b"last")
            assert neighbor.receive().payload == b"last"


def test_messages_without_a_recipient_are_not_lost(site: Site) -> None:
    site.leave("lamp", "home/#")
    with connected(site.port, "door") as door:
        door.publish("home/hall", b"on", retain=True)
    with channel_on(site.cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("orders", durable=True)
        channel.basic_publish("", "orders", b"order")
        with pytest.raises(NackError):
            channel.basic_publish("", QUEUE, b"order")
    operate("replay", name=QUEUE, to_queue="orders", first=0, end=1)
    operate("delete-mqtt-session", client_id="lamp")
    site.leave("lamp", "home/#")

    moved = confirm("redrive", plan("redrive", name="orders", queue=QUEUE))
    assert moved.result["done"] == 0
    assert moved.result["kept"] == {"without a subscribed MQTT session": 2}
    replayed = confirm("replay", plan("replay", name="orders", to_queue=QUEUE))
    assert replayed.result["published"] == 0
    assert replayed.result["unroutable"] == 2
    assert Operation.State.DONE not in (moved.state, replayed.state)
    assert "one message per MQTT topic" in refusal_of(plan("redrive", name="orders", queue=RETAINED_QUEUE))
    for name in (QUEUE, RETAINED_QUEUE):
        assert "amq.topic" in refusal_of(plan("publish", routing_key=name, payload="x"))


def test_stomp_messages_are_tailed_and_redriven(site: Site) -> None:
    with channel_on(site.cluster, "node1") as channel:
        channel.queue_declare("dead", durable=True)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        channel.queue_declare("jobs", durable=True, arguments=arguments)
        channel.queue_bind("jobs", "amq.topic", "home.#")
    site.leave("lamp", "tailed")
    client = StompClient(site.stomp_port)
    headers = {"content-type": "text/plain", "correlation-id": "7", "room": "hall"}
    client.subscribe("/amq/queue/jobs", "client-individual")
    with closing(site.adapter.tail(TailSource("queue", "/", QUEUE, search="room=hall"))) as tail:

        def send_and_read() -> object:
            client.stomp.send("/topic/tailed", "sample", headers=headers)
            return tail.read().messages

        until(send_and_read, "the tail has a message")
    client.stomp.send("/topic/home.hall", "job", headers=headers)
    client.stomp.nack(client.message().headers["ack"], requeue="false")
    site.wait_for_messages("dead", 1)
    operate("redrive", name="dead")
    operate("replay", name="jobs", first=0, end=1)
    for message in (client.message(), client.message()):
        assert message.headers.items() >= {**headers, "destination": "/topic/home.hall"}.items()
    client.stomp.disconnect()


def test_definitions_have_the_persistent_subscriptions(site: Site) -> None:
    control = site.cluster.control
    with (
        connected(site.port, "lamp", "home/#"),
        connected(site.port, "visitor", "home/#", is_persistent=False),
    ):
        exported = control.call("list_definitions", {"sections": ["queues", "bindings"]})
        assert [row["name"] for row in exported["queues"]] == [QUEUE]
        assert control.call("import_definitions", {"definitions": exported})["kept"] == {
            "queues": 1,
            "bindings": 1,
        }
    site.cluster.reset()
    assert control.call("import_definitions", {"definitions": exported})["created"] == {
        "queues": 1,
        "bindings": 1,
    }
    with channel_on(site.cluster, "node1") as channel:
        channel.queue_declare("orders", durable=True)
        channel.queue_bind("orders", "amq.topic", "orders.#")
    bindings = site.adapter.topology().bindings("/", source="amq.topic").rows
    assert [binding.destination for binding in bindings] == ["orders", QUEUE]
    with connected(site.port, "lamp") as lamp:
        assert lamp.has_session


def fill(site: Site) -> None:
    site.leave("lamp", "home/#")
    with connected(site.port, "door") as door:
        for payload in (b"first", b"second"):
            door.publish("home/v1.2", payload, retain=True, **PROPERTIES)


def assert_is_filled(site: Site) -> None:
    with connected(site.port, "lamp") as lamp, connected(site.port, "fan", "home/+") as fan:
        assert lamp.has_session
        assert_has_properties(lamp.receive(), b"first")
        assert_has_properties(lamp.receive(), b"second")
        assert_has_properties(fan.receive(), b"second")
        fan.publish("home/hall", b"still subscribed")
        assert lamp.receive().payload == b"still subscribed"


def test_backup_is_restored_into_an_empty_cluster(
    site: Site, start_site: Callable[[], Site], settings: Any
) -> None:
    fill(site)
    with connected(site.port, "guard", "wills/+", will_topic="wills/guard"):
        operation = run_to_success(schedule.start(Row.objects.get(slug="local"), dispatch=False))
    empty = start_site()
    settings.MQ_HOME = empty.cluster.config.home
    operate("restore", backup=Backup.objects.get(operation=operation).name, definitions=True)
    assert_is_filled(empty)


def test_switchover_keeps_sessions_and_retained_messages(start_site: Callable[[], Site]) -> None:
    primary = start_site()
    standby = start_site()
    standby.adapter.standby().follow(primary.adapter.standby().invite().invitation)
    fill(primary)
    standby.wait_for_messages(QUEUE, 2)
    assert [row.client_id for row in standby.mqtt.sessions(Query(vhost="/")).rows] == ["lamp"]
    epoch = standby.adapter.standby().status().epoch

    def switch_over() -> bool:
        with suppress(RequestRejected):  # The primary does not know yet that the standby has caught up.
            standby.adapter.standby().switch_over(epoch)
        return standby.adapter.standby().status().is_active

    until(switch_over, "the standby has become the primary")
    assert_is_filled(standby)


def test_backup_is_verified_and_promotion_is_rehearsed(
    site: Site, start_site: Callable[[], Site], settings: Any
) -> None:
    primary = start_site()
    standby = start_site()
    standby.adapter.standby().follow(primary.adapter.standby().invite().invitation)
    fill(primary)
    settings.MQ_HOME = primary.cluster.config.home
    operation = run_to_success(schedule.start(Row.objects.get(slug="local"), dispatch=False))
    operate("verify", backup=Backup.objects.get(operation=operation).name)
    standby.wait_for_messages(QUEUE, 2)
    until(lambda: standby.adapter.standby().status().promotable, "the standby is promotable")
    settings.MQ_HOME = standby.cluster.config.home
    operate("standby-rehearse")
