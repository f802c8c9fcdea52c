"""The image serves the values that RabbitMQ's dashboards and exporters read."""

from __future__ import annotations

import sys

import pytest

from tests.containers.podman import Podman, execute
from tests.containers.test_image import READY, api, curl
from tests.timeouts import until

pytestmark = pytest.mark.slow

CLIENT = """
import sys, pika
with pika.BlockingConnection(pika.ConnectionParameters(sys.argv[1])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare("mixed", durable=True)
    for size in (5000, 30):
        channel.basic_publish("", "mixed", bytes(size))
    channel.basic_get("mixed", auto_ack=True)
"""


def test_sizes_and_raft_metrics(podman: Podman, image: str) -> None:
    broker = podman.start("monitored", image)
    broker.wait_for_log(READY)
    execute([*podman.enter_namespace, sys.executable, "-c", CLIENT, broker.address()])
    expected = {"message_bytes_ready": 30, "message_bytes_unacknowledged": 0, "messages_persistent": 1}
    until(lambda: expected.items() <= api(broker, "queues/%2F/mixed").items(), "the API has the sizes")
    samples = (
        "queue_messages_ready_bytes 30.0",
        "message_size_bytes_sum{",
        "raft_commit_index{",
        "raft_max_commit_latency_seconds{",
    )
    url = f"http://{broker.address()}:15692/metrics"
    until(
        lambda: all(f"\nrabbitmq_{sample}" in curl(podman, url)[1] for sample in samples), "the samples exist"
    )
