"""The routing of dead letters between nodes, including the loss of a leader.

``conformance/test_extensions.py`` covers each reason for dead lettering and the ``x-death`` header.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

DLQ = "dead"


def declare(cluster: Cluster, queue: str, **arguments: object) -> str:
    """Declare ``DLQ`` and a durable queue that dead-letters to it. Return a node that leads neither."""
    queue_arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    defaults = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": DLQ}
    with channel_on(cluster, cluster.names[0]) as channel:
        channel.queue_declare(DLQ, durable=True)
        channel.queue_purge(DLQ)
        channel.queue_declare(queue, durable=True, arguments=defaults | queue_arguments)
    leaders = {cluster.leader(queue), cluster.leader(DLQ)}
    return next(name for name in cluster.names if name not in leaders)


def publish(
    channel: BlockingChannel, queue: str, *bodies: bytes, exchange: str = "", **properties: Any
) -> None:
    """Publish, and wait for the confirms."""
    channel.confirm_delivery()
    for body in bodies:
        channel.basic_publish(exchange, queue, body, pika.BasicProperties(**properties))


def get_unacked(channel: BlockingChannel, queue: str) -> Any:
    """Wait for the next message and return it without acknowledging it."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while time.monotonic() < deadline:
        method, properties, body = channel.basic_get(queue)
        if method is not None:
            return method, properties, body
        time.sleep(0.01)
    raise AssertionError(f"no message arrived in {queue!r}")


def latest_death(properties: Any) -> dict[str, Any]:
    """Return the latest ``x-death`` entry, without its timestamp."""
    latest = dict(properties.headers["x-death"][0])
    latest.pop("time")
    return latest


def test_messages_rejected_on_another_node_are_dead_lettered_in_order(cluster: Cluster) -> None:
    node = declare(cluster, "many")
    with channel_on(cluster, node) as channel:
        publish(channel, "many", *[b"%d" % n for n in range(100)])
        for method, _, body in channel.consume("many", inactivity_timeout=WAIT_TIMEOUT_S):
            channel.basic_nack(method.delivery_tag, requeue=False)
            if body == b"99":
                break
        channel.cancel()
        assert [int(get(channel, DLQ)[2]) for _ in range(100)] == list(range(100))


def test_closed_connections_count_toward_delivery_limit(cluster: Cluster) -> None:
    node = declare(cluster, "deadly", delivery_limit=2)
    with channel_on(cluster, node) as channel:
        publish(channel, "deadly", b"kills")
    for _ in range(3):
        with channel_on(cluster, node) as channel:
            get_unacked(channel, "deadly")
    with channel_on(cluster, node) as channel:
        assert get(channel, DLQ)[2] == b"kills"


def test_dead_letter_exchange_routes_to_several_queues(cluster: Cluster) -> None:
    node = declare(cluster, "shared fate", dead_letter_exchange="fate", dead_letter_routing_key="a.b")
    # The queue's leader does the routing, so declare the topology there to be sure it is visible.
    with channel_on(cluster, cluster.leader("shared fate")) as channel:
        channel.exchange_declare("fate", "topic", durable=True)
        for queue, key in (("one", "a.*"), ("two", "#"), ("other", "c")):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "fate", key)
    with channel_on(cluster, node) as channel:
        publish(channel, "shared fate", b"x")
        channel.basic_reject(get_unacked(channel, "shared fate")[0].delivery_tag, requeue=False)
        assert get(channel, "one")[2] == get(channel, "two")[2] == b"x"
        assert count(channel, "other") == 0
        cluster.wait_for(lambda: cluster.queue("shared fate")["messages"] == 0, "the source queue is empty")


def test_original_routing_keys_are_used_without_dead_letter_routing_key(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.exchange_declare("morgue", "direct", durable=True)
        channel.queue_declare("keyed", durable=True, arguments={"x-dead-letter-exchange": "morgue"})
    with channel_on(cluster, cluster.leader("keyed")) as channel:
        for queue in ("by key", "by copy"):
            channel.queue_declare(queue, durable=True)
        channel.queue_bind("by key", "morgue", "keyed")
        channel.queue_bind("by copy", "morgue", "copy")
    with channel_on(cluster, cluster.followers("keyed")[0]) as channel:
        publish(channel, "keyed", b"x", headers={"CC": ["copy"]})
        channel.basic_reject(get_unacked(channel, "keyed")[0].delivery_tag, requeue=False)
        _, properties, _ = get(channel, "by key")
        assert latest_death(properties)["routing-keys"] == ["keyed", "copy"]
        assert get(channel, "by copy")[0].routing_key == "keyed"


@pytest.mark.parametrize("exchange", ["nowhere", "amq.direct"])
def test_unroutable_dead_letter_is_dropped(cluster: Cluster, exchange: str) -> None:
    node = declare(cluster, f"lost {exchange}", dead_letter_exchange=exchange)
    with channel_on(cluster, node) as channel:
        publish(channel, f"lost {exchange}", b"x")
        channel.basic_reject(get_unacked(channel, f"lost {exchange}")[0].delivery_tag, requeue=False)
        cluster.wait_for(lambda: cluster.queue(f"lost {exchange}")["messages"] == 0, "the message is dropped")


def test_at_least_once_dead_letter_waits_until_routable(cluster: Cluster) -> None:
    node = declare(cluster, "patient", dead_letter_exchange="later", dead_letter_strategy="at-least-once")
    with channel_on(cluster, node) as channel:
        publish(channel, "patient", b"x")
        channel.basic_reject(get_unacked(channel, "patient")[0].delivery_tag, requeue=False)
        channel.exchange_declare("later", "fanout", durable=True)
        cluster.wait_for(
            lambda: (
                [cluster.queue("patient")[name] for name in ("messages", "ready", "unacked")] == [1, 0, 0]
            ),
            "the message is waiting to be dead-lettered",
        )
        channel.queue_bind(DLQ, "later", "")
        assert get(channel, DLQ)[2] == b"x"


def test_republished_message_with_x_death_is_not_treated_as_a_cycle(cluster: Cluster) -> None:
    """Celery republishes a task with its headers when it retries it later."""
    declare(cluster, "second wait", dead_letter_routing_key="waited", message_ttl=1)
    node = declare(cluster, "first wait", dead_letter_routing_key="second wait", message_ttl=1)
    with channel_on(cluster, node) as channel:
        channel.queue_declare("waited", durable=True)
        headers = None
        for death_count in (1, 2, 3):
            publish(channel, "first wait", b"later", headers=headers)
            headers = get(channel, "waited")[1].headers
            assert [latest_death["count"] for latest_death in headers["x-death"]] == [
                death_count,
                death_count,
            ]


def test_dead_letter_cycle_is_broken_unless_it_includes_a_reject(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as channel:
        for queue, other in (("ping", "pong"), ("pong", "ping")):
            arguments = {
                "x-message-ttl": 50,
                "x-dead-letter-exchange": "",
                "x-dead-letter-routing-key": other,
            }
            channel.queue_declare(queue, durable=True, arguments=arguments)
        publish(channel, "ping", b"round and round")
        cluster.wait_for(
            lambda: all(cluster.queue(queue)["messages"] == 0 for queue in ("ping", "pong")),
            "the cycle is broken",
        )
        self_routing = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "again"}
        channel.queue_declare("again", durable=True, arguments=self_routing)
        publish(channel, "again", b"x")
        for n in range(3):
            method, properties, _ = get_unacked(channel, "again")
            assert n == 0 or latest_death(properties)["count"] == n
            channel.basic_reject(method.delivery_tag, requeue=False)


def test_transient_queues_dead_letter_messages(cluster: Cluster) -> None:
    node = declare(cluster, "durable one")
    with channel_on(cluster, node) as channel:

        def transient(**arguments: object) -> str:
            queue_arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
            queue_arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": DLQ}
            return str(channel.queue_declare("", exclusive=True, arguments=queue_arguments).method.queue)

        brief = transient(message_ttl=50)
        publish(channel, brief, b"a")
        full = transient(max_length=1, overflow="reject-publish-dlx")
        publish(channel, full, b"b")
        with pytest.raises(pika.exceptions.NackError):
            publish(channel, full, b"c")
        dead_letters = [get(channel, DLQ) for _ in range(2)]
        reasons = {body: latest_death(properties)["reason"] for _, properties, body in dead_letters}
        assert reasons == {b"a": "expired", b"c": "maxlen"}
        assert count(channel, brief) == 0
        assert count(channel, full) == 1


# Failover: dead letters may be duplicated but not lost, and the source queue ends up empty.


def drain(channel: BlockingChannel, expected: set[bytes]) -> Counter[bytes]:
    received: Counter[bytes] = Counter()
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while set(received) != expected and time.monotonic() < deadline:
        _, _, body = channel.basic_get(DLQ, auto_ack=True)
        if body is not None:
            received[body] += 1
    assert set(received) == expected
    return received


def test_rejects_survive_leader_kill(cluster: Cluster) -> None:
    declare(cluster, "work")
    leader = cluster.leader("work")
    node = cluster.followers("work")[0]
    bodies = [b"%d" % n for n in range(200)]
    with channel_on(cluster, node) as channel:
        publish(channel, "work", *bodies)
        channel.basic_qos(prefetch_count=200)
        for method, _, body in channel.consume("work", inactivity_timeout=WAIT_TIMEOUT_S):
            assert method is not None
            channel.basic_nack(method.delivery_tag, requeue=False)
            if body == b"100":
                cluster.kill(leader)
                cluster.wait_for_leader("work", leader)
            if body == b"199":
                break
        drain(channel, set(bodies))
        cluster.wait_for(
            lambda: cluster.queue("work", node=node)["messages"] == 0, "the source queue is empty"
        )


def test_source_retains_message_until_target_commits_it(cluster: Cluster) -> None:
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("alone", durable=True, arguments={"x-quorum-initial-group-size": 1})
    home = cluster.leader("alone")
    declare(cluster, "safe", dead_letter_routing_key="alone")
    if cluster.leader("safe") == home:
        cluster.control.call("transfer_leadership", {"vhost": "/", "name": "safe", "target": None})
        cluster.wait_for_leader("safe", home)
    node = next(name for name in cluster.names if name not in (home, cluster.leader("safe")))
    cluster.kill(home)
    with channel_on(cluster, node) as channel:
        publish(channel, "safe", b"precious")
        channel.basic_reject(get_unacked(channel, "safe")[0].delivery_tag, requeue=False)
        cluster.wait_for(
            lambda: (
                [cluster.queue("safe", node=node)[x] for x in ("messages", "ready", "unacked")] == [1, 0, 0]
            ),
            "the message is waiting to be dead-lettered",
        )
        cluster.start_node(home)
        assert get(channel, "alone")[2] == b"precious"
        cluster.wait_for(
            lambda: cluster.queue("safe", node=node)["messages"] == 0, "the source queue is empty"
        )
