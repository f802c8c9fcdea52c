"""Browser test of a queue's lifecycle: declare, publish, peek, purge, transfer leadership and delete."""

from __future__ import annotations

import re

from playwright.sync_api import Page, expect

from tests.browser.conftest import PASSWORD, Console, sign_in

QUEUE = "tickets"


def confirm(page: Page, button: str, typed: str = "") -> None:
    """Fill in the dialog and submit it."""
    dialog = page.get_by_role("dialog")
    if typed:
        dialog.locator("[name=typed]").fill(typed)
    dialog.get_by_label("Reason").fill("a test")
    if (password_field := dialog.locator("[name=reauthentication_password]")).count():
        password_field.fill(PASSWORD)
    dialog.get_by_role("button", name=button, exact=True).click()


def test_queue_lifecycle_from_declare_to_delete(console: Console, page: Page) -> None:
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/queues/")
    page.get_by_role("button", name="Declare queue…").click()
    page.get_by_role("dialog").locator("[name=name]").fill(QUEUE)
    confirm(page, "Declare")
    expect(page.locator("#toasts")).to_contain_text(f"Declared queue {QUEUE}.")

    page.goto(f"{console.url}/clusters/local/queues/~2F/{QUEUE}/")
    for number in range(2):
        page.get_by_role("button", name="Publish…").click()
        page.get_by_role("dialog").locator("[name=payload]").fill(f'{{"ticket": {number}}}')
        confirm(page, "Publish")
        expect(page.locator("#toasts")).to_contain_text(f"Published and confirmed by {QUEUE}.")
    expect(page.locator("#queue-messages")).to_have_text("2")

    page.get_by_role("link", name="Messages", exact=True).click()
    rows = page.locator(".message-row")
    expect(rows).to_have_count(2)
    rows.first.get_by_role("link").click()
    expect(page.locator(".message")).to_contain_text('"ticket": 1')
    page.get_by_role("link", name="Clients", exact=True).click()
    expect(page.locator("#diagnosis")).to_contain_text("has messages but no consumers")
    page.get_by_role("link", name="Bindings and settings").click()
    expect(page.locator("#queue-bindings")).to_contain_text("(default)")

    page.locator("#sidebar").get_by_role("link", name="Queues").click()
    page.get_by_role("link", name="Lag", exact=True).first.click()
    expect(page.locator("#lag-rows")).to_contain_text(QUEUE)
    page.get_by_role("link", name=QUEUE, exact=True).click()

    page.get_by_role("button", name="More").click()
    page.locator("#more-actions").get_by_text("Purge…").click()
    expect(page.get_by_role("dialog")).to_contain_text(
        re.compile(r"2 ready messages \(.+\) in tickets will be discarded")
    )
    confirm(page, "Purge", QUEUE)
    expect(page.locator("#toasts")).to_contain_text("Discarded 2 messages.")
    expect(page.locator("#queue-messages")).to_have_text("0")

    page.goto(f"{console.url}/clusters/local/queues/?q={QUEUE}")
    page.locator("[data-pick]").check()
    page.get_by_role("button", name="Transfer leadership…").click()
    confirm(page, "Transfer leadership")
    expect(page.locator("#toasts")).to_contain_text("Transferred leadership of 1 queue.")
    page.goto(f"{console.url}/clusters/local/queues/?q={QUEUE}")
    page.locator("[data-pick]").check()
    page.get_by_role("button", name="Delete…").click()
    confirm(page, "Delete", QUEUE)
    expect(page.locator("#toasts")).to_contain_text("Deleted 1 queue")
    page.goto(f"{console.url}/clusters/local/queues/?q={QUEUE}")
    expect(page.locator("#no-queues")).to_be_visible()
