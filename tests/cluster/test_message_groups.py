"""Message groups on real nodes, with pika."""

from __future__ import annotations

import re
import subprocess
import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.clients import channel_on, get
from tests.cluster.harness import Cluster
from tests.cluster.test_queue_limits import declare, kill_leader
from tests.timeouts import WAIT_TIMEOUT_S


def publish(channel: BlockingChannel, queue: str, bodies: str) -> None:
    """Publish a message for each word, in the group of its first letter."""
    channel.confirm_delivery()
    for body in bodies.split():
        channel.basic_publish(
            "", queue, body, pika.BasicProperties(headers={"key": body[0]}, delivery_mode=2)
        )


def test_example_in_the_guide(cluster: Cluster) -> None:
    guide = (PROJECT_ROOT / "docs/guides/message-groups.md").read_text(encoding="utf-8")
    example, expected = re.findall(r"```(?:python|text)\n(.*?)```", guide, re.DOTALL)[:2]
    command = [sys.executable, "-c", example.replace("5672", str(cluster.node("node1").amqp))]
    result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=True)
    assert result.stdout == expected


def test_a_group_stays_blocked_after_the_loss_of_the_leader(cluster: Cluster) -> None:
    node = declare(cluster, "held", group_header="key")
    with channel_on(cluster, node) as channel:
        publish(channel, "held", "a1 a2 a3 b1")
        first, _, body = channel.basic_get("held")
        assert body == b"a1"
        kill_leader(cluster, "held")
        groups = cluster.control.call("message_groups", {"vhost": "/", "name": "held"})
        assert [(group["name"], group["messages"]) for group in groups["largest"]] == [("a", 3), ("b", 1)]
        assert [channel.basic_get("held")[2] for _ in range(2)] == [b"b1", None]
        groups = cluster.control.call("message_groups", {"vhost": "/", "name": "held"})
        assert [(group["name"], group["state"]) for group in groups["blocked"]] == [("a", "unacked")]
        channel.basic_ack(first.delivery_tag)
        assert [channel.basic_get("held", auto_ack=True)[2] for _ in range(2)] == [b"a2", b"a3"]


def test_a_policy_groups_the_backlog_and_survives_a_restart(cluster: Cluster) -> None:
    with channel_on(cluster, declare(cluster, "backlog")) as channel:
        publish(channel, "backlog", "a1 a2 b1")
    policy = {"vhost": "/", "name": "groups", "pattern": "^backlog$", "definition": {"group-header": "key"}}
    cluster.control.call("set_policy", policy)
    for name in cluster.names:
        cluster.kill(name)
    for name in cluster.names:
        cluster.start_node(name)
    cluster.wait_until_complete()
    with channel_on(cluster, "node1") as channel:
        assert [channel.basic_get("backlog")[2] for _ in range(3)] == [b"a1", b"b1", None]
        cluster.control.call("delete_policy", policy)
        assert get(channel, "backlog")[2] == b"a2"
