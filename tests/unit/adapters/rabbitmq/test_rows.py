"""Parsing management API rows into queues and nodes. A missing value must not be read as 0."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.decoding import convert
from brokers.adapters.rabbitmq.rows import parse_nodes, parse_queue, with_progress
from brokers.domain.types import Node, Replica
from monitoring.timeseries.live import CLUSTER, compute_metrics, queue_values
from tests.unit.adapters.rabbitmq.api_responses import as_queue, classic, queue, shop_cluster


def test_quorum_queue_is_parsed() -> None:
    parsed = parse_queue(as_queue(queue("orders")))
    assert parsed.type == "quorum"
    assert parsed.replicated
    assert parsed.leader == "rabbit@b"
    assert parsed.state == "running"
    assert parsed.replicas == (
        Replica("rabbit@b", "leader"),
        Replica("rabbit@a", "follower"),
        Replica("rabbit@c", "down"),
    )
    assert parsed.messages == 9
    assert parsed.ready == 7
    assert parsed.unacked == 2
    assert parsed.bytes == 90
    assert parsed.publish_rate == 2.5
    assert parsed.deliver_rate == 1.0
    assert parsed.counts == {"published": 20}
    assert parsed.consumer_utilisation == 0.5
    assert parse_queue(as_queue(queue("orders", consumers=0))).consumer_utilisation is None


@pytest.mark.parametrize(
    ("row", "state", "leader"),
    [
        (queue("q", state="minority", online=["rabbit@a"]), "no-quorum", None),
        (queue("q", state="down"), "electing", None),
        (classic("q", state="flow"), "running", "rabbit@a"),
        (classic("q", state="down"), "no-quorum", None),
        ({"vhost": "/", "name": "just declared", "node": "rabbit@a"}, "running", "rabbit@a"),
    ],
)
def test_states(row: dict[str, Any], state: str, leader: str | None) -> None:
    parsed = parse_queue(as_queue(row))
    assert parsed.state == state
    assert parsed.leader == leader


def test_replica_on_down_node_is_not_counted_even_if_listed_online() -> None:
    down_nodes = frozenset({"rabbit@b"})
    assert parse_queue(as_queue(queue("q")), down_nodes).state == "no-quorum"
    all_online = queue("q", online=["rabbit@a", "rabbit@b", "rabbit@c"])
    parsed = parse_queue(as_queue(all_online), down_nodes)
    assert parsed.state == "electing"
    assert parsed.leader is None
    assert parsed.online_replica_count == 2
    without_members = {"vhost": "/", "name": "s", "type": "stream", "node": "rabbit@b"}
    assert parse_queue(as_queue(without_members), down_nodes).state == "no-quorum"


def test_status_reports_replica_lag_and_membership() -> None:
    row = {"Last Log Index": 90, "Last Written": 90, "Membership": "voter"}
    status = [
        {"Node Name": "rabbit@a", **row},
        {"Node Name": "rabbit@b", **row, "Last Log Index": 100},
        {"Node Name": "rabbit@c", **row, "Last Written": 40, "Membership": "promotable"},
    ]
    all_online = queue("q", online=["rabbit@a", "rabbit@b", "rabbit@c"])
    replicas = with_progress(
        parse_queue(as_queue(all_online)).replicas, convert(status, list[responses.RaftMember])
    )
    assert [(replica.role, replica.lag) for replica in replicas] == [
        ("leader", None),
        ("follower", 10),
        ("learner", 60),
    ]
    stopped_status = [{"Node Name": replicas[1].node, "Raft State": "noproc", "Last Written": ""}]
    assert with_progress(replicas[1:2], convert(stopped_status, list[responses.RaftMember])) == (
        Replica(replicas[1].node, "down"),
    )


def test_quorum_replica_on_drained_node_is_not_counted() -> None:
    drained = frozenset({"rabbit@b", "rabbit@c"})
    assert parse_queue(as_queue(queue("q")), drained=drained).state == "no-quorum"
    assert parse_queue(as_queue(queue("q", type="stream")), drained=drained).state == "running"


def test_classic_queue_has_one_replica_unless_mirrored() -> None:
    parsed = parse_queue(as_queue(classic("q")))
    assert not parsed.replicated
    assert parsed.replicas == (Replica("rabbit@a", "leader"),)
    assert parse_queue(as_queue(classic("q", state="down"))).replicas == (Replica("rabbit@a", "down"),)
    mirrored = parse_queue(as_queue(classic("q", slave_nodes=["rabbit@b"])))
    assert mirrored.replicas[1:] == (Replica("rabbit@b", "follower"),)


def test_effective_settings_combine_arguments_and_policy() -> None:
    policy = {"dead-letter-exchange": "dlx", "dead-letter-routing-key": "dead", "max-length": 5}
    row = queue(
        "q", arguments={"x-dead-letter-exchange": "", "x-max-length": 9}, effective_policy_definition=policy
    )
    parsed = parse_queue(as_queue(row))
    assert parsed.dead_letter_exchange == ""
    assert parsed.dead_letter_key == "dead"
    assert parsed.max_length == 5


def test_oldest_age_uses_head_message_timestamp() -> None:
    assert parse_queue(as_queue(classic("q", head_message_timestamp=1000)), now=1060.0).oldest_age == 60
    assert parse_queue(as_queue(classic("q")), now=1060.0).oldest_age is None
    in_milliseconds = classic("q", head_message_timestamp=1_000_000)
    assert parse_queue(as_queue(in_milliseconds), now=1060.0).oldest_age is None


def test_unreported_metrics_are_omitted() -> None:
    metrics = queue_values(parse_queue(as_queue(queue("orders"))), 3)
    assert metrics["replicas_missing"] == 1
    unreported = {"replica_lag", "confirm_rate", "dead_letter_rate", "expire_rate", "drop_rate", "oldest_age"}
    assert not unreported & metrics.keys()
    cluster_metrics = compute_metrics(_nodes(), [parse_queue(as_queue(queue("orders")))])[CLUSTER]
    assert not (unreported - {"oldest_age"}) & cluster_metrics.keys()
    assert cluster_metrics["connections"] == 2
    assert cluster_metrics["publish_rate"] == 2.5


def test_unavailable_message_counts_are_unknown_not_zero() -> None:
    """RabbitMQ reports only these fields for a classic queue whose node is down."""
    parsed = parse_queue(
        as_queue({"vhost": "/", "name": "q", "state": "down", "node": "rabbit@c"}), frozenset({"rabbit@c"})
    )
    assert parsed.messages is None
    assert parsed.ready is None
    assert parsed.unacked is None
    assert parsed.bytes is None
    assert not {"ready", "unacked", "depth", "wait"} & queue_values(parsed, 3).keys()
    assert compute_metrics(_nodes(), [parsed, parse_queue(as_queue(queue("orders")))])[CLUSTER]["ready"] == 7


def test_stream_messages_are_not_counted_as_ready() -> None:
    stream = parse_queue(as_queue(queue("s", type="stream", messages=9, messages_ready=9)))
    assert stream.messages == 9
    assert stream.ready is None


def test_nodes() -> None:
    first, second, third = _nodes()
    assert first.name == "rabbit@a"
    assert first.state == "running"
    assert first.version == "3.10.8"
    assert first.uptime == 5
    assert first.amqp == "10.0.0.1:5671"
    assert second.amqp == "b:5672"
    assert first.leaders == 0
    assert first.replicas == 1
    assert first.connections == 2
    assert second.leaders == 1
    assert second.connections == 0
    assert first.totals == {"connections_opened": 9}
    assert first.cpu is None
    assert first.fsync_ms is None
    assert first.channels is None
    assert third.state == "down"
    assert third.memory is None


def _nodes() -> tuple[Node, ...]:
    answers = shop_cluster().answers
    return parse_nodes(
        convert(answers["nodes"], list[responses.Node]),
        convert(answers["overview"]["listeners"], list[responses.Listener]),
        [parse_queue(as_queue(queue("orders")))],
        convert(answers["connections"], list[responses.ListedConnection]),
    )


def test_counts_are_unknown_until_new_leader_reports_them() -> None:
    row = queue("orders", messages=0, messages_ready=0, messages_details={"rate": -6.0})
    assert parse_queue(as_queue(row)).messages == 0
    del row["message_bytes"]
    parsed = parse_queue(as_queue(row))
    assert parsed.messages is None
    assert parsed.ready is None
    assert parsed.unacked is None
    del row["messages_details"]  # with statistics disabled, RabbitMQ never reports a size
    assert parse_queue(as_queue(row)).messages == 0


@pytest.mark.parametrize(
    ("arguments", "deliver_rate", "growth", "discarded"),
    [
        ({"x-max-length": 100}, 6.0, 0.0, {"maxlen": 20}),
        ({"x-max-length": 100}, 10.0, 0.0, {}),
        ({"x-max-length": 1000}, 6.0, 0.0, {}),
        ({"x-max-length": 100, "x-dead-letter-exchange": "dlx"}, 6.0, 0.0, {}),
        ({"x-max-length": 100, "x-overflow": "reject-publish"}, 6.0, 0.0, {"refused": 20}),
        ({"x-message-ttl": 10_000}, 0.0, 0.0, {"expired": 50}),
        ({"x-message-ttl": 10_000}, 0.0, 9.0, {}),
        ({"x-message-ttl": 10_000, "x-dead-letter-exchange": ""}, 0.0, 0.0, {}),
    ],
)
def test_discards_are_estimated_from_the_rates(
    arguments: dict[str, Any], deliver_rate: float, growth: float, discarded: dict[str, int]
) -> None:
    stats = {
        **{"publish": 500, "publish_details": {"rate": 10.0}},
        **{"deliver_get": 1, "deliver_get_details": {"rate": deliver_rate}},
    }
    row = {"vhost": "/", "name": "q", "arguments": arguments, "messages": 100, "messages_ready": 100}
    parsed = parse_queue(as_queue({**row, "messages_details": {"rate": growth}, "message_stats": stats}))
    assert parsed.discarded == discarded
