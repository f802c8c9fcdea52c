"""Common incident tasks in a browser: trace one message, and redrive one customer's dead letters."""

from __future__ import annotations

import json
from pathlib import Path

import pika
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.browser.worker import run_worker
from tests.cluster.clients import channel_on

ORDER_COUNT = 200
CUSTOMER_COUNT = 100
"""Orders are assigned to this many customers in rotation."""
COUNT_CLICKS_SCRIPT = """addEventListener("click", (event) => {
  if (event.detail) sessionStorage.clicks = 1 + Number(sessionStorage.clicks ?? 0);
}, true)"""
MAX_CLICKS = 4
"""The number of clicks allowed per task."""


def fill(console: Console) -> None:
    """Publish orders for many customers and reject them all."""
    with channel_on(console.cluster, "node1") as channel:
        channel.queue_declare("till.dead", durable=True)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "till.dead"}
        channel.queue_declare("till", durable=True, arguments=arguments)
        channel.confirm_delivery()
        for n in range(ORDER_COUNT):
            body = json.dumps({"order": 4000 + n, "customer": f"c-{n % CUSTOMER_COUNT}"})
            channel.basic_publish("", "till", body.encode(), pika.BasicProperties(message_id=f"m-{n}"))
        for method, _, _ in channel.consume("till"):
            channel.basic_reject(method.delivery_tag, requeue=False)
            if method.delivery_tag == ORDER_COUNT:
                break
        channel.cancel()
    console.cluster.wait_for(
        lambda: console.cluster.queue("till.dead")["ready"] == ORDER_COUNT, "all messages are dead-lettered"
    )


def test_find_a_message_and_redrive_one_customers_dead_letters(
    console: Console, page: Page, tmp_path: Path
) -> None:
    fill(console)
    sign_in(page, console, "operator")
    page.add_init_script(COUNT_CLICKS_SCRIPT)
    page.reload()

    def take_click_count() -> int:
        return int(
            page.evaluate(
                "() => { const n = sessionStorage.clicks ?? 0; sessionStorage.clicks = 0; return n }"
            )
        )

    take_click_count()
    page.locator("#global-search").fill("order=4123")
    page.get_by_role("link", name="Messages containing “order=4123”").click()
    rows = page.locator(".message-row")
    expect(rows.filter(has_text="till.dead")).to_contain_text("ready")
    expect(rows.filter(has_text="dead-lettered")).to_contain_text("c-23")
    assert take_click_count() <= MAX_CLICKS

    page.get_by_role("link", name="Dead letters", exact=True).first.click()
    page.get_by_role("link", name="till.dead", exact=True).click()
    page.get_by_label("Search messages").fill("customer=c-23")
    page.keyboard.press("Enter")
    expect(page.locator(".message-row")).to_have_count(ORDER_COUNT // CUSTOMER_COUNT)
    page.get_by_role("button", name="Redrive…").click()
    expect(page.locator("#plan")).to_contain_text(
        f"{ORDER_COUNT // CUSTOMER_COUNT} messages in till.dead will be returned to"
    )
    with run_worker(console, tmp_path):
        page.get_by_role("button", name="Redrive", exact=True).click()
        expect(page.locator("#operation")).to_contain_text(
            f"Redrove {ORDER_COUNT // CUSTOMER_COUNT} messages"
        )
        assert take_click_count() <= MAX_CLICKS

        page.goto(f"{console.url}/clusters/local/")
        page.get_by_role("link", name="Dead letters", exact=True).first.click()
        page.get_by_role("link", name="till.dead", exact=True).click()
        rows.first.get_by_role("link").press("Enter")
        page.get_by_role("button", name="Edit or redrive…").click()
        page.locator("[name=payload]").fill('{"customer": "c-23"}')
        page.get_by_role("button", name="Redrive", exact=True).click()
        expect(page.locator("#operation")).to_contain_text("Redrove 1 message")
    assert take_click_count() <= MAX_CLICKS
    messages = console.cluster.control.call("browse", {"name": "till", "count": ORDER_COUNT})["messages"]
    assert {json.loads(row["payload"])["customer"] for row in messages} == {"c-23"}
