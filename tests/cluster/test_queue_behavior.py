"""RabbitMQ 4 queue behavior on real nodes: default queue types, priorities, retries and transactions."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from pika.exceptions import ChannelClosedByBroker

from brokers.embedded.engine.control.protocol import ControlError
from tests.cluster.clients import channel_on, count, get
from tests.cluster.harness import Cluster
from tests.timeouts import WAIT_TIMEOUT_S

QUORUM = {"x-queue-type": "quorum"}


@pytest.fixture
def channel(cluster: Cluster) -> Iterator[BlockingChannel]:
    cluster.control.call("set_vhost", {"name": "/", "default_queue_type": "classic"})
    with channel_on(cluster, "node1") as channel:
        channel.confirm_delivery()
        yield channel


def exported_types(cluster: Cluster) -> dict[str, object]:
    queues = cluster.control.call("definitions")["definitions"]["queues"]
    return {row["name"]: row["arguments"].get("x-queue-type") for row in queues}


def default_types(cluster: Cluster) -> dict[str, str]:
    return {row["name"]: row["default_queue_type"] for row in cluster.control.call("list_vhosts")}


def test_default_queue_type_survives_updates_and_an_export(cluster: Cluster) -> None:
    call = cluster.control.call
    call("set_vhost", {"name": "shop"})
    call("declare_queue", {"vhost": "shop", "name": "old"})
    call("set_vhost", {"name": "shop", "default_queue_type": "quorum"})
    call("set_vhost", {"name": "shop", "description": "changed"})
    call("set_vhost", {"name": "plain"})
    call("declare_queue", {"vhost": "shop", "name": "new"})
    call("declare_queue", {"vhost": "plain", "name": "untyped"})
    with pytest.raises(ControlError, match="must be one of classic, quorum, stream, not 'lazy'"):
        call("set_vhost", {"name": "shop", "default_queue_type": "lazy"})

    definitions = call("definitions")["definitions"]
    for name in ("shop", "plain"):
        call("delete_vhost", {"name": name})
    definitions["vhosts"].append({"name": "rabbit", "metadata": {"default_queue_type": "stream"}})
    assert call("import_definitions", {"definitions": definitions})["conflicts"] == []
    assert default_types(cluster) == {
        "/": "classic",
        "shop": "quorum",
        "plain": "classic",
        "rabbit": "stream",
    }
    assert exported_types(cluster) == {"old": "classic", "new": "quorum", "untyped": None}


def test_node_default_queue_type_comes_from_the_environment(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, {"MQ_DEFAULT_QUEUE_TYPE": "quorum"}).start()
    with channel_on(cluster, "node1") as channel:
        channel.queue_declare("orders", durable=True)
    assert default_types(cluster) == {"/": "quorum"}
    assert exported_types(cluster) == {"orders": "quorum"}


def test_priorities_and_delays_survive_a_failover(cluster: Cluster, channel: BlockingChannel) -> None:
    delay = {"delayed-retry-type": "all", "delayed-retry-min": 3_600_000}
    cluster.control.call("set_policy", {"name": "retry", "pattern": "jobs", "definition": delay})
    channel.queue_declare("jobs", durable=True, arguments=QUORUM)
    channel.basic_publish("", "jobs", b"failing")
    channel.basic_nack(channel.basic_get("jobs")[0].delivery_tag)
    for body, priority in ((b"bulk", 1), (b"urgent", 9)):
        channel.basic_publish("", "jobs", body, pika.BasicProperties(priority=priority))
    channel.connection.close()
    leader = cluster.leader("jobs")
    cluster.kill(leader)
    with channel_on(cluster, cluster.wait_for_leader("jobs", leader)) as survivor:
        assert [get(survivor, "jobs")[2] for _ in range(2)] == [b"urgent", b"bulk"]
        assert count(survivor, "jobs") == 0


@pytest.mark.parametrize("exchange", ["amq.fanout", "amq.headers"])
@pytest.mark.parametrize("headers", [{}, {"BCC": ["other"]}])
def test_transaction_routes_at_the_publish(
    channel: BlockingChannel, exchange: str, headers: dict[str, object]
) -> None:
    for queue in ("before", "after"):
        channel.queue_declare(queue, durable=True)
    channel.queue_bind("before", exchange, "")
    transaction = channel.connection.channel()
    transaction.tx_select()
    transaction.basic_publish(exchange, "", b"m", pika.BasicProperties(headers=headers))
    transaction.queue_unbind("before", exchange, "")
    transaction.queue_bind("after", exchange, "")
    transaction.tx_commit()
    assert count(channel, "before") == 1
    assert count(channel, "after") == 0


def test_commit_fails_only_if_all_queues_of_a_message_were_deleted(channel: BlockingChannel) -> None:
    for queue in ("one", "two"):
        channel.queue_declare(queue, durable=True)
        channel.queue_bind(queue, "amq.fanout")
    transaction = channel.connection.channel()
    transaction.tx_select()
    transaction.basic_publish("amq.fanout", "", b"m")
    transaction.queue_delete("one")
    transaction.tx_commit()
    assert count(channel, "two") == 1
    transaction.basic_publish("amq.fanout", "", b"m")
    transaction.queue_delete("two")
    with pytest.raises(ChannelClosedByBroker, match="partial tx completion"):
        transaction.tx_commit()


@pytest.mark.parametrize(("tags", "nacks"), [([], 0), (["unlimited-nacks"], 25)])
def test_a_tag_exempts_nacks_from_the_delivery_limit(cluster: Cluster, tags: list[str], nacks: int) -> None:
    vhost = f"nacks-{nacks}"
    cluster.control.call("set_vhost", {"name": vhost, "tags": tags})
    patterns = dict.fromkeys(("configure", "write", "read"), ".*")
    cluster.control.call("set_permissions", {"vhost": vhost, "user": "guest", **patterns})
    dead_lettering = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    with channel_on(cluster, "node1", vhost=vhost) as channel:
        channel.queue_declare("dead", durable=True)
        channel.queue_declare(
            "jobs", durable=True, arguments={**QUORUM, **dead_lettering, "x-delivery-limit": 0}
        )
        channel.basic_publish("", "jobs", b"job")
    with channel_on(cluster, "node2", vhost=vhost) as channel:
        deliveries = channel.consume("jobs", inactivity_timeout=WAIT_TIMEOUT_S)
        for _ in range(nacks):
            channel.basic_nack(next(deliveries)[0].delivery_tag)
        (channel.basic_reject if tags else channel.basic_nack)(next(deliveries)[0].delivery_tag)
        assert get(channel, "dead")[2] == b"job"
