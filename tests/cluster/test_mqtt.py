"""MQTT on real nodes, with paho-mqtt and pika. A message that must not arrive is followed by one that must."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pika
import pytest
from paho.mqtt.packettypes import PacketTypes

from brokers.embedded.engine.core.mqtt.topics import get_replicated_queue
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.auth_service import PASSWORD, PATHS, auth_service
from tests.cluster.clients import channel_on, get
from tests.cluster.harness import free_base_port
from tests.cluster.mqtt import Device, MqttCluster, properties
from tests.cluster.shovels import Queue, Shovel
from tests.prerequisites import require_program
from tests.timeouts import WAIT_TIMEOUT_S

NOT_AUTHORIZED = 0x87
QUOTA_EXCEEDED = 0x97

Connect = Callable[..., Device]


@pytest.fixture(scope="module")
def _mqtt_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MqttCluster]:
    with MqttCluster(tmp_path_factory.mktemp("mqtt") / "home") as cluster:
        cluster.first_mqtt_port = free_base_port(len(cluster.names))
        yield cluster.start()


@pytest.fixture
def cluster(_mqtt_cluster: MqttCluster) -> Iterator[MqttCluster]:
    _mqtt_cluster.reset()
    yield _mqtt_cluster
    for name in _mqtt_cluster.names:
        assert "Traceback" not in _mqtt_cluster.log_path(name).read_text()


@pytest.fixture
def connect(cluster: MqttCluster) -> Iterator[Connect]:
    devices: list[Device] = []

    def connect_to(
        node: str,
        client_id: str = "",
        prepare: Callable[[Any], object] = lambda client: None,
        **options: bool,
    ) -> Device:
        devices.append(Device(client_id, **options))
        prepare(devices[-1].client)
        return devices[-1].connect(cluster.mqtt_port(node))

    yield connect_to
    for device in devices:
        device.close()


def wait_for_messages(cluster: MqttCluster, queue: str, count: int) -> None:
    cluster.wait_for(lambda: cluster.queue(queue)["messages"] == count, f"{queue} has {count} messages")


def set_policy(cluster: MqttCluster, definition: dict[str, object]) -> None:
    policy = {"vhost": "/", "name": "mqtt", "pattern": "^mqtt-", "definition": definition}
    cluster.control.call("set_policy", policy)


def test_commands_of_the_guide(cluster: MqttCluster) -> None:
    require_program("mosquitto_sub", "mosquitto-clients")
    guide = (PROJECT_ROOT / "docs/guides/mqtt.md").read_text()
    script = "\n".join(re.findall(r"^ +(mosquitto_.*)$", guide, re.MULTILINE))
    script = re.sub(
        r"-p (188\d)",
        lambda match: f"-h 127.0.0.1 -p {cluster.first_mqtt_port + int(match[1]) - 1883}",
        script,
    )
    output = subprocess.check_output(["sh", "-ec", script], text=True, timeout=WAIT_TIMEOUT_S)
    assert output.splitlines() == re.findall(r"```text\n +(.*)", guide)


@pytest.mark.parametrize("is_v5", [False, True])
def test_offline_session_gets_its_messages_in_order_on_another_node(connect: Connect, is_v5: bool) -> None:
    device = connect("node1", "device", is_persistent=True, is_v5=is_v5)
    assert not device.has_session
    assert device.subscribe("a/+/#", 2) == 2
    device.close()
    publisher = connect("node2", is_v5=is_v5)
    for topic, qos in (("a/b", 1), ("a/b.c/d", 2), ("a", 1), ("a/b", 2)):
        publisher.publish(topic, b"x", qos)
    device = connect("node3", "device", is_persistent=True, is_v5=is_v5)
    assert device.has_session
    received = [device.receive() for _ in range(3)]
    assert [message.topic for message in received if message.qos == 2] == ["a/b.c/d", "a/b"]
    assert [message.topic for message in received if message.qos == 1] == ["a/b"]


def test_properties_reach_amqp_and_mqtt_clients(cluster: MqttCluster, connect: Connect) -> None:
    device = connect("node1")
    pairs = [("a", "1"), ("x-delay", "9"), ("a", "2")]
    device.subscribe("#")
    with channel_on(cluster, "node2") as channel:
        channel.queue_declare("amqp", durable=True)
        channel.queue_bind("amqp", "amq.topic", "from.mqtt")
        sent: dict[str, Any] = {
            "ContentType": "text/plain",
            "CorrelationData": b"\xff",
            "ResponseTopic": "re/ply",
            "UserProperty": pairs,
        }
        device.publish("from/mqtt", b"1", **sent)
        echoed = device.receive().properties
        assert {name: getattr(echoed, name) for name in sent} == sent
        _, stored, _ = get(channel, "amqp")
        assert stored.content_type == "text/plain"
        assert stored.delivery_mode == 2
        assert stored.headers["a"] == "1"
        assert stored.headers["x-reply-to-topic"] == "re.ply"
        assert "x-delay" not in stored.headers

        headers = {"count": 3, "nested": {}, "x-reply-to-topic": "re.ply"}
        channel.basic_publish(
            "amq.topic", "from.amqp", b"2", pika.BasicProperties(correlation_id="7", headers=headers)
        )
        message = device.receive()
    assert message.topic == "from/amqp"
    assert message.qos == 1
    converted: Any = message.properties
    assert converted.UserProperty == [("count", "3")]
    assert converted.CorrelationData == b"7"
    assert converted.ResponseTopic == "re/ply"


def test_retained_messages_keep_the_last_value_of_each_topic(cluster: MqttCluster, connect: Connect) -> None:
    publisher = connect("node1")
    for topic, payload in (
        ("a", b"1"),
        ("a/b", b"2"),
        ("a/b", b"3"),
        ("a/c", b"4"),
        ("a/c", b""),
        ("ab", b"5"),
    ):
        publisher.publish(topic, payload, retain=True)
    wait_for_messages(cluster, "mqtt-retained", 3)
    device = connect("node2")
    device.subscribe("a/#")
    publisher.publish("a/end", b"live", retain=True)
    received = [device.receive() for _ in range(3)]
    assert [(message.payload, message.retain) for message in received] == [(b"1", 1), (b"3", 1), (b"live", 0)]


def test_publish_waits_for_a_subscription_that_is_being_committed(connect: Connect) -> None:
    device = connect("node1")
    publisher = connect("node1")
    for client in (device.client, publisher.client):
        client.loop_stop()  # Without its thread, the client writes each packet at once.
    device.client.subscribe("a", 1)
    publisher.client.publish("a", b"1", 1)
    device.client.loop_start()
    assert device.payloads(1) == [b"1"]


def test_shared_subscription_delivers_each_message_once(connect: Connect) -> None:
    members = [connect(node) for node in ("node1", "node2")]
    assert [member.subscribe("$share/workers/jobs", 2) for member in members] == [1, 1]
    publisher = connect("node3")
    for number in range(10):
        publisher.publish("jobs", b"%d" % number)
    assert sorted(members[0].payloads(5) + members[1].payloads(5)) == [b"%d" % number for number in range(10)]
    members[0].unsubscribe("$share/workers/jobs")
    for _ in range(2):
        publisher.publish("jobs", b"rest")
    assert members[1].payloads(2) == [b"rest"] * 2


def test_takeover_closes_the_old_connection_and_publishes_its_will_first(connect: Connect) -> None:
    observer = connect("node3")
    observer.subscribe("status")
    old = connect("node1", "device", lambda client: client.will_set("status", b"offline", 1, retain=True))
    connect("node2", "device").publish("status", b"online", retain=True)
    assert observer.payloads(2) == [b"offline", b"online"]
    old.disconnects.get(timeout=WAIT_TIMEOUT_S)


def test_nodes_report_the_takeovers_of_a_client_id(cluster: MqttCluster, connect: Connect) -> None:
    for node in ("node1", "node2", "node2", "node1"):
        connect(node, "twin")

    def count_takeovers() -> int:
        return sum(node.get("session_takeovers", {}).get("twin", 0) for node in cluster.snapshot()["nodes"])

    cluster.wait_for(lambda: count_takeovers() == 3, "the nodes report three takeovers")


def test_nodes_report_refusals_that_leave_the_connection_open(cluster: MqttCluster, connect: Connect) -> None:
    cluster.control.call("set_user", {"name": "meter", "password": "secret"})
    cluster.control.call(
        "set_permissions",
        {"user": "meter", "vhost": "/", "configure": ".*", "write": "^mqtt", "read": "^mqtt"},
    )
    device = connect("node1", "meter", lambda client: client.username_pw_set("meter", "secret"), is_v5=True)
    device.client.subscribe("readings")
    device.client.publish("readings", b"1", 1)

    def list_refusals() -> list[tuple[str, str, int]]:
        rows = [row for node in cluster.snapshot()["nodes"] for row in node.get("refusals", ())]
        return [(row["reason"], row["target"], row["count"]) for row in rows if row["user"] == "meter"]

    cluster.wait_for(
        lambda: list_refusals() == [("permission", "amq.topic", 2)], "both refusals are reported"
    )


def test_delayed_will_is_canceled_by_a_reconnect_and_published_when_the_session_ends(
    connect: Connect,
) -> None:
    def set_will(payload: bytes) -> Callable[[Any], object]:
        delay = properties(PacketTypes.WILLMESSAGE, WillDelayInterval=3600)
        return lambda client: client.will_set("status", payload, 1, properties=delay)

    observer = connect("node3")
    observer.subscribe("status")
    connect("node1", "device", set_will(b"first"), is_persistent=True).drop()
    connect("node2", "device", set_will(b"second"), is_persistent=True).drop()
    connect("node1", "device")
    assert observer.payloads(1) == [b"second"]


def test_expired_session_leaves_nothing_behind(cluster: MqttCluster, connect: Connect) -> None:
    device = connect("node1", "device", is_persistent=True)
    device.subscribe("a")
    device.close()
    connect("node2").publish("a", b"1")
    wait_for_messages(cluster, get_replicated_queue("device"), 1)
    device.client.manual_ack_set(True)
    device.connect(cluster.mqtt_port("node1"), expiry_s=1).close()
    wait_for_messages(cluster, get_replicated_queue("device"), 0)
    assert not connect("node3", "device", is_persistent=True).has_session


def test_max_length_applies_to_each_session(cluster: MqttCluster, connect: Connect) -> None:
    set_policy(
        cluster,
        {"max-length": 2, "dead-letter-exchange": "", "dead-letter-routing-key": "dead", "expires": 1},
    )
    names = [
        name
        for number in range(50)
        if get_replicated_queue(name := f"d{number}") == get_replicated_queue("d0")
    ][:2]
    for name in names:
        device = connect("node1", name, is_persistent=True)
        device.subscribe(name)
        device.close()
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("dead", durable=True)
        publisher = connect("node2")
        for name, payload in zip([names[0], *[names[1]] * 3], (b"0", b"1", b"2", b"3"), strict=True):
            publisher.publish(name, payload)
        assert get(channel, "dead")[2] == b"1"
    assert connect("node3", names[0], is_persistent=True).payloads(1) == [b"0"]
    assert connect("node3", names[1], is_persistent=True).payloads(2) == [b"2", b"3"]


def test_rejected_message_is_not_acknowledged(cluster: MqttCluster, connect: Connect) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare(
            "full", durable=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"}
        )
        channel.queue_bind("full", "amq.topic", "a")
    assert connect("node1").publish("a", b"1") == QUOTA_EXCEEDED
    old = connect("node1", is_v5=False)
    old.client.publish("a", b"1", 1)
    old.disconnects.get(timeout=WAIT_TIMEOUT_S)
    assert old.acks.empty()


def test_a_shovels_retries_reach_each_session_of_a_full_queue_once(
    cluster: MqttCluster, connect: Connect
) -> None:
    names = [name for name in map(str, range(200)) if get_replicated_queue(name) == get_replicated_queue("0")]
    port = cluster.node("node1").amqp
    with closing(Shovel(cluster, Queue(port, is_local=True), Queue(port, is_local=True))) as shovel:
        shovel.fill(1)
        dead = {"dead-letter-exchange": "", "dead-letter-routing-key": shovel.destination.name}
        set_policy(cluster, {"max-length": 1, "overflow": "reject-publish-dlx", **dead})
        devices = [connect("node1", name, is_persistent=True) for name in names[:4]]
        for device in devices:
            device.subscribe("a")
        shovel.define(dest_queue=None, dest_exchange="amq.topic", dest_exchange_key="a")
        assert [device.payloads(1) for device in devices] == [[b"0"]] * 4
        cluster.wait_for(lambda: shovel.wait_for("running").forwarded, "the message is confirmed")
        assert all(device.messages.empty() for device in devices)
        assert shovel.destination.count() < len(devices)


def test_permissions_use_the_client_id_and_apply_to_connected_clients(
    cluster: MqttCluster, connect: Connect
) -> None:
    def log_in(client: Any) -> None:
        client.username_pw_set("/:sensor", "secret")

    def grant_topics(read: str) -> None:
        topics = {"exchange": "amq.topic", "write": r"^{client_id}\.", "read": read}
        cluster.control.call("set_topic_permissions", {"user": "sensor", "vhost": "/", **topics})

    with pytest.raises(ConnectionRefusedError, match="Bad user name or password"):
        connect("node1", "d1", log_in)
    cluster.control.call("set_user", {"name": "sensor", "password": "secret"})
    access = dict.fromkeys(("configure", "write", "read"), r"^(amq\.topic|mqtt-subscription-d1qos1)$")
    cluster.control.call("set_permissions", {"user": "sensor", "vhost": "/", **access})
    grant_topics(r"^{client_id}\.")
    device = connect("node1", "d1", log_in, is_persistent=True)
    assert [device.subscribe(name) for name in ("d1/a", "d1/b", "d2/a")] == [1, 1, NOT_AUTHORIZED]
    assert device.publish("d2/a", b"1") == NOT_AUTHORIZED
    assert connect("node1", "d2", log_in).subscribe("d2/a") == NOT_AUTHORIZED

    def forge_will(client: Any) -> None:
        log_in(client)
        client.will_set("d1/a", b"forged")

    with pytest.raises(ConnectionRefusedError, match="Not authorized"):
        connect("node1", "d2", forge_will)

    grant_topics(r"^{client_id}\.b$")
    device.disconnects.get(timeout=WAIT_TIMEOUT_S)
    device = connect("node2", "d1", log_in, is_persistent=True)
    for topic in ("d1/a", "d1/b"):
        device.publish(topic, b"1")
    assert device.receive().topic == "d1/b"


def test_deleting_a_session_queue_ends_its_sessions(cluster: MqttCluster, connect: Connect) -> None:
    device = connect("node1", "device", is_persistent=True)
    device.subscribe("a")
    with channel_on(cluster, "node2") as channel:
        channel.queue_delete(get_replicated_queue("device"))
    device.disconnects.get(timeout=WAIT_TIMEOUT_S)
    assert not connect("node1", "device", is_persistent=True).has_session


def test_qos_2_is_exactly_once_and_wills_are_published_when_a_node_is_killed(
    cluster: MqttCluster, connect: Connect
) -> None:
    subscriber = connect("node1", "subscriber", is_persistent=True)
    subscriber.subscribe("numbers", 2)
    victim = cluster.leader(get_replicated_queue("subscriber"))
    survivors = [name for name in cluster.names if name != victim]
    subscriber.connect(cluster.mqtt_port(victim))
    publisher = connect(victim, "publisher", is_persistent=True)
    connect(victim, "lost", lambda client: client.will_set("status", b"offline", 1, retain=True))
    connect(victim, "renamed", lambda client: client.will_set("back", b"offline", 1, retain=True))
    expected = [b"%d" % number for number in range(300)]
    for payload in expected:
        publisher.client.publish("numbers", payload, 2)
    received = subscriber.payloads(100)

    cluster.kill(victim)
    for device, node in zip((subscriber, publisher), survivors, strict=True):
        assert device.connect(cluster.mqtt_port(node)).has_session
    connect(survivors[0], "new name").publish("back", b"online", retain=True)
    for _ in expected:  # Paho may send a new message before those that it resends.
        publisher.acks.get(timeout=WAIT_TIMEOUT_S)
    publisher.client.publish("numbers", b"end", 2)
    assert received + subscriber.payloads(201) == [*expected, b"end"]
    observer = connect(survivors[0])
    observer.subscribe("status")
    assert observer.payloads(1) == [b"offline"]
    observer.subscribe("back")
    assert observer.payloads(1) == [b"online"]


def test_the_http_backend_decides_by_client_id(tmp_path: Path) -> None:
    with auth_service() as service:
        env = {f"MQ_AUTH_HTTP_{path.upper()}_PATH": f"{service.url}/{path}" for path in PATHS}
        with MqttCluster(tmp_path / "home", 1, env | {"MQ_AUTH_BACKENDS": "http"}) as cluster:
            cluster.first_mqtt_port = free_base_port(1)
            cluster.start()
            with closing(Device("d1")) as device:
                device.client.username_pw_set("sensor", PASSWORD)
                device.connect(cluster.first_mqtt_port)
                assert [device.subscribe(name) for name in ("a", "forbidden")] == [1, NOT_AUTHORIZED]
                assert [device.publish(name, b"1") for name in ("a", "forbidden")] == [0, NOT_AUTHORIZED]
                assert device.payloads(1) == [b"1"]
    assert {
        (
            request["request"].rpartition("/")[2],
            request.get("client_id", request.get("variable_map.client_id")),
        )
        for request in service.requests
    } == {(path, "d1") for path in PATHS}


def test_a_publisher_does_not_wait_for_a_clean_session_on_a_paused_node(
    cluster: MqttCluster, connect: Connect
) -> None:
    subscriber = connect("node3", "display")
    publisher = connect("node1", "sensor")
    subscriber.subscribe("temperature")
    payloads = [b"%d" % number for number in range(20)]
    cluster.pause("node3")
    try:
        for payload in payloads:
            publisher.publish("temperature", payload)
    finally:
        cluster.resume("node3")
    assert subscriber.payloads(len(payloads)) == payloads
