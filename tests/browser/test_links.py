"""Shovels in a real browser, on a real cluster."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Locator, Page, expect

from tests.browser.conftest import Console, sign_in

pytestmark = pytest.mark.slow


def select_action(row: Locator, name: str) -> None:
    """Open the row's menu, and select an entry after a live update has arrived."""
    row.get_by_role("button", name="Actions").click()
    update = row.page.locator("#links").evaluate("links => links.outerHTML")
    update = re.sub(r' style="[^"]*"', "", update)  # The Content Security Policy blocks inline styles.
    row.page.evaluate("html => htmx.swap('#links', html, {swapStyle: 'none'})", update)
    entry = row.get_by_role("link", name=name)
    entry.hover()
    row.page.evaluate("new Promise(resolve => setTimeout(resolve))")  # Rows are reordered in a timer.
    entry.click()


def test_create_edit_and_delete_a_shovel(console: Console, page: Page) -> None:
    address = f"127.0.0.1:{console.cluster.config.nodes[0].amqp}"
    dialog = page.locator("#dialog")
    plan = page.locator("#planned")
    row = page.get_by_role("row").filter(has_text="ferry")
    sign_in(page, console, "admin")
    page.goto(f"{console.url}/clusters/local/shovels/")

    page.get_by_role("button", name="New shovel").click()
    dialog.get_by_label("Name", exact=True).fill("ferry")
    dialog.get_by_label("Test the connection").check()
    dialog.get_by_label("Destination URI").fill(f"amqp://guest:canary@{address}")
    dialog.get_by_label("Source queue").fill("pier")
    dialog.get_by_label("Destination queue").fill("island")
    expect(plan).to_contain_text("dest-queue: island")
    dialog.get_by_role("button", name="Save").click()
    expect(dialog).to_contain_text("The connection test failed")
    expect(dialog.get_by_label("Destination URI")).to_have_value(f"amqp://guest:canary@{address}")
    assert "canary" not in page.content()
    dialog.get_by_label("Destination URI").fill(f"amqp://guest:guest@{address}/%2F")
    expect(plan).to_contain_text(f"{address}/%2F")
    with page.expect_event("load"):
        dialog.get_by_role("button", name="Save").click()
    expect(row.locator(".good")).to_contain_text("running")

    select_action(row, "Edit")
    dialog.get_by_label("Destination queue").fill("harbor")
    expect(plan).to_contain_text("dest-queue: harbor")
    with page.expect_event("load"):
        dialog.get_by_role("button", name="Save").click()
    expect(row).to_contain_text("harbor")
    expect(row.locator(".good")).to_contain_text("running")

    select_action(row, "Delete")
    dialog.get_by_label("Type ferry").fill("ferry")
    dialog.get_by_label("Reason").fill("a test")
    dialog.get_by_role("button", name="Delete link").click()
    expect(page.locator("#links")).to_contain_text("This cluster has no shovels")
