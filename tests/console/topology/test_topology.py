"""Topology pages: the graph, the routing test, exchanges, bindings and policies."""

from __future__ import annotations

import pytest
from django.test import Client
from django.urls import reverse

from brokers.adapters.interfaces.clients import Publisher, Publishers
from brokers.adapters.interfaces.topology import (
    Binding,
    DeadLetterRoute,
    ExchangeRow,
    PolicyRow,
    ReachedQueue,
    ResourceKind,
    RoutingResult,
    RoutingStep,
    Via,
)
from brokers.adapters.listing import Listing
from brokers.features.topology.operations import BindingParameters, Unbind
from brokers.models import Cluster, Operation
from tests.console.fakes.cluster import FakeCluster, queue
from tests.plans import refusal_of

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(fake: FakeCluster) -> FakeCluster:
    """Add an exchange with two bound queues, a dead-letter exchange for one of them, and a policy."""
    topology = fake.topology()
    for name, kind in (("shop", "topic"), ("shop.dead", "fanout")):
        topology.all_exchanges["/", name] = ExchangeRow("/", name, kind)
    fake.put(queue("orders", dead_letter_exchange="shop.dead"), queue("graves"))
    topology.all_bindings += [
        Binding("/", "shop", ResourceKind.QUEUE, "orders", "order.new"),
        Binding("/", "shop", ResourceKind.QUEUE, "hello", "greeting"),
        Binding("/", "shop.dead", ResourceKind.QUEUE, "graves"),
    ]
    topology.all_policies.append(
        PolicyRow("short", "^orders", vhost="/", definition={"max-length": 10}, queues=1)
    )
    return fake


def _page(client: Client, name: str, *args: str, query: str = "") -> str:
    response = client.get(reverse(name, args=("local", *args)) + query)
    assert response.status_code == 200, response.content
    return response.content.decode()


def test_graph_shows_bindings_routing_keys_and_dead_lettering(viewer: Client, shop: FakeCluster) -> None:
    html = _page(viewer, "topology")
    for expected in ("shop.dead", "order.new", "graves", "edge dead-letter"):
        assert expected in html
    assert "tracing" not in html


def test_graph_around_a_queue_shows_only_related_objects(viewer: Client, shop: FakeCluster) -> None:
    html = _page(viewer, "topology", query="?around=queue:graves").split('id="graph"')[1]
    assert "orders" in html
    assert "greeting" not in html


def test_empty_graph_explains_the_next_step(viewer: Client, fake: FakeCluster) -> None:
    assert "No bindings in this virtual host" in _page(viewer, "topology")


def test_route_of_a_message_is_highlighted(viewer: Client, shop: FakeCluster) -> None:
    html = _page(viewer, "route", query="?exchange=shop&key=order.new")
    assert "The message is routed to 1 queue" in html
    assert "tracing" in html
    assert html.count("edge binding taken") == 1


def test_route_test_reports_unroutable_messages_and_invalid_input(viewer: Client, shop: FakeCluster) -> None:
    assert "The message is unroutable" in _page(viewer, "route", query="?exchange=shop&key=nobody")
    assert "there is no exchange" in _page(viewer, "route", query="?exchange=none&key=a")
    assert "name: value" in _page(viewer, "route", query="?exchange=shop&headers=nonsense")


@pytest.mark.parametrize("name", ["topology", "route", "exchanges", "policies"])
def test_pages_render_when_the_cluster_is_unavailable(viewer: Client, shop: FakeCluster, name: str) -> None:
    shop.set_unavailable("no node answers")
    _page(viewer, name)


def _submit_dialog(client: Client, act: str, /, *args: str, query: str = "", **fields: str) -> int:
    url = reverse(act, args=("local", *args)) + query
    plan_token = client.get(url).context.get("fingerprint", "")
    form = {"fingerprint": plan_token, "reason": "a test", "password": "a long password", **fields}
    response = client.post(url, form)
    if response.status_code == 409 and not plan_token:  # the response showed the plan, so confirm it
        response = client.post(url, {**form, "fingerprint": response.context.get("fingerprint", "")})
    return response.status_code


def test_an_exchange_is_declared_bound_unbound_and_deleted(operator: Client, shop: FakeCluster) -> None:
    topology = shop.topology()
    assert _submit_dialog(operator, "exchange-declare", name="news", type="fanout", vhost="/") == 302
    assert topology.exchange("/", "news").type == "fanout"
    assert (
        _submit_dialog(
            operator, "bind", "/", "news", destination="hello", destination_type="queue", routing_key="a"
        )
        == 302
    )
    assert Binding("/", "news", ResourceKind.QUEUE, "hello", "a") in topology.all_bindings
    html = _page(operator, "exchange", "/", "news")
    assert "hello" in html
    binding = {"destination": "hello", "destination_type": "queue", "routing_key": "a", "arguments": "{}"}
    query = "?" + "&".join(f"{name}={value}" for name, value in binding.items())
    assert _submit_dialog(operator, "unbind", "/", "news", query=query, typed="hello", **binding) == 302
    assert Binding("/", "news", ResourceKind.QUEUE, "hello", "a") not in topology.all_bindings
    assert _submit_dialog(operator, "exchange-delete", "/", "news", typed="news") == 302
    assert ("/", "news") not in topology.all_exchanges
    kinds = list(Operation.objects.order_by("pk").values_list("kind", flat=True))
    assert kinds == ["declare-exchange", "bind", "unbind", "delete-exchange"]


def test_the_binding_of_a_federation_link_cannot_be_removed(row: Cluster, shop: FakeCluster) -> None:
    name = "federation: shop -> other A"
    arguments = {"x-bound-from": [{"hops": 1}]}
    shop.topology().all_bindings.append(Binding("/", "shop", ResourceKind.EXCHANGE, name, "a", arguments))
    params = BindingParameters(
        vhost="/",
        source="shop",
        destination_type="exchange",
        destination=name,
        routing_key="a",
        arguments=arguments,
    )
    assert "belongs to a federation link" in refusal_of(Unbind().plan(row, shop, params))


def test_predeclared_exchange_cannot_be_deleted(operator: Client, shop: FakeCluster) -> None:
    assert _submit_dialog(operator, "exchange-delete", "/", "amq.topic", typed="amq.topic") == 409
    assert ("/", "amq.topic") in shop.topology().all_exchanges


def test_deleting_a_dead_letter_exchange_shows_a_warning(operator: Client, shop: FakeCluster) -> None:
    assert "as its dead-letter exchange" in _page(operator, "exchange-delete", "/", "shop.dead")


def test_a_policy_is_planned_set_changed_and_deleted(operator: Client, shop: FakeCluster) -> None:
    fields = {"name": "long", "pattern": "^o", "vhost": "/", "definition": "max-length: 5", "priority": "3"}
    preview = operator.post(reverse("policy-set", args=("local",)), fields)
    assert preview.status_code == 409
    assert "currently matches 1 queue: orders" in preview.content.decode()
    assert not Operation.objects.exists()
    assert _submit_dialog(operator, "policy-set", **fields) == 302
    assert PolicyRow("long", "^o", "queues", 3, {"max-length": 5}, vhost="/") in shop.topology().all_policies
    assert "max-length: 10" in _page(operator, "policy-set", query="?name=short")
    assert _submit_dialog(operator, "policy-delete", "/", "short", typed="short") == 302
    assert [policy.name for policy in shop.topology().all_policies] == ["long"]


def test_policy_plan_reports_how_many_messages_are_dropped(operator: Client, shop: FakeCluster) -> None:
    shop.put(
        queue("payments", ready=5500, messages=5500),
        queue("payments.old", ready=1200, messages=1200, dead_letter_exchange="dead"),
    )
    fields = {"name": "few", "pattern": "^payments", "vhost": "/", "definition": "max-length: 1000"}
    preview = operator.post(
        reverse("policy-set", args=("local",)), {**fields, "dry_run": "1"}
    ).content.decode()
    assert "Can drop about 4,700 messages" in preview


def test_a_leading_space_names_another_policy(operator: Client, shop: FakeCluster) -> None:
    fields = {"name": " short", "pattern": "^ orders$", "vhost": "/", "definition": "max-length: 5"}
    assert _submit_dialog(operator, "policy-set", **fields) == 302
    assert {policy.name for policy in shop.topology().all_policies} == {"short", " short"}


def test_invalid_policy_is_rejected(operator: Client, shop: FakeCluster) -> None:
    bad = {"name": "a", "pattern": "(", "vhost": "/", "definition": "max-length: 5"}
    assert _submit_dialog(operator, "policy-set", **bad) == 409
    assert not Operation.objects.exists()


def test_viewers_see_no_actions(viewer: Client, shop: FakeCluster) -> None:
    assert "Declare exchange" not in _page(viewer, "exchanges")
    assert "New policy" not in _page(viewer, "policies")
    assert "Bind…" not in _page(viewer, "exchange", "/", "shop")


def test_the_route_test_describes_every_step_and_dead_letter_problem(
    viewer: Client, shop: FakeCluster
) -> None:
    path = (
        RoutingStep("shop", ResourceKind.EXCHANGE, "fallback", Via.ALTERNATE),
        RoutingStep("fallback", ResourceKind.EXCHANGE, "later", Via.DELAY),
        RoutingStep("later", ResourceKind.QUEUE, "orders", Via.BINDING, "order.#"),
        RoutingStep("", ResourceKind.QUEUE, "orders", Via.NAME),
    )
    reached = (ReachedQueue("orders", path),)
    problems = ("", "no-exchange", "unroutable", "cycle")
    dead_letters = tuple(
        DeadLetterRoute("orders", f"dlx-{problem}", "key", reached, problem) for problem in problems
    )
    shop.topology().routes["/", "shop", "odd"] = RoutingResult(reached, path, ("dead-end",), dead_letters)
    html = _page(viewer, "route", query="?exchange=shop&key=odd")
    assert all(name in html for name in ("fallback", "dead-end", "dlx-no-exchange", "dlx-unroutable"))


@pytest.mark.parametrize(
    "page", [("exchange", "/", "shop"), ("default-exchange", "/"), ("queue-publishers", "/", "orders")]
)
def test_publishers_are_listed(viewer: Client, shop: FakeCluster, page: tuple[str, ...]) -> None:
    rows = [
        Publisher(connection, "node1", "app", "/", "10.0.0.1", "shop", "till") for connection in ("c1", "")
    ]
    shop.clients().publishers = Publishers(Listing(rows, 2, ["node3"]), "A caveat.")
    html = _page(viewer, *page)
    assert all(text in html for text in ("till", "Closed connections", "through node3", "A caveat."))


def test_queue_is_bound_and_unbound_from_its_page(operator: Client, shop: FakeCluster) -> None:
    binding = Binding("/", "shop", ResourceKind.QUEUE, "graves", "late")
    _submit_dialog(operator, "queue-bind", "/", "graves", source="shop", routing_key="late")
    assert binding in shop.topology().all_bindings
    query = "?source=shop&routing_key=late"
    _submit_dialog(
        operator,
        "queue-unbind",
        "/",
        "graves",
        query=query,
        typed="graves",
        source="shop",
        routing_key="late",
    )
    assert binding not in shop.topology().all_bindings
