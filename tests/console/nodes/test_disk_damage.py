"""Damaged disks are visible on the pages and in the metrics, and a fenced queue can be salvaged."""

from __future__ import annotations

from dataclasses import replace

import pytest
from django.test import Client
from django.urls import reverse

from brokers.models import Cluster, Operation
from brokers.text.formatting import percent
from monitoring.alerts.rules.condition import is_known
from monitoring.alerts.rules.grouping import GroupMember, find_causes
from monitoring.timeseries.live import node_values
from tests.console.dialogs import confirm, risk_values
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.nodes import DAMAGE
from tests.console.nodes.test_operations import plan, run_operation
from tests.plans import refusal_of

pytestmark = pytest.mark.slow

ORDERS = {"vhost": "/", "name": "orders"}
QUEUE_URL = reverse("queue", args=("local", "/", "orders"))


@pytest.fixture
def damaged(row: Cluster, fake: FakeCluster) -> FakeCluster:
    fake.put(
        queue("orders", leader=None, state="fenced", fault=DAMAGE.description, group=7),
        node(1, damaged_records=1, damage_totals={"found": 1}, data_loss={"7": DAMAGE.description}),
        node(2, damaged_records=0, damage_totals={"found": 2, "repaired": 2}, scan_progress=0.42),
    )
    fake.node_control().damage["/", "orders"] = DAMAGE
    return fake


def test_nodes_page_shows_loss_repairs_and_progress(damaged: FakeCluster, operator: Client) -> None:
    html = operator.get("/clusters/local/nodes/").content.decode()
    assert f"Data loss on node1: {DAMAGE.description}" in html
    assert "node2 has found damaged records" in html
    assert percent(0.42) in html
    assert "nodes/node2/scan/" in html


def test_alert_metrics_distinguish_loss_from_repaired_damage(damaged: FakeCluster) -> None:
    values = [node_values(damaged.nodes[number]) for number in (1, 2)]
    assert [(value["data_loss"], value["damage_found"]) for value in values] == [(1, 1), (0, 2)]


def test_loss_of_the_metadata_fires_its_own_alert_although_the_node_is_not_running() -> None:
    values = node_values(node(1, state="starting", data_loss={"0": "the metadata is lost"}))
    assert values["data_loss"] == 1
    assert is_known("node", values, "data_loss")
    assert not is_known("node", node_values(node(1, state="down")), "data_loss")
    down = GroupMember(1, "node", "node1", "up")
    loss = GroupMember(2, "node", "node1", "data_loss")
    assert not find_causes([down, loss], 0)


def test_queue_page_lists_the_lost_messages(damaged: FakeCluster, operator: Client) -> None:
    html = operator.get(QUEUE_URL).content.decode()
    assert "41-43" in html
    assert "Salvage queue…" in html
    assert "Upgrade the nodes" not in html


def test_queue_fenced_by_an_internal_error_offers_no_salvage(damaged: FakeCluster, operator: Client) -> None:
    damaged.put(node(1))
    assert "Salvage queue…" not in operator.get(QUEUE_URL).content.decode()


def test_salvage_requires_accepting_the_loss(row: Cluster, damaged: FakeCluster) -> None:
    assert "--accept-risk loss" in refusal_of(plan("salvage-queue", row, **ORDERS))
    operation = run_operation("salvage-queue", row, **ORDERS, accept_risks=["loss"])
    assert operation.state == "done"
    assert operation.step == "Salvaged 197 messages and lost 3 messages."


def test_salvage_plan_records_when_the_lost_messages_were_published(
    row: Cluster, damaged: FakeCluster
) -> None:
    assert (
        "41-43. It was published at 2023-11-14 22:13:20 UTC."
        in plan("salvage-queue", row, **ORDERS).lines[-1]
    )
    damaged.node_control().damage["/", "orders"] = replace(DAMAGE, lost_messages=500)
    assert "Only the first 1 lost" in plan("salvage-queue", row, **ORDERS).warnings[0]


def test_salvage_waits_for_unreachable_nodes_unless_forced(row: Cluster, damaged: FakeCluster) -> None:
    damaged.node_control().damage["/", "orders"] = replace(DAMAGE, unreachable=("node3",))
    params = {**ORDERS, "accept_risks": ["loss"]}
    assert "intact copy: node3" in refusal_of(plan("salvage-queue", row, **params))
    assert run_operation("salvage-queue", row, **params, force=True).state == "done"


def test_salvage_fails_if_the_queue_stays_fenced(
    row: Cluster, damaged: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(damaged, "put", lambda *rows: None)
    assert "still unavailable" in run_operation("salvage-queue", row, **ORDERS, accept_risks=["loss"]).error


def test_salvage_dialog_asks_for_duplicates_if_the_loss_is_unknown(
    damaged: FakeCluster, operator: Client
) -> None:
    damaged.node_control().damage["/", "orders"] = replace(DAMAGE, is_exact=False)
    dialog = operator.get(f"{QUEUE_URL}salvage/").content.decode()
    assert "at least 3" in dialog
    risks = risk_values(dialog)
    assert [risk.partition(":")[0] for risk in risks] == ["loss", "duplication"]
    confirm(operator, f"{QUEUE_URL}salvage/", {"accept_risks": risks[:1]})
    assert not Operation.objects.exists()


def test_scan_starts_only_on_a_running_node(row: Cluster, fake: FakeCluster) -> None:
    fake.put(node(3, state="down"))
    assert "not running" in refusal_of(plan("scan-disk", row, node="node3"))
    assert run_operation("scan-disk", row, node="node1").state == "done"


def test_scan_dialog_returns_to_the_page_that_shows_the_progress(fake: FakeCluster, operator: Client) -> None:
    response = confirm(operator, "/clusters/local/nodes/node1/scan/", {})
    assert response["Location"] == "/clusters/local/nodes/"
