"""Watch a queue and an exchange in a browser, without consuming their messages."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import Page, expect

from tests.browser.clicks import at_most_clicks
from tests.browser.conftest import Console, sign_in
from tests.cluster.clients import channel_on

pytestmark = pytest.mark.slow


def publish(console: Console, *customers: str) -> None:
    with channel_on(console.cluster, "node2") as channel:
        channel.confirm_delivery()
        for customer in customers:
            channel.basic_publish("checkout", "order.created", json.dumps({"customer": customer}).encode())


def test_tail_a_queue_and_an_exchange(console: Console, page: Page) -> None:
    cluster = console.cluster
    with channel_on(cluster, "node1") as channel:
        channel.exchange_declare("checkout", "fanout")
        channel.queue_declare("watched", durable=True)
        channel.queue_bind("watched", "checkout")
    sign_in(page, console, "viewer")
    rows = page.locator("#tail-rows > details")
    status = page.locator("#tail-status")

    with at_most_clicks(page, 4):
        page.get_by_role("link", name="Queues", exact=True).first.click()
        page.get_by_role("link", name="watched", exact=True).click()
        page.get_by_role("link", name="Live tail").click()
        page.get_by_label("Search messages").fill("customer=c-42*")
        page.keyboard.press("Enter")
        page.wait_for_url("**/tail/?search=*")
        expect(status).to_contain_text("running")
        publish(console, "c-1", "c-42<b>", "c-2")
        expect(page.locator("#tail-unmatched")).to_have_text("2")
        rows.locator("> summary").click()
        expect(rows.locator("pre").first).to_contain_text('"customer": "c-42<b>"')

    publish(console, "c-421")
    expect(page.locator("#tail-waiting")).to_have_text("1")
    expect(rows).to_have_count(1)
    page.get_by_role("button", name="Resume view").click()
    expect(rows.first).to_contain_text("c-421")
    cluster.wait_for(lambda: cluster.queue("watched")["ready"] == 4, "no message was consumed")

    page.goto(f"{console.url}/clusters/local/topology/exchanges/of/~2F/checkout/")
    with at_most_clicks(page, 1):
        page.get_by_role("link", name="Live tail").click()
        expect(status).to_contain_text("running")
    for batch in range(1, 10):
        publish(console, *["c-1"] * 25)
        expect(page.locator("#tail-seen")).to_have_text(str(25 * batch))
    expect(rows).to_have_count(200)

    page.close()
    cluster.wait_for(
        lambda: not any(cluster.control.call("tails", {}, node=node) for node in cluster.names),
        "the tails end",
    )
