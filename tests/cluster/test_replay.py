"""Replay and history on real nodes: exact counts, filters, confirms, and a crash in the middle."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.runners import Runner, run_as
from brokers.embedded.engine.control.protocol import ControlError
from brokers.features.messages.operations.replay import ReplayCursor, ReplayOperation
from brokers.framework.operations.base import Job
from tests.cluster.harness import Cluster
from tests.recovery import run_generator
from tests.timeouts import WAIT_TIMEOUT_S

QUEUE = "orders"


def open_channel(cluster: Cluster, name: str) -> BlockingChannel:
    parameters = pika.ConnectionParameters("127.0.0.1", cluster.node(name).amqp)
    return pika.BlockingConnection(parameters).channel()


def publish(amqp_channel: BlockingChannel, numbers: range, key: str = QUEUE, exchange: str = "") -> None:
    amqp_channel.confirm_delivery()
    for n in numbers:
        properties = pika.BasicProperties(delivery_mode=2, headers={"parity": n % 2, "x-other": "kept"})
        amqp_channel.basic_publish(exchange, key, b"%d" % n, properties)


def take_all(amqp_channel: BlockingChannel, queue: str, count: int) -> list[tuple[Any, bytes]]:
    received: list[tuple[Any, bytes]] = []
    for method, properties, body in amqp_channel.consume(queue, inactivity_timeout=WAIT_TIMEOUT_S):
        assert method is not None, f"only {len(received)} messages were received"
        received.append((properties, body))
        if len(received) == count:
            amqp_channel.basic_ack(method.delivery_tag, multiple=True)
            break
    amqp_channel.cancel()
    return received


def start(cluster: Cluster, job: str, **params: Any) -> dict[str, Any]:
    response: dict[str, Any] = cluster.control.call("replay_start", {"name": QUEUE, "id": job, **params})
    return response


def status(cluster: Cluster, job: dict[str, Any]) -> dict[str, Any]:
    response: dict[str, Any] = cluster.control.call("replay_status", {"id": job["id"], "node": job["node"]})
    return response


def wait_until_finished(cluster: Cluster, job: dict[str, Any]) -> dict[str, Any]:
    def final_status() -> dict[str, Any] | None:
        current = status(cluster, job)
        return None if current["state"] == "running" else current

    return cluster.wait_for(final_status, "the replay has finished")


@pytest.fixture
def filled_cluster(cluster: Cluster) -> Cluster:
    """A queue with 100 messages, 60 of them acknowledged, and an empty queue named ``copies``."""
    amqp_channel = open_channel(cluster, "node1")
    amqp_channel.queue_declare(QUEUE, durable=True)
    amqp_channel.queue_declare("copies", durable=True)
    publish(amqp_channel, range(100))
    take_all(amqp_channel, QUEUE, 60)
    cluster.wait_for(lambda: cluster.queue(QUEUE)["messages"] == 40, "60 messages are acknowledged")
    return cluster


def test_plan_count_matches_replayed_messages(filled_cluster: Cluster) -> None:
    call = filled_cluster.control.call
    plan = call(
        "replay_plan", {"name": QUEUE, "first": 10, "end": 90, "match_headers": {"parity": "1"}, "preview": 3}
    )
    assert plan["count"] == 40
    assert plan["first"] == 10
    assert plan["end"] == 90
    assert plan["counted_to"] == 90
    assert [row["position"] for row in plan["messages"]] == [11, 13, 15]

    job = start(filled_cluster, "one", first=10, end=90, match_headers={"parity": "1"}, to_queue="copies")
    result = wait_until_finished(filled_cluster, job)
    assert result["state"] == "done"
    assert result["published"] == 40
    assert result["cursor"] == 90
    assert result["error"] == ""
    received = take_all(open_channel(filled_cluster, "node3"), "copies", 40)
    assert [int(body) for _, body in received] == list(range(11, 90, 2))
    origin = received[0][0].headers["x-replayed-from"]
    assert origin["queue"] == QUEUE
    assert origin["vhost"] == "/"
    assert origin["position"] == 11
    assert origin["replay"] == "one"
    assert received[0][0].headers["x-other"] == "kept"
    assert received[0][0].delivery_mode == 2
    assert filled_cluster.queue(QUEUE)["messages"] == 40


def test_replay_by_time_to_exchange_and_to_source_queue(filled_cluster: Cluster) -> None:
    call = filled_cluster.control.call
    amqp_channel = open_channel(filled_cluster, "node2")
    amqp_channel.exchange_declare("again", "topic", durable=True)
    amqp_channel.queue_bind("copies", "again", "eu.#")
    time.sleep(0.05)
    # The cluster's clock can be some milliseconds behind this process's, so the time comes from the last message.
    middle = round(call("message", {"name": QUEUE, "position": 99})["at"] * 1000) + 1
    amqp_channel.queue_bind(QUEUE, "amq.topic", "#")
    publish(amqp_channel, range(100, 110), "eu.de", "amq.topic")
    publish(amqp_channel, range(110, 115), "us.ny", "amq.topic")
    plan = call("replay_plan", {"name": QUEUE, "since": middle, "match_key": "eu.*"})
    assert plan["first"] == 100
    assert plan["end"] == 115
    assert plan["count"] == 10
    assert call("replay_plan", {"name": QUEUE, "until": middle})["count"] == 100

    job = start(filled_cluster, "exchange", first=100, end=115, to_exchange="again")
    result = wait_until_finished(filled_cluster, job)
    assert result["published"] == 10
    assert result["unroutable"] == 5
    assert [int(body) for _, body in take_all(amqp_channel, "copies", 10)] == list(range(100, 110))

    # A replay into its source queue does not read its own output.
    job = start(filled_cluster, "same", first=0, end=115, to_queue=QUEUE)
    assert wait_until_finished(filled_cluster, job)["published"] == 115
    filled_cluster.wait_for(
        lambda: filled_cluster.queue(QUEUE)["messages"] == 40 + 15 + 115,
        "the replayed messages are in the queue",
    )


def test_history_reports_retained_messages_and_their_states(filled_cluster: Cluster) -> None:
    call = filled_cluster.control.call
    amqp_channel = open_channel(filled_cluster, "node1")
    amqp_channel.basic_qos(prefetch_count=5)
    held = [next(amqp_channel.consume(QUEUE)) for _ in range(5)]
    assert len(held) == 5
    filled_cluster.wait_for(lambda: filled_cluster.queue(QUEUE)["unacked"] == 5, "five messages are unacked")
    page = call("history", {"name": QUEUE, "first": 58, "count": 10})
    assert [row["state"] for row in page["messages"]] == ["settled"] * 2 + ["unacked"] * 5 + ["ready"] * 3
    assert [row["holder"] for row in page["messages"]] == [None] * 2 + ["node1"] * 5 + [None] * 3
    assert [row["payload"] for row in page["messages"]] == [str(n) for n in range(58, 68)]
    assert page["oldest"] == 0
    assert page["end"] == 100
    last = call("history", {"name": QUEUE, "count": 5})
    assert [row["position"] for row in last["messages"]] == list(range(95, 100))
    message = call("message", {"name": QUEUE, "position": 7})
    assert message["payload"] == "7"
    assert message["headers"]["parity"] == 1
    assert message["state"] == "settled"
    buckets = call("timeline", {"name": QUEUE})["buckets"]
    assert sum(bucket["end"] - bucket["first"] for bucket in buckets) == 100
    assert sum(bucket["settled"] for bucket in buckets) == 60
    with pytest.raises(ControlError, match="it retains 0 to 99"):
        call("message", {"name": QUEUE, "position": 100})


def test_replay_is_rate_limited_canceled_and_resumed_from_cursor(filled_cluster: Cluster) -> None:
    job = start(filled_cluster, "slow", first=0, end=100, to_queue="copies", rate=40)
    filled_cluster.wait_for(lambda: status(filled_cluster, job)["published"] >= 10, "the replay has started")
    stopped = filled_cluster.control.call("replay_cancel", {"id": "slow", "node": job["node"]})
    assert stopped["state"] == "cancelled"
    assert 10 <= stopped["cursor"] == stopped["published"] < 100
    rest = wait_until_finished(
        filled_cluster, start(filled_cluster, "slow", first=stopped["cursor"], end=100, to_queue="copies")
    )
    assert rest["published"] == 100 - stopped["cursor"]
    received = take_all(open_channel(filled_cluster, "node2"), "copies", 100)
    assert [int(body) for _, body in received] == list(range(100))


def test_replay_loses_nothing_when_its_node_is_killed(filled_cluster: Cluster) -> None:
    job = start(filled_cluster, "crash", first=0, end=100, to_queue="copies", rate=50)
    progress = filled_cluster.wait_for(
        lambda: current if (current := status(filled_cluster, job))["published"] >= 10 else None,
        "the replay has started",
    )
    filled_cluster.kill(job["node"])
    filled_cluster.wait_for_leader(QUEUE, job["node"])
    filled_cluster.wait_for_leader("copies", job["node"])
    filled_cluster.start_node(job["node"])
    filled_cluster.wait_until_running(job["node"])
    with pytest.raises(ControlError, match="since it started"):
        status(filled_cluster, job)
    wait_until_finished(
        filled_cluster, start(filled_cluster, "crash", first=progress["cursor"], end=100, to_queue="copies")
    )
    amqp_channel = open_channel(filled_cluster, filled_cluster.running()[0])
    received = take_all(
        amqp_channel, "copies", filled_cluster.control.call("history", {"name": "copies"})["end"]
    )
    counts = Counter(properties.headers["x-replayed-from"]["position"] for properties, _ in received)
    assert set(counts) == set(range(100))
    duplicated = [position for position, count in counts.items() if count > 1]
    assert all(position >= progress["cursor"] for position in duplicated)


def test_replay_survives_leader_change(filled_cluster: Cluster) -> None:
    job = start(filled_cluster, "moving", first=0, end=100, to_queue="copies", rate=100)
    for queue in (QUEUE, "copies"):
        filled_cluster.control.call("transfer_leadership", {"vhost": "/", "name": queue, "target": None})
    assert wait_until_finished(filled_cluster, job)["published"] == 100
    received = take_all(open_channel(filled_cluster, "node2"), "copies", 100)
    assert [int(body) for _, body in received] == list(range(100))


def test_replay_fails_with_cursor_when_target_queue_is_full(filled_cluster: Cluster) -> None:
    arguments = {"x-max-length": 30, "x-overflow": "reject-publish"}
    open_channel(filled_cluster, "node1").queue_declare("small", durable=True, arguments=arguments)
    final_status = wait_until_finished(
        filled_cluster, start(filled_cluster, "full", first=0, end=100, to_queue="small", rate=400)
    )
    assert final_status["state"] == "failed"
    assert "full" in final_status["error"]
    assert 0 < final_status["cursor"] <= 31


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_takeover_repeats_no_message(filled_cluster: Cluster, fault: str) -> None:
    cluster = filled_cluster
    params = ReplayOperation().load(
        {"vhost": "/", "name": QUEUE, "first": 0, "end": 100, "to_queue": "copies", "replay": "op"}
    )
    adapter = EmbeddedCluster(cluster.config.home)
    runner = Runner.create_unstored()
    with run_as(runner):
        first_steps = ReplayOperation().steps(adapter, Job(1, params, ReplayCursor(), rate=25))
        checkpoint = next(first_steps).cursor
        cluster.wait_for(
            lambda: cluster.control.call("history", {"name": "copies"})["end"] >= 5, "some are stored"
        )
        node = checkpoint.node
        assert node is not None
        (cluster.kill if fault == "kill" else cluster.pause)(node)
        others = [name for name in cluster.names if name != node]
        for queue in (QUEUE, "copies"):
            cluster.wait_for_leader(queue, node)
        runner.start_term(runner.term + 1)
        job = Job(1, params, checkpoint, was_interrupted=True)
        assert run_generator(ReplayOperation().steps(adapter, job)).published == 100
        if fault == "freeze":
            cluster.resume(node)
            assert wait_until_finished(cluster, {"id": "op", "node": node})["state"] == "failed"
        first_steps.close()
    assert runner.possible_duplicates == 0
    assert cluster.control.call("history", {"name": "copies"})["end"] == 100
    received = take_all(open_channel(cluster, others[0]), "copies", 100)
    assert [int(body) for _, body in received] == list(range(100))
    assert {properties.headers["x-replayed-from"]["replay"] for properties, _ in received} == {"op"}
