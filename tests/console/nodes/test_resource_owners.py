"""The largest owners and blocked publishers on pages, in alerts and in metrics, and the limit ``max-bytes``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from django.test import Client
from django.urls import reverse

from brokers.adapters.interfaces.administration import VHost
from brokers.adapters.rabbitmq.unsupported import UNSUPPORTED_REASONS
from brokers.domain.counts import Count
from brokers.domain.health import Health, Link
from brokers.domain.types import ResourceOwner, Restriction
from brokers.features.moves.planning import byte_limit_refusal
from brokers.framework.live.state import State
from brokers.framework.permissions.permission_scope import Scope
from brokers.framework.ui.form_values import format_exact_size, parse_size
from brokers.models import Cluster
from monitoring.models import Alert
from mqconsole.api.views import NodeDetail
from tests.console.alerts.test_evaluation import Clock
from tests.console.clusters.test_health import firing_after_a_while, page
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.nodes.test_operations import plan
from tests.plans import refusal_of

pytestmark = pytest.mark.slow

MIB = 1 << 20
ORDERS = ResourceOwner("queue", "shop", "orders", 90 * MIB)
OWNERS = (
    ORDERS,
    ResourceOwner("connection", "shop", "10.0.0.7:5000", 20 * MIB, "1-7"),
    ResourceOwner("link", "shop", "far", 10 * MIB),
    ResourceOwner("topology", "crm", "", 2 * MIB),
    ResourceOwner("connections", "", "", MIB),
)
RESTRICTIONS = (Restriction("shop", "orders", "memory"), Restriction("crm", "", "max-bytes"))
SET_VHOST_URL = reverse("vhost-set", args=("local",))


@pytest.fixture
def admin(row: Cluster, login_as: Callable[[str], Client]) -> Client:
    return login_as("admin")


@pytest.fixture
def busy(row: Cluster, fake: FakeCluster) -> FakeCluster:
    fake.put(
        *(
            queue(name, vhost=vhost)
            for vhost, name in (("shop", "orders"), ("shop", "small"), ("crm", "leads"))
        ),
        node(
            1,
            memory_owners=OWNERS,
            disk_owners=(replace(ORDERS, bytes=70 * MIB),),
            restrictions=RESTRICTIONS,
            memory_by_vhost={"shop": 120 * MIB, "": MIB},
            stored_by_vhost={"crm": 3 * MIB},
            totals={**node(1).totals, "evictions": 4},
        ),
        node(
            2,
            disk_owners=(replace(ORDERS, bytes=60 * MIB),),
            stored_by_vhost={"crm": MIB},
            restrictions=RESTRICTIONS[1:],
        ),
    )
    fake.health_report = Health(federation_links=(Link("shop", "far", "queue", "running"),))
    fake.administration().all_vhosts["crm"] = VHost("crm", limits={"max-bytes": 4 * MIB})
    return fake


@pytest.mark.parametrize("path", ["nodes/", "nodes/node1/"])
def test_nodes_pages_name_the_owners_with_their_actions(busy: FakeCluster, admin: Client, path: str) -> None:
    html = page(admin, path)
    for text in (
        "queue shop: orders",
        "90.0 MiB",
        "70.0 MiB",
        "topology of virtual host crm",
        "clients that have not logged in",
    ):
        assert text in html
    for url in (
        "shop/orders/purge/",
        "of/1-7/close/",
        "far/pause/?component=federation-upstream",
        "set/?vhost=crm",
    ):
        assert url in html
    assert "60.0 MiB" not in html
    assert html.count("Publishers in virtual host crm are blocked") == 1


def test_only_the_affected_queues_report_blocked_publishers(busy: FakeCluster, viewer: Client) -> None:
    assert "Cluster is healthy" not in page(viewer)
    assert "Publishers of queue shop: orders are blocked" in page(viewer, "queues/shop/orders/")
    assert "Publishers in virtual host crm are blocked" in page(viewer, "queues/crm/leads/")
    assert "are blocked" not in page(viewer, "queues/shop/small/")


@pytest.mark.parametrize(
    ("pattern", "visible"),
    [(("shop", "*"), RESTRICTIONS[:1]), (("shop", "small"), ()), (("crm", "leads"), RESTRICTIONS[1:])],
)
def test_scoped_state_has_no_names_outside_the_scope(
    busy: FakeCluster, pattern: tuple[str, str], visible: tuple[Restriction, ...]
) -> None:
    state = State()
    state.apply(busy.snapshot())
    scoped = state.scoped_to(Scope(frozenset({pattern}))).nodes["node1"]
    assert scoped.restrictions == visible
    assert not any(name in repr(replace(scoped, restrictions=())) for name in ("shop", "crm"))


def test_restrictions_fire_one_alert_that_names_them(busy: FakeCluster) -> None:
    assert firing_after_a_while(Clock()) == ["publishers-blocked"]
    assert Alert.objects.get().text == (
        "The publishers of 2 queues or virtual hosts are blocked. "
        "Affected: crm (max-bytes), shop: orders (memory)."
    )


@pytest.mark.parametrize(
    "fields",
    [
        {"memory": 100, "memory_limit": 100, "memory_owners": OWNERS},
        {"disk_free": 100, "disk_limit": 100, "disk_owners": OWNERS},
    ],
)
def test_watermark_alerts_follow_the_largest_owners_until_they_resolve(
    fake: FakeCluster, operator: Client, fields: dict[str, object]
) -> None:
    clock = Clock()
    fake.put(node(1, **fields))
    firing_after_a_while(clock)
    alert = Alert.objects.get(rule__slug__endswith="-watermark")
    assert "Largest owners: queue shop: orders (90.0 MiB), connection" in alert.text
    assert alert.text.endswith("Consume or purge the queue, or limit its length.")
    assert "shop/orders/purge/" in operator.get(reverse("alert", args=("local", alert.pk))).content.decode()

    fake.put(node(1, **{name: OWNERS[2:] if value is OWNERS else value for name, value in fields.items()}))
    firing_after_a_while(clock)
    healthy = {"memory": 1, "memory_limit": 100, "disk_free": 900, "disk_limit": 100}
    fake.put(node(1, **healthy, memory_owners=OWNERS[4:], disk_owners=OWNERS[4:]))
    firing_after_a_while(clock)
    alert.refresh_from_db()
    assert alert.resolved is not None
    assert "Largest owners: link shop: far (10.0 MiB)" in alert.text


def test_owners_are_exported(busy: FakeCluster, viewer: Client) -> None:
    assert "orders" in viewer.get("/clusters/local/nodes/?format=csv").getvalue().decode()
    detail = NodeDetail.model_validate(busy.nodes[1]).model_dump(mode="json")
    assert detail["restrictions"][1] == {"vhost": "crm", "queue": "", "resource": "max-bytes"}


def test_metrics_by_virtual_host(busy: FakeCluster, viewer: Client) -> None:
    metrics = viewer.get("/metrics").content.decode()
    for name, vhost, value in (
        ("memory_bytes", "", MIB),
        ("stored_bytes", "crm", 3 * MIB),
        ("restrictions", "shop", 1),
    ):
        series = f'mqconsole_vhost_{name}{{cluster="local",node="node1",vhost="{vhost}"}} '
        assert float(metrics.partition(series)[2].split()[0]) == value
    assert 'mqconsole_node_evictions_total{cluster="local",node="node1"} 4.0' in metrics


def test_max_bytes_is_shown_and_changed_only_when_edited(busy: FakeCluster, admin: Client) -> None:
    assert "4.0 MiB of 4.0 MiB" in page(admin, "settings/vhosts/")
    assert 'value="4 MiB"' in page(admin, "settings/vhosts/set/?vhost=crm")
    form = {"vhost": "crm", "description": "", "initial-max-bytes": "1"}
    vhosts = busy.administration().all_vhosts
    admin.post(SET_VHOST_URL, {**form, "max-bytes": "1", "max-queues": "5"})
    assert vhosts["crm"].limits == {"max-bytes": 4 * MIB, "max-queues": 5}
    admin.post(SET_VHOST_URL, {**form, "max-bytes": "2 GiB"})
    assert vhosts["crm"].limits == {"max-bytes": 2 << 30, "max-queues": 5}
    admin.post(SET_VHOST_URL, {**form, "max-bytes": ""})
    assert vhosts["crm"].limits == {"max-queues": 5}


def test_plans_compare_max_bytes_with_the_usage(busy: FakeCluster, row: Cluster) -> None:
    assert (
        "already stores 4.0 MiB" in plan("set-vhost", row, vhost="crm", limits={"max-bytes": MIB}).warnings[0]
    )
    assert not plan("set-vhost", row, vhost="crm", limits={"max-bytes": 5 * MIB}).warnings
    assert "needs 5.0 MiB" in str(byte_limit_refusal(busy, "crm", lambda: Count.exact(MIB)))
    assert not byte_limit_refusal(busy, "/", lambda: Count.exact(MIB))


def test_max_bytes_is_not_offered_for_rabbitmq(
    busy: FakeCluster, row: Cluster, admin: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(busy), "unsupported_capabilities", UNSUPPORTED_REASONS)
    assert 'name="max-bytes"' not in page(admin, "settings/vhosts/set/?vhost=crm")
    assert "RabbitMQ has no" in refusal_of(plan("set-vhost", row, vhost="crm", limits={"max-bytes": MIB}))


@pytest.mark.parametrize("value", [None, 0, 1, 1025, 3 * MIB, 1 << 50])
def test_sizes_survive_the_form(value: int | None) -> None:
    assert parse_size(format_exact_size(value)) == value


@pytest.mark.parametrize("text", ["-1", "1.5 GiB", "1 GB", "GiB", "9999999 TiB"])
def test_invalid_sizes_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="whole number"):
        parse_size(text)
