"""Moving a queue or virtual host to another cluster: plans, permissions, rejections and shovel handling."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import islice
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.test import Client

from brokers import adapters
from brokers.adapters.interfaces.administration import VHost
from brokers.adapters.interfaces.shovels import ShovelRoute
from brokers.adapters.interfaces.topology import Binding, ExchangeRow, PolicyRow, ResourceKind
from brokers.adapters.rabbitmq.histories import RabbitMQHistories
from brokers.adapters.rabbitmq.link_pauses import LinkPauses
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.shovels import RabbitMQShovels
from brokers.adapters.rabbitmq.topology import RabbitMQTopology
from brokers.adapters.rabbitmq.unsupported import SHOVEL_DISABLED
from brokers.domain.definition_items import Item
from brokers.domain.errors import RequestRejected
from brokers.domain.health import Endpoint, Health, Link
from brokers.domain.types import ClusterUpdate
from brokers.embedded.engine.control.definitions import SECTIONS
from brokers.features.moves import shovels as move_shovels
from brokers.features.moves.cursor import MoveCursor, MoveResult, MoveVHostResult
from brokers.features.moves.direction import QueueBaseline
from brokers.features.moves.execution import count_moved_messages
from brokers.features.moves.operations.move import MoveQueue, MoveVHost, vhost_definitions
from brokers.features.moves.planning import delivery_limit_warnings, read_sizes
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import Plan, Step, refuse_if
from brokers.framework.operations.conservation import Baseline, Transfer, reconcile
from brokers.framework.operations.transfers import dead_letter_risks
from brokers.framework.permissions.authorization import OPERATE, AccessDenied
from brokers.models import Cluster, Operation, RoleLimit
from brokers.system import clock
from brokers.system.network.safe_http import Response
from brokers.system.polling import Poller
from mqconsole.accounts.models import User
from tests.console.fakes.clients import connection, consumer
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.content import FakeContent
from tests.plans import refusal_of
from tests.timeouts import until
from tests.unit.adapters.rabbitmq import stub_api
from tests.virtual_clock import VirtualClock


@pytest.fixture
def shop(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """Add a second cluster, of the RabbitMQ kind."""
    rabbit = FakeCluster()
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, adapters.RABBITMQ, lambda options: rabbit)
    monkeypatch.setattr(type(fake), "amqp_addresses", lambda self: ("amqp://mq1:5672",))
    Cluster.objects.create(slug="shop", name="Shop", kind=Cluster.Kind.RABBITMQ)
    return rabbit


def plan(row: Cluster, name: str = "orders", **params: Any) -> Plan:
    inputs = {"vhost": "/", "name": name, "to_cluster": "shop", **params}
    return MoveQueue().plan(row, row.adapter(), MoveQueue().load(inputs))


def test_plan_lists_new_definitions_clients_and_missing_policies(
    row: Cluster, fake: FakeCluster, shop: FakeCluster
) -> None:
    statistics: dict[str, Any] = {
        "messages": 10_000,
        "consumers": 1,
        "policy": "short",
    }
    fake.put(queue("orders", arguments={"x-max-length": 50_000}, **statistics))
    topology = fake.topology()
    topology.all_exchanges["/", "shop"] = ExchangeRow("/", "shop", "topic")
    topology.all_exchanges["/", "world"] = ExchangeRow("/", "world", "fanout")
    topology.all_bindings += [
        Binding("/", "shop", ResourceKind.QUEUE, "orders", "order.#"),
        Binding("/", "world", ResourceKind.EXCHANGE, "shop"),
    ]
    worker = connection(1, name="billing")
    fake.clients().all_connections.append(worker)
    fake.clients().all_consumers.append(consumer(worker, "orders"))
    move_plan = plan(row)
    lines = "\n".join(move_plan.lines)
    warnings = "\n".join(move_plan.warnings)
    assert not move_plan.refusal
    for expected in (
        "will be declared in Shop",
        "x-max-length=50000",
        "2 bindings",
        "shop, world",
        "10,000",
        "billing",
        "amqp://mq1:5672",
    ):
        assert expected in lines, expected
    assert "short" in warnings
    shop.topology().all_policies.append(PolicyRow("short", ".*", vhost="/"))
    shop.put(queue("orders", messages=7))
    move_plan = plan(row)
    assert "Queue orders already exists in" in move_plan.lines[0]
    assert "short" not in "\n".join(move_plan.warnings)


def test_vhost_plan_lists_new_definitions_and_unmovable_messages(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for source_queue in (queue("orders", messages=10), queue("events", type="stream")):
        fake.put(source_queue)
    source = FakeContent()
    destination = FakeContent()
    empty: dict[str, list[dict[str, Any]]] = {section: [] for section in SECTIONS}
    permissions = [{"user": "ann", "vhost": "/"}, {"user": "bob", "vhost": "other"}]
    users = [{"name": "ann", "password_hash": ""}, {"name": "bob", "password_hash": ""}]
    source.current_definitions = {
        **empty,
        **source.current_definitions,
        "permissions": permissions,
        "users": users,
    }
    destination.current_definitions = {**empty, "vhosts": [{"name": "/"}]}
    monkeypatch.setattr(FakeCluster, "content", lambda self: destination if self is shop else source)
    move_plan = MoveVHost().plan(row, row.adapter(), MoveVHost().load({"vhost": "/", "to_cluster": "shop"}))
    expected = "bindings: news → orders; exchanges: news; permissions: ann; queues: orders; users: ann"
    assert move_plan.lines[0] == f"These definitions will be created in Shop first: {expected}."
    assert move_plan.params.names == ["hello", "orders"]
    assert "The messages in events will not be moved." in move_plan.warnings[0]


@pytest.mark.parametrize(
    ("fields", "params", "message"),
    [
        ({"type": "stream"}, {}, "stream"),
        ({"auto_delete": True}, {}, "deleted with their clients"),
        ({"leader": None}, {}, "no leader"),
        ({}, {"to_vhost": "nowhere"}, "no virtual host nowhere"),
        ({}, {"to_cluster": "local"}, "no other cluster"),
    ],
)
def test_unmovable_queue_is_rejected_with_a_reason(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    fields: dict[str, Any],
    params: dict[str, str],
    message: str,
) -> None:
    fake.put(queue("orders", **fields))
    assert message in refusal_of(plan(row, **params))


@pytest.mark.slow
def test_page_explains_a_missing_shovel_plugin_or_destination(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client], shop: FakeCluster
) -> None:
    client = login_as("operator")
    page = "/clusters/local/queues/~2F/orders/"
    assert f'href="{page}move/"' in client.get(page).content.decode()
    shop.shovels().is_plugin_missing = True
    assert not plan(row).params.runs_in_destination
    fake.shovels().is_plugin_missing = True
    with pytest.raises(RequestRejected, match="rabbitmq-plugins enable"):
        plan(row)
    shop.unsupported_capabilities = fake.unsupported_capabilities = {"shovel": SHOVEL_DISABLED}
    html = client.get(page).content.decode()
    assert f'href="{page}move/"' not in html
    assert "rabbitmq-plugins enable" in html
    Cluster.objects.filter(slug="shop").delete()
    assert "manages no other cluster" in client.get(page).content.decode()
    assert "manages no other cluster" in client.get(f"{page}move/").content.decode()


def test_move_to_a_cluster_outside_the_users_scope_is_denied(
    row: Cluster, shop: FakeCluster, create_user: Callable[[str], User]
) -> None:
    role = Group.objects.create(name="local operators")
    role.permissions.set(Group.objects.get(name="operator").permissions.all())
    RoleLimit.objects.create(role=role, clusters="local")
    user = create_user("")
    user.groups.add(role)
    (scoped_cluster,) = Cluster.objects.accessible_to(user, OPERATE, "local")
    assert scoped_cluster.other_operable_clusters() == []
    with pytest.raises(AccessDenied):
        plan(scoped_cluster)


def test_rabbitmq_gets_only_arguments_supported_by_the_queue_type() -> None:
    topology = RabbitMQTopology(Management((), "", ""))
    inputs = {"x-max-priority": 5, "x-max-length": 9, "x-delivery-limit": 3, "x-retry-attempts": 3}
    assert topology.adapt_arguments("quorum", inputs) == {
        "x-max-length": 9,
        "x-delivery-limit": 3,
        "x-queue-type": "quorum",
    }
    assert topology.adapt_arguments("classic", inputs) == {
        "x-max-priority": 5,
        "x-max-length": 9,
        "x-queue-type": "classic",
    }


def test_shovel_password_is_redacted_from_errors() -> None:
    """RabbitMQ repeats a rejected URI in its error message."""

    def reject(method: str, url: str, data: bytes, *_: object, **__: object) -> Response:
        uri = json.loads(data)["value"]["src-uri"][0]
        return Response(
            400, {}, json.dumps({"error": "bad_request", "reason": f'"{uri}" not a valid URI'}).encode()
        )

    shovels = RabbitMQShovels(Management(("http://mq",), "guest", "guest", reject), LinkPauses())
    with pytest.raises(RequestRejected) as caught:
        shovels.start("/", "move", ShovelRoute("orders", "move", source=["amqp://mover:secret@mq1:5672/%2F"]))
    assert str(caught.value) == '"amqp://********@mq1:5672/%2F" not a valid URI'


def apply_policy(cluster: FakeCluster, settings: dict[str, object]) -> None:
    cluster.topology().all_policies[:] = [PolicyRow("orders", "^orders$", vhost="/", definition=settings)]


def test_move_is_rejected_if_a_full_destination_would_exhaust_the_delivery_limit(
    row: Cluster, fake: FakeCluster, shop: FakeCluster
) -> None:
    fake.put(queue("orders", messages=9))
    apply_policy(shop, {"max-length": 5, "overflow": "reject-publish"})
    apply_policy(fake, {"delivery-limit": -1})
    assert [risk.type for risk in plan(row).risks] == ["reordering"]
    apply_policy(fake, {"delivery-limit": 20})
    assert "after 20 failed deliveries" in refusal_of(plan(row, accept_risks=["reordering"]))
    shop.shovels().requeues_rejected = False
    assert not plan(row, accept_risks=["reordering"]).refusal


@pytest.mark.parametrize(
    ("definition", "cause"),
    [
        ({"max-length": 11}, "max-length: 11"),
        ({"max-length-bytes": 119}, "max-length-bytes: 119"),
        ({"message-ttl": 500}, "expire after 500 ms"),
        ({"expires": 500}, "deleted after 500 ms"),
    ],
)
def test_move_is_rejected_if_the_destination_could_drop_messages(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, definition: dict[str, object], cause: str
) -> None:
    fake.put(queue("orders", messages=9, bytes=90))
    shop.put(queue("orders", messages=3, bytes=30))
    assert not plan(row).risks
    apply_policy(shop, definition)
    assert cause in refusal_of(plan(row))
    assert not plan(row, accept_risks=["loss"]).refusal


def test_move_is_rejected_if_the_dead_letter_exchange_stays_behind(
    row: Cluster, fake: FakeCluster, shop: FakeCluster
) -> None:
    fake.put(queue("orders", arguments={"x-dead-letter-exchange": "dead"}))
    fake.topology().all_exchanges["/", "dead"] = ExchangeRow("/", "dead")
    assert "dead-letter exchange dead does not exist" in refusal_of(plan(row))
    shop.topology().all_exchanges["/", "dead"] = ExchangeRow("/", "dead")
    assert not plan(row).refusal


@pytest.fixture
def definitions(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[dict[str, Any]]]:
    """Return the definitions that every cluster reports."""
    content = FakeContent()
    content.current_definitions = {
        section: content.current_definitions.get(section, []) for section in SECTIONS
    }
    monkeypatch.setattr(FakeCluster, "content", lambda self: content)
    return content.current_definitions


def test_transient_objects_move_and_only_eligible_queues_change_type(
    fake: FakeCluster, shop: FakeCluster, definitions: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shop, "topology", lambda: RabbitMQTopology(Management((), "", "")))
    fake.put(queue("brief", type="classic", durable=False), queue("events", type="stream"))
    definitions["queues"].append(stub_api.queue("events", "stream"))
    fake.topology().all_exchanges["/", "logs"] = ExchangeRow("/", "logs", durable=False)
    routes = [("news", "orders"), ("amq.topic", "brief"), ("logs", "orders")]
    fake.topology().all_bindings += [
        Binding("/", source, ResourceKind.QUEUE, to, "#") for source, to in routes
    ]
    moved = vhost_definitions(fake, "/", shop, "quorum")
    types = {item["name"]: item["arguments"]["x-queue-type"] for item in moved["queues"]}
    assert types == {"orders": "quorum", "brief": "classic", "events": "stream"}
    assert [item["name"] for item in moved["exchanges"]] == ["news", "logs"]
    assert sorted((item["source"], item["destination"]) for item in moved["bindings"]) == sorted(routes)


def test_history_streams_are_skipped_if_the_destination_retains_history(
    fake: FakeCluster, shop: FakeCluster, definitions: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    history = stub_api.queue("mqconsole-history-orders", "stream")
    api = stub_api.FakeManagementApi({"queues": {"items": [history], "page_count": 1}})
    monkeypatch.setattr(shop, "histories", lambda: RabbitMQHistories(api.management))
    shop.put(queue("orders"), queue(history["name"], type="stream"))
    definitions["queues"].append(history)
    assert [len(vhost_definitions(shop, "/", destination, "")["queues"]) for destination in (fake, shop)] == [
        1,
        2,
    ]


def test_plan_names_a_policy_that_rabbitmq_would_ignore(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    definitions: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        shop.topology(), "adapt_arguments", RabbitMQTopology(Management((), "", "")).adapt_arguments
    )
    fake.put(queue("orders", policy="lazy"))
    definitions["policies"].append(
        stub_api.policy("lazy", ".*", queue_mode="lazy", dead_letter_exchange="dead")
    )
    for type_, is_named in (("quorum", True), ("classic", False)):
        move_plan = MoveVHost().plan(
            row, fake, MoveVHost().load({"vhost": "/", "to_cluster": "shop", "type": type_})
        )
        assert ("Policy lazy will not apply to orders" in "\n".join(move_plan.warnings)) == is_named


def test_messages_moved_before_the_first_poll_count_as_done(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, definitions: dict[str, Any]
) -> None:
    fake.put(queue("orders", messages=900), queue("hello", messages=100))
    kind = MoveVHost()
    params = kind.plan(row, fake, kind.load({"vhost": "/", "to_cluster": "shop"})).params
    steps = kind.steps(fake, kind.new_job(params, 1))
    next(steps)
    for cluster in (fake, shop):
        cluster.put(queue("orders", messages=0), queue("hello", messages=100))
    first_poll = next(step for step in steps if step.cursor.has_polled)
    assert first_poll.done == 900
    assert first_poll.total == 1000


@pytest.fixture(params=[MoveQueue(), MoveVHost()], ids=lambda kind: kind.name)
def polls(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    definitions: dict[str, Any],
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Step[MoveCursor]]:
    """Return the remaining polls of a move of ``orders``, after the first. They raise if the move is abandoned."""
    monkeypatch.setattr(Poller, "sleep", lambda poller: None)
    del fake.queues["/", "hello"]
    for cluster in (fake, shop):
        cluster.put(queue("orders", messages=3, ready=3))
    move_plan = request.param.plan(row, fake, {"vhost": "/", "name": "orders", "to_cluster": "shop"})

    def is_poll(step: Step[MoveCursor]) -> bool:
        refuse_if(step.cursor.failed.get("orders"))
        return step.cursor.has_polled

    steps = filter(is_poll, request.param.steps(fake, request.param.new_job(move_plan.params, 1)))
    next(steps)
    return steps


def test_a_move_stops_when_publishers_would_overfill_the_destination(
    fake: FakeCluster, shop: FakeCluster, polls: Iterator[Step[MoveCursor]]
) -> None:
    apply_policy(shop, {"max-length": 6, "overflow": "reject-publish"})
    next(polls)
    fake.put(queue("orders", messages=4, ready=4))
    with pytest.raises(RequestRejected, match="after 20 failed deliveries"):
        list(islice(polls, 2))
    assert not shop.shovels().definitions


def test_a_source_that_disappears_with_messages_is_reported(
    fake: FakeCluster, polls: Iterator[Step[MoveCursor]]
) -> None:
    del fake.queues["/", "orders"]
    with pytest.raises(RequestRejected, match="has expired or was deleted"):
        next(polls)


def test_a_shovel_is_restarted_with_the_free_capacity_when_a_limit_appears(
    shop: FakeCluster, polls: Iterator[Step[MoveCursor]]
) -> None:
    assert [route["src-delete-after"] for route in shop.shovels().definitions.values()] == ["never"]
    apply_policy(shop, {"max-length": 10})
    list(islice(polls, 2))
    assert [route["src-delete-after"] for route in shop.shovels().definitions.values()] == [7]


def test_a_move_ends_only_after_the_source_stayed_empty_without_a_shovel(
    fake: FakeCluster, shop: FakeCluster, polls: Iterator[Step[MoveCursor]], monkeypatch: pytest.MonkeyPatch
) -> None:
    started_at = time.time()
    monkeypatch.setattr(shop.shovels(), "connected", shop.shovels().started)

    def poll(second: int, **statistics: Any) -> tuple[bool, bool]:
        fake.put(queue("orders", **statistics))
        monkeypatch.setattr(time, "time", lambda: started_at + second)
        return next(polls).cursor.is_finished, bool(shop.shovels().definitions)

    assert [poll(1), poll(20)] == [(False, True), (False, False)]
    assert poll(30, messages=1, ready=1) == (False, True)
    assert [poll(31), poll(99), poll(100)] == [(False, True), (False, False), (False, False)]
    assert [poll(110, consumers=1), poll(120), poll(151)] == [(False, False), (False, False), (True, False)]


def test_vhost_move_is_rejected_if_its_policies_would_drop_messages(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, definitions: dict[str, Any]
) -> None:
    definitions["policies"].append(stub_api.policy("short", "^invoices$", max_length=5))
    shop.put(queue("invoices", messages=6))
    assert "invoices: " in refusal_of(
        MoveVHost().plan(row, fake, MoveVHost().load({"vhost": "/", "to_cluster": "shop"}))
    )


def test_all_missing_definitions_of_a_virtual_host_are_reported(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    definitions: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    params = MoveVHost().plan(row, fake, MoveVHost().load({"vhost": "/", "to_cluster": "shop"})).params
    destination = FakeContent()
    destination.current_definitions = {section: list(rows) for section, rows in definitions.items()}
    monkeypatch.setattr(shop, "content", lambda: destination)
    definitions["policies"] += [stub_api.policy(name, "^$", max_length=5) for name in ("first", "second")]
    assert list(
        MoveVHost().verify_result(fake, MoveVHost().load(params), MoveVHostResult(cluster="Shop", queues=0))
    ) == [
        "Missing at the destination: first (policies).",
        "Missing at the destination: second (policies).",
    ]


def test_flapping_shovel_is_abandoned_before_the_delivery_limit_is_reached(
    shop: FakeCluster, polls: Iterator[Step[MoveCursor]], monkeypatch: pytest.MonkeyPatch
) -> None:
    [route] = shop.shovels().definitions.values()
    started_at = time.time()
    tries = 0

    def poll(second: int) -> None:
        nonlocal tries
        is_attempt = second % route["reconnect-delay"] == 0
        if is_attempt:
            tries += 2
        monkeypatch.setattr(time, "time", lambda: started_at + second)
        monkeypatch.setattr(
            shop.shovels(),
            "connected",
            lambda vhost: frozenset(key.name for key in shop.shovels().definitions if is_attempt),
        )
        next(polls)

    with pytest.raises(RequestRejected, match="or stay connected"):
        list(map(poll, range(120)))
    assert tries < 10


def test_the_end_of_unlimited_nacks_is_a_risk_of_loss(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put(queue("orders"))
    monkeypatch.setattr(fake, "has_unlimited_nacks", lambda vhost: True)
    assert "A nack counts" in refusal_of(plan(row))
    assert not plan(row, accept_risks=["loss"]).refusal


def test_queues_that_get_a_delivery_limit_are_named() -> None:
    queues = [
        queue("new", arguments={}),
        queue("classic"),
        queue("had", arguments={"x-queue-type": "quorum"}),
    ]
    [warning] = delivery_limit_warnings(queues, {"new": "quorum", "classic": "classic", "had": "quorum"})
    assert warning.endswith("new for: new.")


def test_summary_uses_the_singular_for_one_queue() -> None:
    summary = MoveVHost().summary(MoveVHostResult(cluster="rabbit", queues=1))
    assert summary.startswith("1 queue moved to rabbit.")


def test_temporary_password_is_stable_across_versions(
    fake: FakeCluster, shop: FakeCluster, settings: Any
) -> None:
    """A move that resumes after an upgrade must authenticate as the user that the old version created."""
    target = Cluster.objects.get(slug="shop")
    settings.SECRET_KEY = "k" * 50
    params = move_shovels.MoveParameters.load(
        {"vhost": "/", "to_cluster": "shop", "to_vhost": "/", "move": "abc", "runs_in_destination": True}
    )
    link = move_shovels.ShovelBridge(fake, target, params)
    password = "514ebe89b6f96d778991823aab0d2a2436df110a647682676c1ab95e49e734a0"
    assert link.uris() == (f"amqp://mqconsole-move-abc:{password}@mq1:5672/%2F",)


@pytest.mark.parametrize(("messages", "is_at_risk"), [(0, False), (2, False), (3, True)])
def test_plan_checks_the_dead_letter_queue_at_the_destination(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, messages: int, is_at_risk: bool
) -> None:
    arguments = {"x-message-ttl": 1000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}
    fake.put(queue("orders", messages=messages, ready=0, unacked=messages, arguments=arguments))
    shop.put(queue("failed", messages=1, arguments={"x-max-length": 3}))
    assert ("Dead letters of orders" in (plan(row).refusal or "")) == is_at_risk


@pytest.mark.parametrize(
    ("dead_lettering", "is_at_risk"),
    [
        ({}, True),
        ({"x-dead-letter-exchange": "missing"}, True),
        ({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}, False),
    ],
)
def test_rabbitmqs_shovel_can_use_up_a_delivery_limit(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, dead_lettering: dict[str, str], is_at_risk: bool
) -> None:
    fake.put(queue("failed"))
    for size, is_large in ((16 << 20, False), (17 << 20, True)):
        arguments = {"x-delivery-limit": 5, **dead_lettering}
        fake.put(queue("orders", messages=1, ready=0, unacked=1, bytes=size, arguments=arguments))
        move_plan = plan(row)
        assert ("max_message_size" in " ".join(move_plan.lines)) == is_at_risk
        assert ("max_message_size" in (move_plan.refusal or "")) == (is_at_risk and is_large)


@pytest.mark.parametrize("arrived", [2, 3])
def test_a_message_that_the_source_drops_at_its_delivery_limit_is_reported(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, arrived: int
) -> None:
    arguments = {"x-delivery-limit": 5}
    fake.put(queue("orders", messages=3, ready=3, bytes=3, arguments=arguments))
    params = plan(row).params
    fake.put(queue("orders", messages=0, ready=0, arguments=arguments, counts={"acked": arrived}))
    shop.put(queue("orders", messages=arrived, ready=arrived, counts={"published": arrived}))
    empty = Baseline(time.time(), depth=0, bytes=0, term=0, counts={}, had_consumers=False)
    result = MoveResult(cluster="Shop", baselines={"orders": QueueBaseline(backlog=3, destination=empty)})
    comparisons = count_moved_messages(move_shovels.ShovelBridge.from_params(fake, params), params, result)
    problems = " ".join(text for comparison in comparisons for text in reconcile(comparison))
    assert ("up to 1 of 3 messages are missing" in problems) == (arrived == 2)
    assert bool(problems) == (arrived == 2)


def test_a_busy_queue_does_not_count_as_small(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put(
        queue("orders", messages=1, ready=0, unacked=1, bytes=17 << 20, arguments={"x-delivery-limit": 5})
    )
    monkeypatch.setattr(fake, "recount_all", lambda queues: [item.with_counts(0, 1, 1) for item in queues])
    assert "max_message_size" in refusal_of(plan(row))


def test_stored_plan_omits_the_federated_exchanges_of_the_destination(
    row: Cluster, fake: FakeCluster, shop: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = FakeContent()
    content.current_definitions = {section: [] for section in SECTIONS} | {"vhosts": [{"name": "/"}]}
    monkeypatch.setattr(FakeCluster, "content", lambda self: content)
    monkeypatch.setattr(shop.topology(), "exchanges_losing_backlog", lambda *_: ["payroll"])
    params = MoveVHost().load({"vhost": "/", "to_cluster": "shop", "accept_risks": ["loss"]})
    move_plan = MoveVHost().plan(row, row.adapter(), params)
    assert "federation" in [effect.cause for effect in move_plan.effects]
    assert "payroll" not in repr(move_plan)


@pytest.mark.parametrize(("limit", "is_at_risk"), [(2, True), (3, False)])
def test_vhost_plan_checks_the_dead_letter_queue_that_it_creates(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    definitions: dict[str, Any],
    limit: int,
    is_at_risk: bool,
) -> None:
    arguments = {"x-message-ttl": 1000, "x-dead-letter-exchange": "news"}
    queues = [
        queue("expiring", messages=3, ready=0, unacked=3, arguments=arguments),
        queue("orders", arguments={"x-max-length": limit}),
    ]
    fake.put(*queues)
    definitions["queues"] = [
        {"vhost": "/", "name": item.name, "arguments": item.arguments} for item in queues
    ]
    move_plan = MoveVHost().plan(row, fake, MoveVHost().load({"vhost": "/", "to_cluster": "shop"}))
    assert ("Dead letters of expiring" in (move_plan.refusal or "")) == is_at_risk


@pytest.mark.parametrize(("name", "is_at_risk"), [("orders", True), ("mqconsole-history-orders", False)])
def test_a_new_policy_limits_an_existing_dead_letter_stream(
    shop: FakeCluster, name: str, is_at_risk: bool
) -> None:
    arguments = {"x-message-ttl": 1000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": name}
    expiring = queue("expiring", arguments=arguments)
    shop.put(queue(name, type="stream"))
    transfers = [Transfer(expiring, shop.topology().behaviors([expiring])[expiring.key], 3, 3000)]
    policy = {"vhost": "/", "name": "limit", "pattern": "orders", "definition": {"max-length-bytes": 100}}
    assert not list(dead_letter_risks(shop, transfers))
    assert bool(list(dead_letter_risks(shop, transfers, created=[Item("policies", policy)]))) == is_at_risk


def delay_statistics(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, **fields: Any) -> None:
    """Give the queue ``orders`` the statistics ``fields`` after five seconds, as RabbitMQ does."""
    emitted_at = clock.monotonic() + 5
    snapshot = cluster.snapshot

    def emit_then_snapshot() -> ClusterUpdate:
        if clock.monotonic() >= emitted_at:
            cluster.put(queue("orders", **fields))
        return snapshot()

    monkeypatch.setattr(cluster, "snapshot", emit_then_snapshot)


@pytest.mark.usefixtures("shop", "definitions", "virtual_clock")
def test_plan_waits_for_a_queue_that_has_no_statistics_yet(
    row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put(queue("orders", leader=None, messages=None))
    delay_statistics(fake, monkeypatch, messages=0)
    move_plan = MoveVHost().plan(row, fake, MoveVHost().load({"vhost": "/", "to_cluster": "shop"}))
    assert "orders" in move_plan.params.names


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize(
    ("first", "later_bytes", "refusal"),
    [
        ({"messages": 1, "unacked": 1, "bytes": None}, 2000, "but the operation needs"),
        ({"messages": 0, "bytes": 0}, 2000, "but the operation needs"),
        ({"messages": 1, "unacked": 1, "bytes": None}, None, "size of the messages is not known"),
        ({"messages": 1, "unacked": 1, "bytes": None}, 10, None),
    ],
)
def test_a_queue_without_a_size_does_not_count_as_empty(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    first: dict[str, Any],
    later_bytes: int | None,
    refusal: str | None,
) -> None:
    shop.administration().all_vhosts["/"] = VHost("/", limits={"max-bytes": 1000})
    fake.put(queue("orders", **first))
    monkeypatch.setattr(fake, "recount", lambda item: queue("orders", messages=1, unacked=1, bytes=None))
    delay_statistics(fake, monkeypatch, messages=1, unacked=1, bytes=later_bytes)
    if refusal:
        assert refusal in refusal_of(plan(row))
    else:
        assert not plan(row).refusal


def test_plan_does_not_wait_for_the_size_of_a_stream(fake: FakeCluster, virtual_clock: VirtualClock) -> None:
    stream = queue("events", type="stream", messages=3, ready=None, bytes=None)
    fake.put(stream)
    assert not read_sizes(fake, [stream])["events"].is_known
    assert virtual_clock.skipped_s == 0


@pytest.mark.usefixtures("shop", "virtual_clock")
def test_a_queue_without_a_size_may_hold_an_oversized_message(row: Cluster, fake: FakeCluster) -> None:
    fake.put(queue("orders", messages=1, unacked=1, bytes=None, arguments={"x-delivery-limit": 5}))
    assert "max_message_size" in refusal_of(plan(row))


def test_an_expiring_destination_is_renewed_during_a_slow_poll(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    virtual_clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for cluster in (fake, shop):
        cluster.put(queue("orders", messages=3, ready=3, arguments={"x-expires": 20_000}))
    job = MoveQueue().new_job(plan(row, accept_risks=["loss"]).params, 1)
    renewed_at: list[float] = []
    monkeypatch.setattr(
        shop.topology(), "declare_queue", lambda *args, **kwargs: renewed_at.append(clock.monotonic())
    )

    def count_slowly(queues: list[Any]) -> list[Any]:
        for _ in range(3):
            virtual_clock.advance(10)
            until(lambda: renewed_at[-1] == clock.monotonic(), "the destination is renewed")
        return queues

    virtual_clock.freeze()
    monkeypatch.setattr(shop, "recount_all", count_slowly)
    with closing(MoveQueue().steps(fake, job)) as steps:
        assert next(steps).cursor.left == 3


def ttl_policy_risks(slug: str) -> list[str]:
    """Return the queues that are at risk if all queues of a cluster get a short TTL."""
    row = Cluster.objects.get(slug=slug)
    kind = OPERATION_TYPES["set-policy"]
    params = kind.load({"vhost": "/", "name": "ttl", "pattern": "^o", "definition": {"message-ttl": 1}})
    return sorted(
        str(effect.name) for effect in kind.plan(row, row.adapter(), params).effects if effect.cause
    )


def test_a_policy_is_a_risk_for_the_empty_destination_of_a_running_move(
    row: Cluster, fake: FakeCluster, shop: FakeCluster
) -> None:
    fake.put(queue("orders", messages=3, ready=3))
    shop.put(queue("orders"))
    shop.put(queue("other"))
    assert ttl_policy_risks("shop") == []
    runner.confirm(MoveQueue(), row, plan(row, accept_risks=["alteration"]))
    assert ttl_policy_risks("shop") == ["orders"]
    Operation.objects.update(state="paused")
    assert ttl_policy_risks("shop") == []


@pytest.mark.parametrize(
    ("destination", "backlog", "at_risk"),
    [
        (Endpoint("", "orders", "queue"), 3, ["orders"]),
        (Endpoint("", "orders", "queue"), None, ["orders"]),
        (Endpoint("", "orders", "queue"), 0, []),
        (Endpoint("amqp://localhost", "orders", "queue"), 3, ["orders"]),
        (Endpoint("amqp:///staging", "orders", "queue"), 3, []),
        (Endpoint("", "shop", "exchange"), 3, ["other"]),
        (Endpoint(), 3, ["orders", "other"]),
    ],
)
def test_a_policy_is_a_risk_for_the_empty_destination_of_a_shovel_with_a_backlog(
    row: Cluster, fake: FakeCluster, destination: Endpoint, backlog: int | None, at_risk: list[str]
) -> None:
    fake.put(queue("orders"))
    fake.put(queue("other"))
    fake.topology().all_exchanges["/", "shop"] = ExchangeRow("/", "shop", "fanout")
    fake.topology().all_bindings.append(Binding("/", "shop", ResourceKind.QUEUE, "other"))
    shovel = Link("/", "drain", "dynamic", "running", destination=destination, backlog=backlog)
    fake.health_report = Health(shovels=(shovel,))
    assert ttl_policy_risks(row.slug) == at_risk


@pytest.mark.parametrize(
    ("state", "arguments", "is_risk"),
    [
        ({"messages": 3, "ready": 3}, {"x-expires": 20_000}, True),
        ({"consumers": 1}, {"x-expires": 20_000}, True),
        ({}, {"x-expires": 20_000}, True),
        ({"consumers": 1}, {"x-expires": 20_000, "x-message-ttl": 10_000}, False),
    ],
)
def test_a_queue_that_can_expire_during_a_pause_is_a_risk_of_loss(
    row: Cluster,
    fake: FakeCluster,
    shop: FakeCluster,
    state: dict[str, Any],
    arguments: dict[str, int],
    is_risk: bool,
) -> None:
    fake.put(queue("orders", arguments=arguments, **state))
    assert ("after 20,000 ms without consumers" in (plan(row).refusal or "")) == is_risk
    assert not plan(row, accept_risks=["loss"]).refusal
