"""One end of a federation link, on this broker or on RabbitMQ."""

from __future__ import annotations

from typing import Any, Self

import httpx
import pika
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import get
from tests.timeouts import WAIT_TIMEOUT_S, until


class Site:
    """A virtual host with a user of the same name, the topic exchange ``events`` and the queue ``inbox``."""

    def __init__(self, api: httpx.Client, port: int, vhost: str) -> None:
        self.api = api
        self.port = port
        self.vhost = vhost
        self._channel: BlockingChannel | None = None

    def create(self) -> Self:
        self.api.put(f"vhosts/{self.vhost}", json={}).raise_for_status()
        self.api.put(f"users/{self.vhost}", json={"password": "link-secret", "tags": ""}).raise_for_status()
        for user in ("guest", self.vhost):
            self.put("permissions", user, configure=".*", write=".*", read=".*")
        self.channel.exchange_declare("events", "topic", durable=True)
        self.channel.queue_declare("inbox", durable=True)
        return self

    @property
    def channel(self) -> BlockingChannel:
        if self._channel is None:
            parameters = pika.ConnectionParameters(
                "127.0.0.1",
                self.port,
                self.vhost,
                heartbeat=0,
                socket_timeout=WAIT_TIMEOUT_S,
                stack_timeout=WAIT_TIMEOUT_S,
            )
            self._channel = pika.BlockingConnection(parameters).channel()
            self._channel.confirm_delivery()
        return self._channel

    def close(self) -> None:
        """Close the connection. The next use of ``channel`` opens a new one."""
        if self._channel is not None and self._channel.connection.is_open:
            self._channel.connection.close()
        self._channel = None

    @property
    def cluster_name(self) -> str:
        return str(self.channel.connection._impl.server_properties["cluster_name"])

    def uri(self, port: int | None = None) -> str:
        return f"amqp://{self.vhost}:link-secret@127.0.0.1:{port or self.port}/{self.vhost}"

    def put(self, collection: str, name: str, **body: object) -> None:
        response = self.api.put(f"{collection}/{self.vhost}/{name}", json=body)
        assert response.is_success, response.text

    def read(self, collection: str) -> list[dict[str, Any]]:
        return list(self.api.get(f"{collection}/{self.vhost}").raise_for_status().json())

    def federate(self, *upstreams: Site, pattern: str = "^events$", **options: object) -> None:
        """Define the upstreams and a policy. ``options`` are upstream keys, with underscores for hyphens."""
        for upstream in upstreams:
            value: dict[str, object] = {"uri": upstream.uri(), "reconnect-delay": 1}
            value |= {key.replace("_", "-"): option for key, option in options.items()}
            self.put("parameters/federation-upstream", upstream.vhost, value=value)
        self.put("policies", "federate", pattern=pattern, definition={"federation-upstream-set": "all"})

    def bind(self, *keys: str) -> None:
        for key in keys:
            self.channel.queue_bind("inbox", "events", key)

    def publish(self, *keys: str, **properties: Any) -> None:
        """Publish one confirmed message for each routing key, with the key as its body."""
        for key in keys:
            self.channel.basic_publish(
                "events", key, key, pika.BasicProperties(delivery_mode=2, **properties)
            )

    def receive(self, count: int) -> list[str]:
        return [get(self.channel, "inbox")[2].decode() for _ in range(count)]

    def receive_all(self, keys: set[str]) -> int:
        """Receive messages until each of ``keys`` has arrived. Return the number of duplicates."""
        received = self.receive(len(keys))
        while not keys.issubset(received):
            received += self.receive(1)
        return len(received) - len(keys)

    def links(self) -> list[dict[str, Any]]:
        return self.read("federation-links")

    def link_queues(self) -> list[str]:
        return [queue["name"] for queue in self.read("queues") if queue["name"].startswith("federation: ")]

    def wait_for_queue(self) -> str:
        return until(self.link_queues, "the queue of a link is listed")[0]

    def wait_for_link(self) -> dict[str, Any]:
        return until(lambda: [link for link in self.links() if link["status"] == "running"], "a link runs")[0]

    def wait_for_consumers(self, count: int, queue: str = "inbox") -> None:
        until(
            lambda: self.channel.queue_declare(queue, passive=True).method.consumer_count == count,
            f"{queue} has {count} consumers",
        )

    def wait_for_bindings(self, *keys: str) -> list[dict[str, Any]]:
        """Wait until the bindings from downstream brokers have exactly these routing keys, and return them."""
        bindings: list[dict[str, Any]] = []

        def has_keys() -> bool:
            bindings[:] = [row for row in self.read("bindings") if "x-bound-from" in row["arguments"]]
            return sorted(row["routing_key"] for row in bindings) == sorted(keys)

        until(has_keys, f"the propagated bindings are {keys}")
        return bindings
