"""The shovel scenarios with RabbitMQ as the source, as the destination and as the shovel's host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest

from brokers.embedded.engine.control import api
from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.cluster.harness import Cluster
from tests.cluster.shovels import (
    PREFETCH,
    BasicScenarios,
    CommonScenarios,
    Queue,
    ResumptionScenarios,
    Shovel,
)
from tests.peers.clients import require_rabbitmq
from tests.timeouts import WAIT_TIMEOUT_S, until


class RabbitShovel(Shovel):
    url = ""

    def _request(self, method: str, body: object = None) -> httpx.Response:
        url = f"{self.url}/api/parameters/shovel/%2F/{self.name}"
        return httpx.request(
            method, url, json=body, auth=("guest", "guest"), timeout=WAIT_TIMEOUT_S, trust_env=False
        )

    def define(self, **settings: object) -> None:
        self._request("PUT", {"value": self.build_value(reconnect_delay=1, **settings)}).raise_for_status()

    def delete(self) -> None:
        self._request("DELETE").raise_for_status()

    def exists(self) -> bool:
        return self._request("GET").is_success


@pytest.fixture(params=["from-rabbitmq", "to-rabbitmq"])
def ends(rabbit: RabbitCluster, nodes: Cluster, request: pytest.FixtureRequest) -> list[Queue]:
    queues = [Queue(rabbit.ports[0]), Queue(nodes.node("node1").amqp)]
    return queues if request.param == "from-rabbitmq" else queues[::-1]


@pytest.fixture
def shovel(nodes: Cluster, ends: list[Queue]) -> Iterator[Shovel]:
    with closing(Shovel(nodes, *ends)) as shovel:
        yield shovel


class TestOwnShovel(BasicScenarios):
    pass


@pytest.mark.slow
class TestOwnShovelResumption(ResumptionScenarios):
    pass


@pytest.mark.slow
class TestRabbitShovel(CommonScenarios):
    @pytest.fixture
    def shovel(self, rabbit: RabbitCluster, nodes: Cluster, ends: list[Queue]) -> Iterator[Shovel]:
        with closing(RabbitShovel(nodes, *ends)) as shovel:
            shovel.url = rabbit.urls[0]
            yield shovel


@pytest.mark.slow
def test_imported_shovel_waits_for_a_restart_if_its_source_is_in_use(
    rabbit: RabbitCluster, nodes: Cluster
) -> None:
    shovel = Shovel(nodes, Queue(rabbit.ports[0]), Queue(nodes.node("node1").amqp, is_local=True))
    shovel.fill(0)
    with closing(shovel), shovel.source.channel() as channel:
        channel.basic_consume(shovel.source.name, lambda *_delivery: None)
        item = {"vhost": "/", "component": "shovel", "name": shovel.name, "value": shovel.build_value()}
        nodes.control.send(api.ImportDefinitions({"parameters": [item]}, overwrite=True))
        shovel.wait_for("error", "another broker may still run")
        nodes.control.send(api.RestartLink(component="shovel", name=shovel.name))
        shovel.wait_for("running")


@pytest.mark.slow
def test_a_message_that_breaks_each_connection_outlasts_a_low_delivery_limit(
    rabbit: RabbitCluster, nodes: Cluster
) -> None:
    with closing(Shovel(nodes, Queue(rabbit.ports[0]), Queue(nodes.node("node1").amqp))) as shovel:
        shovel.source.declare({"x-queue-type": "quorum", "x-delivery-limit": 2})
        shovel.source.publish([0], size=1_000_000)
        proxy = shovel.throttle(shovel.source)
        shovel.define()
        proxy.cut(60_000)
        proxy.cut()
        shovel.wait_for("error", "delivery limit; restart the link")
        nodes.control.send(api.RestartLink(component="shovel", name=shovel.name))
        assert shovel.destination.take(1) == [0]


def test_a_message_that_a_crash_costs_its_last_delivery_attempt_is_reported(
    rabbit: RabbitCluster, tmp_path: Path
) -> None:
    with Cluster(tmp_path / "home", 1) as cluster:
        cluster.start()
        node = cluster.node("node1")
        with closing(Shovel(cluster, Queue(rabbit.ports[0]), Queue(node.amqp, is_local=True))) as shovel:
            shovel.source.declare({"x-queue-type": "quorum", "x-delivery-limit": 0})
            proxy = shovel.throttle(shovel.source)
            shovel.define()
            shovel.wait_for("running")
            shovel.pause()
            shovel.pause(False)
            assert shovel.wait_for("running").error == ""

            shovel.source.publish([0], size=100_000)
            proxy.wait_until_stalled()
            cluster.restart("node1")
            shovel.wait_for("running", "may have dropped messages")
            shovel.source.publish([1])
            assert shovel.destination.take(1) == [1]


@pytest.mark.slow
def test_killed_rabbitmq_loses_nothing_at_either_end(nodes: Cluster, tmp_path: Path) -> None:
    require_rabbitmq(REFERENCE)
    with RabbitCluster(tmp_path) as rabbit, ExitStack() as stack:
        ports = (rabbit.ports[0], nodes.node("node1").amqp)
        shovels = [Shovel(nodes, Queue(first), Queue(second)) for first, second in (ports, ports[::-1])]
        for shovel in shovels:
            stack.callback(shovel.close)
            for queue in (shovel.source, shovel.destination):
                queue.declare({"x-queue-type": "quorum"})
        # RabbitMQ saves a new quorum queue's name to names.dets only 500 ms later. If it is killed before that,
        # it recreates the queue without the messages that it has confirmed.
        rabbit.evaluate("[ok = dets:sync(Table) || Table <- dets:all()].")
        for shovel, end in zip(shovels, (shovels[0].source, shovels[1].destination), strict=True):
            shovel.source.publish(range(100), size=1000)
            proxy = shovel.throttle(end)
            shovel.define()
            proxy.wait_until_stalled()
        rabbit.stop_node(0)
        rabbit.restart_node(0)
        # RabbitMQ closes the connection of a client that gets a message from a queue without a leader.
        until(lambda: shovels[1].destination.count() >= 100, "RabbitMQ's queue has recovered")
        for shovel in shovels:
            shovel.destination.take_all_of(100, PREFETCH)


def test_a_stream_that_is_recreated_with_the_same_bodies_is_read_again(
    rabbit: RabbitCluster, nodes: Cluster
) -> None:
    with closing(Shovel(nodes, Queue(rabbit.ports[0]), Queue(nodes.node("node1").amqp))) as shovel:
        shovel.source.declare({"x-queue-type": "stream"})
        shovel.source.publish(range(3))
        shovel.define(src_consumer_args={"x-stream-offset": "first"})
        until(lambda: (row := shovel.wait_for("running")).forwarded == 3 and not row.unacked, "it is saved")
        assert shovel.destination.take(3) == [0, 1, 2]
        shovel.pause()
        shovel.pause(False)
        shovel.source.publish([3])
        assert shovel.destination.take(1) == [3]
        shovel.pause()
        with shovel.source.channel() as channel:
            channel.queue_delete(shovel.source.name)
        shovel.source.declare({"x-queue-type": "stream"})
        shovel.source.publish(range(5))
        shovel.pause(False)
        assert shovel.destination.take(1) == [0]
        shovel.wait_for("running", "the stream was replaced")
