"""MQTT sessions and retained messages in a real browser, on a real cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.cluster.harness import free_base_port
from tests.cluster.mqtt import connected

pytestmark = pytest.mark.slow


@pytest.fixture
def port(console: Console) -> Iterator[int]:
    """The MQTT port of node3. Its queues are deleted afterward, which removes the MQTT tabs."""
    cluster = console.cluster
    first_port = free_base_port(3)
    cluster.terminate("node3")
    cluster.start_node("node3", {"MQ_MQTT_PORT": str(first_port)})
    cluster.wait_until_complete()
    yield first_port + 2
    for queue in cluster.snapshot()["queues"]:
        if queue["name"].startswith("mqtt-"):
            cluster.control.call("delete_queue", {"name": queue["name"]})


def delete(page: Page) -> None:
    dialog = page.locator("#dialog")
    dialog.get_by_label("Reason").fill("retired")
    dialog.locator("[name=typed]").fill("delete")
    with page.expect_event("load"):
        dialog.get_by_role("button", name="Delete").click()


def test_inspect_and_delete_a_session_and_a_retained_message(console: Console, port: int, page: Page) -> None:
    dialog = page.locator("#dialog")
    row = page.get_by_role("row").filter(has_text="lamp/1")
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/mqtt/")
    with connected(port, "lamp/1", "home/#", will_topic="wills/lamp") as lamp:
        lamp.publish("home/v1.2", b"on", retain=True)
        row.get_by_role("link").click()
        expect(dialog).to_contain_text("wills/lamp")
        expect(dialog).to_contain_text("home/#")
        dialog.get_by_role("button", name="Delete").click()
        expect(dialog).to_contain_text("will be disconnected")
        delete(page)
    expect(row).to_have_count(0)

    page.get_by_role("link", name="Retained messages").click()
    page.get_by_role("link", name="home/v1.2").click()
    expect(dialog).to_contain_text("x-mqtt-retained-at")
    dialog.get_by_role("button", name="Close").click()
    page.get_by_role("button", name="Delete").click()
    expect(dialog).to_contain_text("home/v1.2")
    delete(page)
    expect(page.locator("#main")).to_contain_text("No retained messages")
