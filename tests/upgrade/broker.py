"""Compare a running broker with a manifest, through the clients of the fast tier. This consumes its messages."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from itertools import islice
from typing import Any, BinaryIO

import pika
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import channel_on, connect, get
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.timeouts import WAIT_TIMEOUT_S
from tests.upgrade.releases import TEST_PASSWORD, Manifest, assert_matches, describe_body

_MQTT_PUBLISH_TYPE = 3


def describe_message(body: bytes, properties: pika.BasicProperties) -> dict[str, Any]:
    return {"body": describe_body(body), "properties": vars(properties)}


@contextmanager
def _channels(cluster: Cluster) -> Iterator[Any]:
    """Yield a function that returns the confirming channel of a virtual host."""
    with ExitStack() as stack:

        @cache
        def channel_in(vhost: str) -> BlockingChannel:
            channel = stack.enter_context(channel_on(cluster, "node1", vhost=vhost))
            channel.confirm_delivery()
            channel.basic_qos(prefetch_count=100)
            return channel

        yield channel_in


def check_definitions(cluster: Cluster, manifest: Manifest) -> None:
    with management_api(cluster) as api:
        for resource in manifest["resources"]:
            assert_matches(api.get(resource["path"]).json(), resource["document"], resource["path"])
    for login in manifest["logins"]:
        connect(cluster, "node1", (login["user"], TEST_PASSWORD), login["vhost"]).close()


def check_messages(cluster: Cluster, manifest: Manifest) -> None:
    """Check the deliveries of all queues, their state, and that bindings, shovels and federation route messages."""
    with _channels(cluster) as channel_in:
        for duplicate in manifest["duplicates"]:
            _publish(channel_in(duplicate["vhost"]), duplicate, b"duplicate")
        for queue in manifest["queues"]:
            _check_queue(cluster, channel_in(queue["vhost"]), queue)
        for exchange in manifest["delayed"]:
            waiting = cluster.control.call("waiting", {"vhost": exchange["vhost"], "name": exchange["name"]})
            assert_matches(waiting["messages"], len(exchange["messages"]), exchange["name"])
        for route in manifest["routes"]:
            _publish(channel_in(route["vhost"]), route, b"probe")
        for route in manifest["routes"]:
            assert_matches(get(channel_in(route["vhost"]), route["queue"])[2], b"probe", route)


def _publish(channel: BlockingChannel, route: dict[str, Any], body: bytes) -> None:
    channel.basic_publish(
        route["exchange"], route["key"], body, pika.BasicProperties(headers=route["headers"])
    )


def wait_for_scheduled(cluster: Cluster, queue: Manifest) -> None:
    """Wait until the queue withholds as many messages as its entry in the manifest states."""
    cluster.wait_for(
        lambda: cluster.queue(queue["name"], queue["vhost"]).get("scheduled") == queue["scheduled"],
        f"{queue['name']} in {queue['vhost']} has {queue['scheduled']} scheduled messages",
    )


def _check_queue(cluster: Cluster, channel: BlockingChannel, queue: dict[str, Any]) -> None:
    name = queue["name"]
    key = {"vhost": queue["vhost"], "name": queue["name"]}
    cluster.leader(name, queue["vhost"])
    if history := queue.get("history"):
        rows = cluster.control.call("history", {**key, "first": 0})["messages"]
        assert_matches([row["payload"] for row in rows][: len(history)], history, f"the history of {key}")
    if gate := queue.get("blocked_by"):
        assert channel.basic_get(name)[0] is None, f"{key} has lost its {gate}"
        cluster.control.call({"pause": "resume_queue", "breaker": "reset_breaker"}[gate], key)
    if queue.get("scheduled"):
        wait_for_scheduled(cluster, queue)
    count = len(queue["deliveries"])
    if queue.get("is_stream"):
        stream = channel.consume(
            name, arguments={"x-stream-offset": "first"}, inactivity_timeout=WAIT_TIMEOUT_S
        )
        deliveries = list(islice(stream, count))
        channel.cancel()
    else:

        def next_delivery() -> Any:
            delivery = channel.basic_get(name)
            return delivery[0] and delivery

        deliveries = [cluster.wait_for(next_delivery, f"{key} delivers a message") for _ in range(count)]
        assert next_delivery() is None, f"{key} delivers more than the manifest lists"
    by_body = {message["body"]: message for message in queue["messages"]}
    received = [describe_message(body, properties) for _, properties, body in deliveries]
    assert_matches(received, [by_body[body] for body in queue["deliveries"]], key)
    for method, properties, body in deliveries:
        assert method.redelivered or describe_body(body) not in queue.get("redelivered", ()), key
        if expected_count := queue.get("delivery_counts", {}).get(describe_body(body)):
            assert_matches(properties.headers, {"x-delivery-count": expected_count}, key)


def check_mqtt(port: int, manifest: Manifest, *, has_wills: bool = True) -> None:
    """Resume each session with MQTT 3.1.1, and read the retained message with a new client."""
    for session in manifest["mqtt"]:
        expected = session["queued"] + ([session["will"]] if has_wills else [])
        with _mqtt_connection(port, session["user"], session["client_id"], is_clean=False) as stream:
            assert_matches([_read_publish(stream) for _ in expected], expected, "the MQTT session")
        with _mqtt_connection(port, session["user"], "reader", is_clean=True) as stream:
            _write_packet(stream, 0x82, b"\0\1" + _mqtt_string(session["retained"][0]) + b"\0")  # SUBSCRIBE
            assert_matches(_read_publish(stream), session["retained"], "the retained message")


@contextmanager
def _mqtt_connection(port: int, user: str, client_id: str, *, is_clean: bool) -> Iterator[Any]:
    with (
        closing(socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)) as peer,
        peer.makefile("rwb") as stream,
    ):
        header = _mqtt_string("MQTT") + bytes((4, 0xC2 if is_clean else 0xC0, 0, 0))
        _write_packet(stream, 0x10, header + b"".join(map(_mqtt_string, (client_id, user, TEST_PASSWORD))))
        assert stream.read(4) == bytes((0x20, 2, not is_clean, 0)), f"unexpected CONNACK for {client_id}"
        yield stream


def _mqtt_string(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


def _write_packet(stream: Any, first_byte: int, content: bytes) -> None:
    """Write a packet of less than 128 bytes, whose length fits into one byte."""
    stream.write(bytes((first_byte, len(content))) + content)
    stream.flush()


def _read_publish(stream: BinaryIO) -> list[str]:
    """Return the topic and the payload of the next PUBLISH packet."""
    while True:
        first_byte, length = stream.read(2)
        content = stream.read(length)
        if first_byte >> 4 == _MQTT_PUBLISH_TYPE:
            topic_end = 2 + int.from_bytes(content[:2])
            packet_id_bytes = 2 if first_byte & 0b110 else 0
            return [content[2:topic_end].decode(), content[topic_end + packet_id_bytes :].decode()]
