"""Browser tests that drain and undrain a node and view replicas on a real cluster."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.browser.traffic import declare

RUN_WORKER_SCRIPT = (
    "from brokers.models import Operation\n"
    "from brokers.framework.operations import worker\n"
    "for operation in Operation.objects.filter(kind='drain', state='confirmed'):\n"
    "    worker.run_slice(operation.pk, 60)"
)


def test_drain_and_undrain_a_node(console: Console, page: Page) -> None:
    cluster = console.cluster
    declare(cluster.node("node1").amqp, "placed")
    sign_in(page, console, "operator")
    page.get_by_role("link", name="Nodes", exact=True).click()
    page.locator("#node-rows").get_by_role("link", name="node2", exact=True).click()
    expect(page.locator("#node-usage")).to_contain_text("File descriptors")
    expect(page.get_by_role("button", name="Return to service…")).to_be_hidden()
    page.get_by_role("button", name="Drain…").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.locator("#plan")).to_contain_text("until it is returned to service")
    dialog.get_by_label("Reason").fill("new memory")
    dialog.get_by_role("button", name="Drain", exact=True).click()
    page.wait_for_url("**/operations/*/")
    expect(page.get_by_role("heading", name="Drain: node2")).to_be_visible()
    console.run_code(RUN_WORKER_SCRIPT)
    # pushed over the WebSocket
    expect(page.locator("#operation")).to_contain_text("Drained node2")

    page.get_by_role("link", name="Overview", exact=True).click()
    expect(page.locator("#health-summary")).to_contain_text("node2 is drained for maintenance")
    page.locator("#health-summary").get_by_role("button", name="Return to service…").click()
    dialog.get_by_role("button", name="Return to service", exact=True).click()
    expect(page.locator("#toasts")).to_contain_text("Returned node2 to service")
    expect(page.locator("#node-state")).to_contain_text("running")
    expect(page.get_by_role("button", name="Return to service…")).to_be_hidden()
    expect(page.locator("#node-operations")).to_contain_text("Return to service: node2")

    page.get_by_role("link", name="Nodes", exact=True).first.click()
    page.get_by_role("link", name="Replicas", exact=True).click()
    page.get_by_role("searchbox", name="Search by name").fill("placed")
    expect(page.locator("#matrix tbody tr")).to_have_count(1)
    expect(page.locator("#matrix .leads")).to_have_count(1)
    page.get_by_role("button", name="Edit the replicas of placed").click()
    dialog.get_by_role("link", name="Remove the replica on node1").click()
    expect(dialog.locator("#plan")).to_contain_text("two replicas tolerates no failures")
    expect(dialog.get_by_label("Type placed to confirm")).to_be_visible()
