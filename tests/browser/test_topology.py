"""Topology and connections in a real browser, on a real cluster."""

from __future__ import annotations

import pika
import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import PASSWORD, TIMEOUT_MS, Console, sign_in

pytestmark = pytest.mark.slow


def test_declare_bind_test_routing_and_close_connection(console: Console, page: Page) -> None:
    port = console.cluster.config.nodes[0].amqp
    client = pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", port, client_properties={"connection_name": "travelling"})
    )
    client.channel().queue_declare("journeys", durable=True)
    sign_in(page, console, "operator")
    base = f"{console.url}/clusters/local"

    page.goto(f"{base}/topology/exchanges/")
    page.get_by_role("button", name="Declare exchange").click()
    dialog = page.locator("#dialog")
    dialog.get_by_label("Name").fill("stations")
    dialog.get_by_role("button", name="Declare").click()
    expect(dialog).to_contain_text("Exchange stations of type direct will be declared")
    dialog.get_by_role("button", name="Declare").click()
    page.get_by_role("link", name="stations").click()

    page.get_by_role("button", name="Bind").click()
    dialog.get_by_label("Destination name").fill("journeys")
    dialog.get_by_label("Routing key").fill("north")
    dialog.get_by_role("button", name="Bind").click()
    expect(dialog).to_contain_text("will also be routed to journeys")
    dialog.get_by_role("button", name="Bind").click()
    expect(page.locator("#exchange")).to_contain_text("north")

    page.get_by_role("link", name="Test routing key").click()
    page.get_by_label("Routing key").fill("north")
    page.get_by_role("button", name="Test route").click()
    expect(page.locator("#routed")).to_contain_text("The message is routed to 1 queue")
    expect(page.locator("#graph .edge.taken")).to_have_count(1)

    page.goto(f"{base}/connections/")
    page.get_by_role("link", name="travelling").click()
    page.get_by_role("button", name="Close").click()
    dialog.get_by_label("Type close").fill("close")
    dialog.get_by_label("Reason").fill("a test")
    if dialog.get_by_label("Password").count():
        dialog.get_by_label("Password").fill(PASSWORD)
    dialog.get_by_role("button", name="Close connection").click()
    page.wait_for_url(f"{base}/connections/")
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="a test"):
        client.process_data_events(time_limit=30)
    expect(page.get_by_role("link", name="travelling")).to_have_count(0, timeout=TIMEOUT_MS)
