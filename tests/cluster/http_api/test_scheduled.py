"""RabbitMQ's counts omit scheduled messages, but nothing may take their queue for empty."""

from __future__ import annotations

from typing import Any

import httpx
import pika

from brokers import adapters
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster

TOTALS_ONLY = {"disable_stats": "true", "enable_queue_totals": "true"}


def test_autoscalers_see_only_due_messages(cluster: Cluster, api: httpx.Client, settings: Any) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("tasks", durable=True, arguments={"x-due-header": "eta"})
        for _ in range(3):
            channel.basic_publish(
                "", "tasks", b"", pika.BasicProperties(headers={"eta": "2999-01-01T00:00:00"})
            )

    def list_queues(**query: str) -> list[dict[str, Any]]:
        return [row for row in api.get("queues", params=query).json() if row.get("messages_scheduled") == 3]

    [document] = cluster.wait_for(list_queues, "the scheduled messages are counted")
    [totals] = list_queues(**TOTALS_ONLY)
    for counts in (document, totals, api.get("overview").json()["queue_totals"]):
        assert counts["messages"] == 0
        assert counts["messages_ready"] == 0
    assert api.delete("queues/%2F/tasks", params={"if-empty": "true"}).status_code == 400

    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    options = {"urls": [f"http://127.0.0.1:{api.base_url.port}"], "user": "guest", "password": "guest"}
    remote = adapters.connect(adapters.RABBITMQ, options)
    listed = remote.queue("/", "tasks")
    for queue in (listed, remote.recount(listed), *remote.confirm_totals([listed])):
        assert queue.messages == 3
        assert queue.depth == 0
