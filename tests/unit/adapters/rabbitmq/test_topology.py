"""RabbitMQ topology from the management API: routing, effective policies and binding keys."""

from __future__ import annotations

import pytest

from brokers.adapters.interfaces.topology import Binding, ResourceKind
from brokers.adapters.listing import Query
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.domain.errors import RequestRejected
from tests.unit.adapters.rabbitmq.stub_api import FakeManagementApi, binding, exchange, policy, queue, vhost

RESPONSES = vhost(
    exchanges=[
        exchange(""),
        exchange("in", "topic", arguments={"alternate-exchange": "rest"}),
        exchange("rest", "fanout"),
        exchange("dice", "x-random"),
    ],
    queues=[
        queue("orders", arguments={"x-dead-letter-exchange": "rest"}),
        queue("lost", "classic"),
        queue("log", "stream"),
    ],
    bindings=[
        binding("", "orders", "orders"),
        binding("in", "orders", "order.#"),
        binding("rest", "lost"),
        binding("dice", "log"),
    ],
)


def test_route_is_computed_from_listed_topology() -> None:
    topology = RabbitMQTopology(FakeManagementApi(RESPONSES).management)
    result = topology.route("/", "in", "order.new")
    assert [reached.queue for reached in result.reached] == ["orders"]
    assert [(letter.exchange, letter.reached[0].queue) for letter in result.dead_letters] == [
        ("rest", "lost")
    ]
    unmatched = topology.route("/", "in", "else")
    assert [step.via for step in unmatched.reached[0].path] == ["alternate", "binding"]
    assert topology.route("/", "", "nowhere").unroutable
    with pytest.raises(RequestRejected, match="cannot be predicted, because its type is 'x-random'"):
        topology.route("/", "dice", "any")


def test_statistics_include_the_default_exchange() -> None:
    rows = (
        RabbitMQTopology(FakeManagementApi(RESPONSES).management)
        .exchanges_with_statistics(Query(vhost="/"))
        .rows
    )
    assert [(row.name, row.alternate) for row in rows[:2]] == [("", None), ("in", "rest")]


def test_policy_tie_is_resolved_as_rabbitmq_reports() -> None:
    policies = [
        policy("a", "^o", 1, max_length=5),
        policy("b", "^o", 1, max_length=9),
        policy("c", "", 0, expires=7),
    ]
    queue_row = queue("orders", policy="b", operator_policy="limits", arguments={"x-message-ttl": 3})
    answers = {
        **vhost(policies=policies, operator_policies=[policy("limits", "", max_length=7)]),
        "queues/%2F/orders": queue_row,
        "overview": {"rabbitmq_version": "4.1.0"},
    }
    result = RabbitMQTopology(FakeManagementApi(answers).management).effective_settings(("/", "orders"))
    assert [(candidate.policy.name, candidate.why) for candidate in result.candidates] == [
        ("b", "chosen"),
        ("a", "passed-over"),
        ("c", "lower-priority"),
    ]
    assert {setting.name: (setting.value, setting.origin) for setting in result.settings} == {
        "delivery-limit": (20, "default"),
        "max-length": (7, "operator policy"),
        "message-ttl": (3, "argument"),
        "overflow": ("drop-head", "default"),
    }


def test_policy_with_key_for_other_queue_type_is_skipped() -> None:
    policies = [policy("lazy", "", 1, queue_mode="lazy", delivery_limit=-1), policy("rest", "", 0, expires=7)]
    answers = {
        **vhost(policies=policies),
        "queues/%2F/orders": queue("orders", policy="rest"),
        "overview": {"rabbitmq_version": "4.0.5"},
    }
    result = RabbitMQTopology(FakeManagementApi(answers).management).effective_settings(("/", "orders"))
    assert [candidate.policy.name for candidate in result.candidates] == ["rest"]
    assert {setting.name: setting.value for setting in result.settings}["delivery-limit"] == 20


def test_reported_policy_is_shown_although_only_pcre_understands_its_pattern() -> None:
    answers = {
        **vhost(policies=[policy("pcre", r"^\p{L}+$", 1, max_length=5), policy("rest", "", 0, expires=7)]),
        "queues/%2F/orders": queue("orders", policy="pcre"),
        "overview": {"rabbitmq_version": "4.2.5"},
    }
    result = RabbitMQTopology(FakeManagementApi(answers).management).effective_settings(("/", "orders"))
    assert [candidate.policy.name for candidate in result.candidates] == ["pcre", "rest"]


def test_unbind_uses_rabbitmq_properties_key() -> None:
    bindings_path = "bindings/%2F/e/in/q/a%2Fb"
    canned = FakeManagementApi(
        {
            bindings_path: [
                binding("in", "a/b", "k", arguments={"n": 1}, properties_key="k~x1"),
                binding("in", "a/b", "k", properties_key="k"),
            ]
        }
    )
    topology = RabbitMQTopology(canned.management)
    topology.unbind(Binding("/", "in", ResourceKind.QUEUE, "a/b", "k", {"n": 1}))
    assert canned.changes() == [("DELETE", f"{bindings_path}/k~x1", None)]
    with pytest.raises(RequestRejected, match="remove one of them"):
        topology.bind(Binding("/", "in", ResourceKind.QUEUE, "a/b", "~", {"n": 1}))


@pytest.mark.parametrize("name", [".", ".."])
def test_dot_names_are_not_treated_as_path_segments(name: str) -> None:
    bindings_path = "bindings/%2F/e/in/q/orders"
    canned = FakeManagementApi({bindings_path: [binding("in", "orders", name, properties_key=name)]})
    topology = RabbitMQTopology(canned.management)
    with pytest.raises(RequestRejected, match="name is one or two dots"):
        topology.delete_exchange(name, "in")
    topology.unbind(Binding("/", "in", ResourceKind.QUEUE, "orders", name))
    assert canned.changes() == [("DELETE", f"{bindings_path}/{'%252E' * len(name)}", None)]


def test_durable_queue_defaults_to_quorum_type() -> None:
    canned = FakeManagementApi({})
    topology = RabbitMQTopology(canned.management)
    topology.declare_queue("/", "a")
    topology.declare_queue("/", "b", arguments={"x-queue-type": "stream"})
    topology.declare_queue("/", "c", durable=False)
    assert [body["arguments"].get("x-queue-type") for _method, _path, body in canned.changes()] == [
        "quorum",
        "stream",
        None,
    ]
