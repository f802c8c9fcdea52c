"""STOMP on real nodes, with stomp.py and pika."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

import pika
import pytest
import stomp

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster, free_base_port
from tests.timeouts import WAIT_TIMEOUT_S


class StompCluster(Cluster):
    first_stomp_port = 0

    def env_of(self, name: str) -> dict[str, str]:
        return {"MQ_STOMP_PORT": str(self.first_stomp_port)}


class StompClient:
    """A stomp.py connection whose incoming frames a test can wait for."""

    def __init__(self, port: int) -> None:
        self.receipts, self.messages, self.errors = (SimpleQueue[Any]() for _ in range(3))
        listener = stomp.ConnectionListener()
        listener.on_receipt = self.receipts.put
        listener.on_message = self.messages.put
        listener.on_error = self.errors.put
        self.stomp = stomp.Connection12([("127.0.0.1", port)], vhost="/")
        self.stomp.set_listener("test", listener)
        self.stomp.connect("guest", "guest", wait=True)

    def receipt(self) -> str:
        return str(self.receipts.get(timeout=WAIT_TIMEOUT_S).headers["receipt-id"])

    def message(self) -> Any:
        return self.messages.get(timeout=WAIT_TIMEOUT_S)

    def error(self) -> Any:
        return self.errors.get(timeout=WAIT_TIMEOUT_S)

    def subscribe(self, destination: str, ack: str = "auto", headers: dict[str, str] | None = None) -> None:
        self.stomp.subscribe(destination, "s", ack, headers, receipt="subscribed")
        assert self.receipt() == "subscribed"


Connect = Callable[[str], StompClient]


@pytest.fixture(scope="module")
def _stomp_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StompCluster]:
    with StompCluster(tmp_path_factory.mktemp("stomp") / "home") as cluster:
        cluster.first_stomp_port = free_base_port(len(cluster.names))
        yield cluster.start()


@pytest.fixture
def cluster(_stomp_cluster: StompCluster) -> StompCluster:
    _stomp_cluster.reset()
    return _stomp_cluster


@pytest.fixture
def connect(cluster: StompCluster) -> Iterator[Connect]:
    clients: list[StompClient] = []

    def connect_to(node: str) -> StompClient:
        clients.append(StompClient(cluster.first_stomp_port + cluster.names.index(node)))
        return clients[-1]

    yield connect_to
    for client in clients:
        client.stomp.transport.disconnect_socket()


def test_example_in_the_guide(cluster: StompCluster) -> None:
    guide = (PROJECT_ROOT / "docs/guides/stomp.md").read_text(encoding="utf-8")
    example, expected = re.findall(r"```(?:python|text)\n(.*?)```", guide, re.DOTALL)[:2]
    command = [sys.executable, "-c", example.replace("61613", str(cluster.first_stomp_port))]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=True)
    assert result.stdout == expected


def test_request_to_an_amqp_server_and_its_reply_keep_their_properties(
    cluster: Cluster, connect: Connect
) -> None:
    headers = {
        "content-type": "text/plain",
        "content-encoding": "identity",
        "persistent": "true",
        "priority": "4",
        "correlation-id": "c",
        "expiration": "600000",
        "amqp-message-id": "m",
        "timestamp": "1700000000",
        "type": "t",
        "user-id": "guest",
        "app-id": "a",
        "trace": "a:b\nc",
    }
    client = connect("node1")
    client.stomp.send("/queue/rpc", "a\0b", headers={**headers, "reply-to": "/temp-queue/r"}, receipt="sent")
    assert client.receipt() == "sent"
    with channel_on(cluster, "node2") as channel:
        _, properties, body = get(channel, "rpc")
        reply_to = properties.reply_to
        expected = pika.BasicProperties(
            content_type="text/plain",
            content_encoding="identity",
            headers={"trace": "a:b\nc"},
            delivery_mode=2,
            priority=4,
            correlation_id="c",
            reply_to=reply_to,
            expiration="600000",
            message_id="m",
            timestamp=1700000000,
            type="t",
            user_id="guest",
            app_id="a",
        )
        assert vars(properties) == vars(expected)
        assert body == b"a\0b"
        channel.basic_publish("", reply_to, body, properties)
        reply = client.message()
    assert reply.body == "a\0b"
    addresses = {"subscription": "/temp-queue/r", "reply-to": f"/reply-queue/{reply_to}"}
    assert reply.headers.items() >= (headers | addresses).items()


def test_full_queue_answers_with_an_error(cluster: Cluster, connect: Connect) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare(
            "full", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"}
        )
    client = connect("node1")
    client.stomp.send("/amq/queue/full", "1", receipt="accepted")
    assert client.receipt() == "accepted"
    client.stomp.send("/amq/queue/full", "2", receipt="rejected")
    assert client.error().headers["receipt-id"] == "rejected"
    assert client.receipts.empty()


def test_deleted_queue_cancels_the_subscription_and_is_declared_again(
    cluster: Cluster, connect: Connect
) -> None:
    publisher = connect("node1")
    subscriber = connect("node1")
    publisher.stomp.send("/queue/q", "1")
    subscriber.subscribe("/queue/q")
    assert subscriber.message().body == "1"
    with channel_on(cluster, "node1") as channel:
        channel.queue_delete("q")
        assert subscriber.error().headers["subscription"] == "s"
        publisher.stomp.send("/queue/q", "2", receipt="sent")
        assert publisher.receipt() == "sent"
        assert get(channel, "q")[2] == b"2"


def test_transaction_moves_a_message_from_a_stream(cluster: Cluster, connect: Connect) -> None:
    client = connect("node2")
    for body in "abc":
        client.stomp.send("/queue/log", body, headers={"x-queue-type": "stream"}, receipt=body)
    assert [client.receipt() for _ in "abc"] == [*"abc"]  # An offset beyond the end would mean "next".
    client.subscribe("/amq/queue/log", "client", {"x-stream-offset": "offset=1", "prefetch-count": "1"})
    message = client.message()
    assert message.body == "b"
    assert message.headers["x-stream-offset"] == "1"
    transaction = client.stomp.begin()
    client.stomp.ack(message.headers["ack"], transaction)
    client.stomp.send("/queue/out", message.body, transaction=transaction)
    client.stomp.commit(transaction, receipt="committed")
    assert client.receipt() == "committed"
    assert client.message().body == "c"
    with channel_on(cluster, "node2") as channel:
        assert count(channel, "out") == 1


def test_durable_subscription_and_receipts_survive_the_loss_of_a_node(
    cluster: Cluster, connect: Connect
) -> None:
    durable = {"durable": "true", "auto-delete": "false", "x-queue-name": "audit"}
    connect("node1").subscribe("/topic/orders.*", "client", durable)
    leader = cluster.leader("audit")
    first, second = (name for name in cluster.names if name != leader)
    publisher = connect(first)
    bodies = [str(number) for number in range(200)]
    for body in bodies:
        if body == "100":
            cluster.kill(leader)
        publisher.stomp.send("/topic/orders.new", body, receipt=body)
    assert [publisher.receipt() for _ in bodies] == bodies
    subscriber = connect(second)
    subscriber.subscribe("/topic/orders.*", "client", durable)
    assert sorted((subscriber.message().body for _ in bodies), key=int) == bodies
