"""Real nodes report their refusals with the target, and with a change that was made through another node."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from pika import BasicProperties
from pika.exceptions import AMQPError

from brokers.domain.refusals import Refusal, list_refusals
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.core.amqp.constants import PROTOCOL_HEADER
from brokers.text.client_data import ClientData
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S


def test_refusals_are_reported_and_logged(cluster: Cluster) -> None:
    with channel_on(cluster, "node2") as other:
        other.exchange_declare("refused-gone")
        other.exchange_delete("refused-gone")
        other.queue_declare(
            "refused-full", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"}
        )
        other.queue_declare("refused-work", durable=True)
    requests: dict[tuple[str, str, bool], Callable[[Any], object]] = {
        ("not_found", "refused-gone", True): lambda ch: ch.basic_publish("refused-gone", "", b""),
        ("probe", "refused-absent", False): lambda ch: ch.queue_declare("refused-absent", passive=True),
        ("inequivalent", "refused-full", True): lambda ch: ch.queue_declare("refused-full", durable=True),
        ("rejected", "refused-full", False): lambda ch: [
            ch.basic_publish("", "refused-full", b"") for _ in range(9)
        ],
        ("delivery_tag", "refused-work", True): lambda ch: (
            ch.basic_consume("refused-work", print),
            ch.basic_ack(7),
            ch.basic_qos(),
        ),
    }
    with channel_on(cluster, "node1") as first:
        for request in requests.values():
            channel = first.connection.channel()
            channel.confirm_delivery()
            with pytest.raises(AMQPError):
                request(channel)
        first.basic_consume("refused-work", print)
        first.queue_delete("refused-work")

    def reported() -> dict[tuple[str, str, bool], Refusal]:
        rows = list_refusals(msgspec.convert(node, Node) for node in cluster.snapshot()["nodes"])
        return {(row.reason, row.target, row.is_fault): row for row in rows}

    canceled = "canceled", "refused-work", False
    cluster.wait_for(lambda: reported().keys() >= {*requests, canceled}, "all refusals are reported")
    for key in (canceled, ("not_found", "refused-gone", True)):
        change = reported()[key].change
        assert change is not None
        assert change.act == "deleted"
        assert change.target == key[1]
        assert change.user == "guest"
    log = cluster.log_path("node1").read_text()
    assert all(f"reason {reason}, target '{target}'" in log for reason, target, _ in requests)


def test_client_data_reaches_only_its_sender_and_the_command_for_it(cluster: Cluster) -> None:
    canary = "canary@example.org"
    with channel_on(cluster, "node1") as first:
        channel = first.connection.channel()
        channel.confirm_delivery()
        with pytest.raises(AMQPError, match=canary):
            channel.basic_publish("amq.match", "", b"", BasicProperties(expiration=canary))
    rows = cluster.control.send(api.ListRefusedData(), node="node2").rows
    assert (ClientData(canary, "expiration"),) in [row.data for row in rows]
    cluster.wait_for(lambda: "invalid expiration" in str(cluster.snapshot()), "the refusal is reported")
    assert canary not in str(cluster.snapshot())
    assert canary not in cluster.log_path("node1").read_text()


def test_an_amqp_1_0_client_is_reported_with_the_remedy(cluster: Cluster) -> None:
    with socket.create_connection(("127.0.0.1", cluster.node("node1").amqp), WAIT_TIMEOUT_S) as client:
        client.sendall(b"AMQP\x03\x01\x00\x00")
        assert client.recv(8) == PROTOCOL_HEADER

    def reported() -> list[Refusal]:
        nodes = [msgspec.convert(row, Node) for row in cluster.snapshot()["nodes"]]
        return [refusal for refusal in list_refusals(nodes) if refusal.reason == "protocol"]

    (refusal,) = cluster.wait_for(reported, "the refusal is reported")
    assert refusal.is_fault
    assert refusal.text.startswith("AMQP 1.0 is not supported; use an AMQP 0-9-1 client")
    assert refusal.text in cluster.log_path("node1").read_text()
