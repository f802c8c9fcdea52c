"""The console's view of a RabbitMQ cluster whose nodes stop, and behavior that needs several nodes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from brokers import adapters
from brokers.adapters.interfaces.histories import HistoryLimits
from brokers.adapters.interfaces.topology import ResourceKind
from brokers.domain.counts import UNKNOWN
from brokers.domain.errors import TemporarilyUnavailable
from brokers.features.backups import schedule
from brokers.management.common import run_operation
from tests.bench.rabbitmq import RabbitCluster
from tests.peers.boundaries.probes import RETURNED_REPLIES, find_returned_replies
from tests.peers.harness import QUEUE, Broker
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture
def rabbit(three_node_rabbit: RabbitCluster) -> RabbitCluster:
    return three_node_rabbit


def test_only_a_reply_to_an_invalid_address_is_returned(rabbit: RabbitCluster) -> None:
    for server_port in rabbit.ports[:2]:
        assert find_returned_replies(rabbit.ports[0], server_port) == RETURNED_REPLIES


@pytest.mark.parametrize("queue_type", ["quorum", "stream"])
def test_the_new_leader_is_read_back(
    rabbit: RabbitCluster,
    shop: Broker,
    options: dict[str, Any],
    queue_type: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PATH", str(rabbit.commands(tmp_path / "bin")), prepend=":")
    cluster = adapters.connect(adapters.RABBITMQ, {**options, "commands": {"by": "local"}})
    shop.declare(QUEUE, {"x-queue-type": queue_type})
    until(lambda: cluster.queue(shop.vhost, QUEUE).online_replica_count == 3, "the replicas are online")
    replicas = cluster.queue(shop.vhost, QUEUE).replicas
    assert sorted(replica.node for replica in replicas) == [rabbit.node(number) for number in range(3)]
    transfer = cluster.transfer_leadership(shop.vhost, QUEUE, None)
    assert transfer.source != transfer.target == cluster.queue(shop.vhost, QUEUE).leader


def test_a_classic_queue_whose_node_is_down_is_not_taken_as_deleted(
    rabbit: RabbitCluster, shop: Broker
) -> None:
    shop.row.settings |= {"urls": rabbit.urls[:1], "amqp": [f"amqp://127.0.0.1:{rabbit.ports[0]}"]}
    shop.row.save()
    cluster = shop.adapter
    key = (shop.vhost, QUEUE)
    histories = cluster.histories()
    assert histories is not None
    last_node = replace(shop, port=rabbit.ports[2])
    last_node.declare(QUEUE)
    last_node.bind(QUEUE, "amq.direct", QUEUE)
    histories.enable(key, HistoryLimits(10**8, 3600))
    last_node.publish(QUEUE, 20, "amq.direct", delivery_mode=2)
    until(lambda: cluster.queue(*key).ready == 20, "the queue has statistics")

    with rabbit.stopped_application(2):
        until(lambda: not cluster.queue(*key).led, "the queue is down")
        assert cluster.queue(*key).messages is None
        run_operation(schedule.start(shop.row, [list(key)], dispatch=False))
        backup = shop.row.backups.get()
        assert backup.messages == 20
        assert backup.partial is True
        histories.sync_bindings()
        stream = (ResourceKind.QUEUE, f"mqconsole-history-{QUEUE}")
        assert cluster.topology().bindings(shop.vhost, destination=stream).rows
        assert cluster.has_queue(key)
        assert cluster.recount(cluster.queue(*key)).message_count == UNKNOWN

        # Without a majority, Khepri's metadata can be outdated too.
        with rabbit.stopped_application(1):
            until(lambda: sum(node.running for node in cluster.status().nodes) == 1, "the majority is lost")
            with pytest.raises(TemporarilyUnavailable):
                cluster.snapshot()
            with pytest.raises(TemporarilyUnavailable, match="No majority"):
                cluster.queue(*key)
    until(lambda: all(node.running for node in cluster.status().nodes), "all nodes are running")
    until(lambda: cluster.queue(*key).ready == 20, "the queue has statistics again")
