"""Health checks and unknown statistics, tested against canned management API responses."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.clients import RabbitMQClients
from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from brokers.adapters.rabbitmq.health import HealthChecks
from brokers.adapters.rabbitmq.link_pauses import LinkPauses
from brokers.adapters.rabbitmq.protocols import UncountedClients
from brokers.adapters.rabbitmq.redaction import redact_error
from brokers.adapters.rabbitmq.rows import parse_queue, parse_rates
from brokers.adapters.rabbitmq.settings import RabbitSettings
from brokers.domain.errors import ClusterUnavailable
from brokers.domain.health import Health, Partition, StoppedVhost
from brokers.embedded.engine.core.links.uri import redact_uris
from brokers.system.network import safe_http
from tests.unit.adapters.rabbitmq import stub_api
from tests.unit.adapters.rabbitmq.api_responses import as_queue, classic, node, shop_cluster

DEFINITION = {
    "vhost": "/",
    "name": "orders",
    "value": {"src-uri": ["amqp://ann:s3cret@far"], "src-queue": "in"},
}
FORBIDDEN = safe_http.Response(401, {}, b'{"error":"not_authorised","reason":"Not monitor user"}')


def check(answers: dict[str, Any]) -> Health:
    api = shop_cluster()
    api.answers |= {
        "whoami": {"name": "ann", "tags": ["administrator"]},
        "users/ann/permissions": [{"vhost": "/"}],
        "vhosts": [],
        "feature-flags": [],
        **answers,
    }
    return HealthChecks(api.management, LinkPauses()).run()


def status(state: str, **fields: str) -> dict[str, str]:
    return {"vhost": "/", "name": "orders", "type": "dynamic", "node": "rabbit@a", "state": state, **fields}


def test_a_cluster_without_the_plugins_is_healthy() -> None:
    assert check({}) == Health()


@pytest.mark.parametrize(
    ("statuses", "state", "down"),
    [
        ([status("running")], "running", 0),
        ([status("flow")], "flow", 0),
        ([status("running", blocked_status="blocked")], "blocked", 1),
        ([status("starting")], "starting", 1),
        ([status("terminated", reason="amqp://ann:s3cret@far refused")], "terminated", 1),
        ([status("terminated", node="rabbit@b"), status("running")], "running", 0),
        ([], "not-running", 1),
    ],
)
def test_shovel_states(statuses: list[dict[str, str]], state: str, down: int) -> None:
    health = check({"shovels": statuses, "parameters/shovel": [DEFINITION]})
    assert [(shovel.state, shovel.source.uri) for shovel in health.shovels] == [(state, "amqp://far")]
    assert health.problem_counts()["shovels_down"] == down
    assert "s3cret" not in repr(health)


def test_a_static_shovel_is_listed_for_each_node() -> None:
    states = {"rabbit@a": "running", "rabbit@b": "terminated"}
    rows = [
        {"name": "feed", "type": "static", "node": name, "state": state} for name, state in states.items()
    ]
    assert {shovel.node: shovel.state for shovel in check({"shovels": rows}).shovels} == states


@pytest.mark.parametrize(
    "answers",
    [
        {"parameters/shovel": [DEFINITION]},
        {"parameters/shovel": [DEFINITION], "shovels": [], "users/ann/permissions": []},
        {"shovels": FORBIDDEN},
        {"shovels": [{"unexpected": 1}]},
        {"shovels": [], "whoami": {"name": "ann", "tags": "monitoring"}},
    ],
)
def test_unreadable_shovels_are_neither_up_nor_down(answers: dict[str, Any]) -> None:
    health = check(answers)
    assert list(health.unreadable) == ["shovels"]
    assert "shovels_down" not in health.problem_counts()


def test_mnesia_partitions_stopped_vhosts_and_feature_flags() -> None:
    flags = {
        "old": ("enabled", "stable"),
        "new": ("disabled", "stable"),
        "trial": ("disabled", "experimental"),
    }
    health = check(
        {
            "nodes": [node("rabbit@a", partitions=["rabbit@b"]), node("rabbit@b")],
            "vhosts": [{"name": "shop", "cluster_state": {"rabbit@a": "stopped", "rabbit@c": "nodedown"}}],
            "feature-flags": [{"name": name, "state": a, "stability": b} for name, (a, b) in flags.items()],
        }
    )
    assert health.partitions == (Partition("rabbit@a", ("rabbit@b",)),)
    assert health.stopped_vhosts == (StoppedVhost("shop", ("rabbit@a",)),)
    assert health.disabled_feature_flags == ("new",)


@pytest.mark.parametrize(
    "uri",
    [
        "amqp://ann:s3cret@far/shop",
        "amqp://ann:a@/s3cret@far/shop",
        "amqps://far/shop?keyfile=k&password=a@s3cret",
        "ann:s3cret@far/shop",
    ],
)
def test_uris_lose_their_credentials(uri: str) -> None:
    assert redact_uris(uri).rpartition("//")[2] == "far/shop"


def test_crash_reasons_lose_their_credentials() -> None:
    assert "s3cret" not in redact_error('{badmatch,{amqp_params_network,<<"ann">>,\n <<"s3cret">>}}')


def test_a_queue_without_statistics_has_unknown_values() -> None:
    queue = parse_queue(as_queue(stub_api.queue("fresh")))
    assert {queue.messages, queue.consumers, queue.publish_rate, queue.deliver_rate, queue.ack_rate} == {None}
    assert parse_rates(responses.Overview(disable_stats=True)) == {}


@pytest.mark.parametrize(
    ("fields", "vhosts", "rates"),
    [
        ({"consumers": 0}, set(), (0.0, 0.0)),
        ({"consumers": 0}, {"other"}, (0.0, 0.0)),
        ({}, set(), (0.0, None)),  # The consumer may be a local shovel.
        ({"message_stats": {"deliver": 3}}, set(), (0.0, 0.0)),
        ({"message_stats": {"deliver_get_details": {"rate": 4.0}}}, set(), (None, 4.0)),
        ({}, {"/"}, (None, None)),
        ({"consumers": 0}, {"/"}, (None, 0.0)),
        ({"messages_details": {"rate": 4.0}}, set(), (None, None)),
        ({"message_stats": {"publish": 3, "deliver_get": 3}}, set(), (None, None)),
    ],
)
def test_a_missing_rate_is_zero_only_for_an_idle_queue(
    fields: dict[str, Any], vhosts: set[str], rates: tuple[float | None, float | None]
) -> None:
    row = classic("orders", message_stats={}, messages_details={"rate": 0.0}) | fields
    queue = parse_queue(as_queue(row), uncounted=UncountedClients(frozenset(vhosts)))
    assert (queue.publish_rate, queue.deliver_rate) == rates


def test_amqp_1_0_consumers_are_listed_without_the_sessions_endpoint() -> None:
    api = stub_api.FakeManagementApi(
        {
            "consumers": [{"channel_details": {}, "consumer_tag": "0", "queue": {"vhost": "/", "name": "q"}}],
            "channels": [],
            "connections": [{"name": "c", "vhost": "/", "node": "rabbit@a", "protocol": "AMQP 1-0"}],
        }
    )
    [consumer] = RabbitMQClients(api.management).consumers().rows
    assert consumer.queue == "q"
    assert consumer.protocol == "AMQP 1.0"
    assert consumer.connection == ""
    assert consumer.state == "unknown"


def test_an_mqtt_queue_without_statistics_has_a_leader() -> None:
    row = {"vhost": "/", "name": "q", "type": "rabbit_mqtt_qos0_queue", "state": "live", "node": "rabbit@a"}
    assert parse_queue(as_queue(row)).led


def test_the_default_amqp_port_is_used_if_the_overview_has_no_listeners() -> None:
    api = stub_api.FakeManagementApi({"overview": {"node": "rabbit@a"}})
    settings = RabbitSettings.parse({"urls": ["http://broker:15672"], "user": "ann", "password": "secret"})
    cluster = RabbitMQCluster(settings, api.management)
    with pytest.raises(ClusterUnavailable, match="Enter the AMQP addresses"):
        cluster.amqp_addresses()
    api.answers["health/checks/port-listener/5672"] = {"status": "ok"}
    assert cluster.amqp_addresses() == ("amqp://broker:5672",)
