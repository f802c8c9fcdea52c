"""Polling a RabbitMQ cluster and reporting only the changes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from brokers.adapters.rabbitmq import cluster as rabbitmq
from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from brokers.adapters.rabbitmq.settings import RabbitSettings
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.types import ClusterUpdate
from brokers.framework.live.state import State
from brokers.framework.permissions.permission_scope import Scope
from brokers.system.network import safe_http
from tests.unit.adapters.rabbitmq.api_responses import node, queue, shop_cluster
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi


@pytest.fixture
def api() -> FakeManagementApi:
    return shop_cluster()


@pytest.fixture
def cluster(api: FakeManagementApi) -> RabbitMQCluster:
    settings = RabbitSettings(("http://a:15672",), "guest", "guest", ("amqp://a:5672",))
    return RabbitMQCluster(settings, api.management)


def test_watch_reports_only_changes(
    api: FakeManagementApi, cluster: RabbitMQCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rabbitmq, "POLL_INTERVAL_S", 0.0)
    api.answers["queues"] = [queue("a"), queue("b"), queue("c")]

    async def follow() -> None:
        changes = cluster.watch()
        first = await anext(changes)
        assert first.full
        assert first.cluster_name == "shop"
        assert first.answered_by == "rabbit@a"
        assert [changed_queue.name for changed_queue in first.queues] == ["a", "b", "c"]
        assert len(first.nodes) == 3

        api.answers["queues"] = [queue("a"), queue("b", messages=10), queue("d")]
        api.answers["nodes"] = api.answers["nodes"][:2]
        second = await anext(changes)
        assert not second.full
        assert [changed_queue.name for changed_queue in second.queues] == ["b", "d"]
        assert second.removed_queues == (("/", "c"),)
        assert second.removed_nodes == ("rabbit@c",)
        await changes.aclose()

    asyncio.run(follow())


def test_message_routed_to_several_queues_counts_as_one_publish(
    api: FakeManagementApi, cluster: RabbitMQCluster
) -> None:
    api.answers["queues"] = [queue("a"), queue("b")]
    rates = {"publish_details": {"rate": 3.0}, "confirm_details": {"rate": 2.0}}
    api.answers["overview"]["message_stats"] = rates
    state = State()
    state.apply(cluster.snapshot())
    assert state.totals.publish_rate == 3.0
    assert state.totals.confirm_rate == 2.0
    assert state.totals.deliver_rate == 2.0
    # A user whose scope is one queue sees that queue's rate.
    assert state.scoped_to(Scope(frozenset({("/", "a")}))).totals.publish_rate == 2.5


def test_unreachable_cluster_is_retried_with_exponential_backoff(
    api: FakeManagementApi, cluster: RabbitMQCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    # Patch only this module's reference, so event loops in other threads still sleep.
    monkeypatch.setattr(rabbitmq, "asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread))
    monkeypatch.setattr(rabbitmq, "random", SimpleNamespace(uniform=lambda low, high: high))
    monkeypatch.setattr(
        rabbitmq, "POLL_BACKOFF_FACTOR", 0
    )  # make the interval independent of the poll duration
    valid_response = api.answers["queues"]

    async def follow() -> list[ClusterUpdate]:
        changes = cluster.watch()
        received = [await anext(changes)]
        api.answers["queues"] = safe_http.RequestFailed("a could not be reached", sent=False)
        received += [await anext(changes) for _ in range(3)]
        api.answers["queues"] = {"who": "somebody else"}
        received.append(await anext(changes))
        api.answers["queues"] = valid_response
        received.append(await anext(changes))
        await changes.aclose()
        return received

    received = asyncio.run(follow())
    assert [change.lost for change in received[1:4]] == ["a could not be reached"] * 3
    assert received[4].lost == "the server at this URL is not RabbitMQ's management API"
    assert [change.full for change in received] == [True, False, False, False, False, True]
    assert pauses == [rabbitmq.POLL_INTERVAL_S, 1.0, 2.0, 4.0, 8.0]


def test_unsupported_operation_error_suggests_cli_command(
    api: FakeManagementApi, cluster: RabbitMQCluster
) -> None:
    cluster.snapshot()
    assert "rabbitmq-queues add_member" in cluster.unsupported_capabilities["change_replicas"]
    assert "rabbitmq-upgrade drain" in cluster.unsupported_capabilities["drain"]
    api.answers["overview"]["rabbitmq_version"] = "4.1.0"
    cluster.snapshot()
    assert "change_replicas" not in cluster.unsupported_capabilities


def test_rebalance_plan_spreads_leaders_evenly(api: FakeManagementApi, cluster: RabbitMQCluster) -> None:
    api.answers["nodes"] = [node(f"rabbit@{name}") for name in "abc"]
    all_nodes = [f"rabbit@{name}" for name in "abc"]
    api.answers["queues"] = [queue(f"q{n}", online=all_nodes) for n in range(4)]
    balance = cluster.node_control().balance()
    assert balance.leaders == {"rabbit@a": 0, "rabbit@b": 4, "rabbit@c": 0}
    assert sorted(move.target for move in balance.moves) == ["rabbit@a", "rabbit@c"]


def test_usage_of_stopped_node_is_unavailable(api: FakeManagementApi, cluster: RabbitMQCluster) -> None:
    api.answers["nodes/rabbit%40c"] = api.answers["nodes"][2]
    with pytest.raises(ClusterUnavailable, match="rabbit@c is not running"):
        cluster.node_control().usage("rabbit@c")
