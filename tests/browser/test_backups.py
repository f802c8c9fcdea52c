"""A browser test that creates and restores a backup on a real cluster."""

from __future__ import annotations

import re

from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.cluster.clients import channel_on

RUN_WORKER_SCRIPT = (
    "from brokers.framework.operations import worker\n"
    "for pk in worker.unclaimed_operations():\n"
    "    while worker.run_slice(pk): pass"
)


def test_back_up_and_restore(console: Console, page: Page) -> None:
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("saved", durable=True)
        for number in range(20):
            channel.basic_publish("", "saved", b"%d" % number)
    sign_in(page, console, "operator")
    page.get_by_role("link", name="Recovery", exact=True).click()
    page.get_by_role("link", name="Back up now").click()
    page.get_by_label("Reason").fill("a test")
    page.get_by_role("button", name="Back up", exact=True).click()
    page.wait_for_url("**/operations/*/")
    expect(page.get_by_role("heading", name="Backup: the whole cluster")).to_be_visible()
    console.run_code(RUN_WORKER_SCRIPT)
    expect(page.locator("#operation")).to_contain_text("messages from")  # pushed over the WebSocket

    page.get_by_role("link", name="Recovery", exact=True).click()
    page.get_by_role("link", name="Backups", exact=True).click()
    expect(page.locator("#backup-point")).to_contain_text("same machine as node1, node2, node3")
    page.locator("#backup-point").get_by_role("link", name="Recovery readiness").click()
    expect(page.locator(".findings")).to_contain_text("backup would be lost in the same failure")
    expect(page.locator("#scenario-purge")).to_contain_text("replay the history")
    page.get_by_role("link", name="Backups", exact=True).click()
    page.locator("#backup-rows tbody a").first.click()
    expect(page.locator("#backup")).to_contain_text("saved")
    page.get_by_role("link", name="Restore", exact=True).click()
    expect(page.get_by_role("radio", name="selected queues")).to_be_checked()
    page.locator("label.choice", has_text=re.compile(r"^\s*saved")).get_by_role("checkbox").check()
    page.get_by_label("Queue name prefix").fill("copy.")
    page.get_by_label("Rename objects").fill("queue / saved kept")
    expect(page.locator("main")).to_contain_text("Queue saved will be restored as kept")
    page.get_by_label("Rename objects").fill("")
    expect(page.locator("main")).to_contain_text("20 messages")
    page.get_by_label("to confirm").fill("wrong")
    expect(page.get_by_role("button", name="Restore", exact=True)).to_be_disabled()
    name = page.locator("[name=typed]").get_attribute("data-confirm-text")
    expect(page.get_by_role("textbox", name="Reason (required")).to_have_attribute("required", "")
    page.get_by_label("to confirm").fill(name or "")
    page.get_by_label("Reason").fill(" ")
    page.get_by_role("button", name="Restore", exact=True).click()
    expect(page.locator("main")).to_contain_text("Enter a reason")
    expect(page.locator(".operation-form")).to_have_count(1)
    expect(page.get_by_role("heading", level=1)).to_contain_text("Restore")
    page.get_by_label("Reason").fill("a test")
    page.get_by_role("button", name="Restore", exact=True).click()
    page.wait_for_url("**/operations/*/")
    console.run_code(RUN_WORKER_SCRIPT)
    expect(page.locator("#operation")).to_contain_text("Restored 20 messages")
    assert console.cluster.queue("copy.saved")["messages"] == 20
