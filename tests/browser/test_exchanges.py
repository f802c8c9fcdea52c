"""Operator jobs on exchanges and publishers, with their click counts."""

from __future__ import annotations

from collections.abc import Iterator

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel
from playwright.sync_api import Page, expect

from tests.browser.clicks import at_most_clicks
from tests.browser.conftest import PASSWORD, TIMEOUT_MS, Console, sign_in

pytestmark = pytest.mark.slow


@pytest.fixture
def channel(console: Console) -> Iterator[BlockingChannel]:
    """Yield a channel of the client ``checkout``. The exchange ``sales`` routes ``paid`` to ``receipts``."""
    parameters = pika.ConnectionParameters(
        "127.0.0.1", console.cluster.config.nodes[0].amqp, client_properties={"connection_name": "checkout"}
    )
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare("sales")
        channel.queue_declare("receipts", durable=True)
        channel.queue_bind("receipts", "sales", "paid")
        yield channel
        channel.queue_delete("receipts")
        channel.exchange_delete("sales")


def open_exchanges(page: Page) -> None:
    page.get_by_role("link", name="Topology").first.click()
    page.get_by_role("link", name="Exchanges").first.click()


def test_find_the_publisher_of_unroutable_messages(
    console: Console, page: Page, channel: BlockingChannel
) -> None:
    for key in ("paid", "payed", "payed"):
        channel.basic_publish("sales", key, b"")
    sign_in(page, console, "viewer")
    with at_most_clicks(page, 3):
        open_exchanges(page)
        page.get_by_role("link", name="sales").click()
        expect(page.locator("#exchange-dropped")).to_have_text("2", timeout=TIMEOUT_MS)
        expect(page.locator("#publishers")).to_contain_text("checkout")
    expect(page.get_by_role("button", name="Publish")).to_have_count(0)


def test_publish_to_an_exchange(console: Console, page: Page, channel: BlockingChannel) -> None:
    sign_in(page, console, "operator")
    dialog = page.locator("#dialog")
    with at_most_clicks(page, 4):
        open_exchanges(page)
        page.get_by_role("button", name="Publish a message to sales").click()
        dialog.get_by_label("Routing key").fill("paid")
        dialog.get_by_label("Body").fill("hello")
        dialog.get_by_role("button", name="Publish").click()
        expect(page.get_by_text("Published and confirmed by receipts")).to_be_visible(timeout=TIMEOUT_MS)
    assert channel.basic_get("receipts", auto_ack=True)[2] == b"hello"


def test_find_the_publishers_of_a_queue(console: Console, page: Page, channel: BlockingChannel) -> None:
    channel.basic_publish("sales", "paid", b"")
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/queues/~2F/receipts/")
    with at_most_clicks(page, 1):
        page.get_by_role("link", name="Clients", exact=True).click()
        expect(page.get_by_role("row", name="checkout")).to_contain_text("sales", timeout=TIMEOUT_MS)
    for _ in range(6):
        channel.basic_publish("sales", "paid", b"")
    expect(page.locator("#publishers").get_by_role("cell", name="7", exact=True)).to_be_visible()


def test_bind_and_unbind_a_queue(console: Console, page: Page, channel: BlockingChannel) -> None:
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/queues/~2F/receipts/")
    dialog = page.locator("#dialog")
    bindings = page.locator("#queue-bindings")
    with at_most_clicks(page, 3):
        page.get_by_role("link", name="Bindings and settings").click()
        page.get_by_role("button", name="Bind…").click()
        # The plan appears once there is an exchange, so in this order it already covers the routing key.
        dialog.get_by_label("Routing key").fill("refund.*")
        dialog.get_by_label("From exchange").fill("amq.topic")
        expect(dialog).to_contain_text("will also be routed to receipts", timeout=TIMEOUT_MS)
        dialog.get_by_role("button", name="Bind").click()
        expect(bindings).to_contain_text("refund.*", timeout=TIMEOUT_MS)
    with at_most_clicks(page, 2):
        page.get_by_role("button", name="Unbind amq.topic").click()
        dialog.get_by_label("Type receipts").fill("receipts")
        dialog.get_by_label("Reason").fill("no refunds")
        if dialog.get_by_label("Password").count():
            dialog.get_by_label("Password").fill(PASSWORD)
        dialog.get_by_role("button", name="Unbind").click()
        expect(bindings).not_to_contain_text("refund.*", timeout=TIMEOUT_MS)
