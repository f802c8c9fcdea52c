"""Browser tests of settings, bulk operations and the audit log on a real cluster."""

from __future__ import annotations

import pika
import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow


def test_created_broker_user_can_connect_and_is_audited(console: Console, page: Page) -> None:
    sign_in(page, console, "admin")
    base = console.url + "/clusters/local"

    page.goto(base + "/settings/vhosts/")
    page.get_by_role("button", name="Add virtual host").click()
    page.fill('#dialog input[name="vhost"]', "shop")
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#vhosts")).to_contain_text("shop")

    page.goto(base + "/settings/users/")
    page.get_by_role("button", name="Add broker user").click()
    page.fill('#dialog input[name="user"]', "till")
    page.fill('#dialog input[name="password"]', "a till's password")
    page.get_by_role("button", name="Save").click()
    page.locator("#broker-users").get_by_role("link", name="till").click()
    page.get_by_role("button", name="Set permissions").click()
    page.select_option('#dialog select[name="vhost"]', "shop")
    page.get_by_role("button", name="Set permission", exact=True).click()
    expect(page.locator("#broker-user")).to_contain_text("shop")

    port = console.cluster.config.nodes[0].amqp
    credentials = pika.PlainCredentials("till", "a till's password")
    pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", port, "shop", credentials, socket_timeout=WAIT_TIMEOUT_S)
    ).close()

    page.goto(base + "/operations/?kind=set-permission")
    expect(page.locator("#event-rows")).to_contain_text("till in shop")
    page.goto(base + "/audit/?q=till")
    expect(page.locator("#health-summary")).to_contain_text("none changed or missing")
    expect(page.locator("#audit-rows")).to_contain_text("till")


def test_plan_updates_as_the_form_changes(console: Console, page: Page) -> None:
    sign_in(page, console, "admin")
    page.goto(console.url + "/clusters/local/settings/retention/")
    page.get_by_role("button", name="Edit").click()
    planned = page.locator("#planned")
    save = page.get_by_role("button", name="Save")
    expect(planned).to_contain_text("Nothing will change.")
    page.fill('#dialog input[name="events"]', "30")
    expect(planned).to_contain_text("90 d → 30 d")
    expect(save).to_be_disabled()
    expect(page.locator('#dialog input[name="events"]')).to_be_focused()
    page.fill('#dialog input[name="typed"]', "delete")
    page.fill('#dialog input[name="reason"]', "the disk is full")
    # With the original value nothing is deleted, so no typed confirmation is required.
    page.fill('#dialog input[name="events"]', "90")
    expect(page.locator('#dialog input[name="typed"]')).to_have_count(0)
    page.select_option('#dialog select[name="samples_1s-unit"]', "hours")
    page.fill('#dialog input[name="samples_1s"]', "2")
    expect(planned).to_contain_text("1 h → 2 h")
    save.click()
    expect(page.locator("#retention")).to_contain_text("2 h")


def test_bulk_delete_applies_to_all_matching_queues(console: Console, page: Page) -> None:
    port = console.cluster.config.nodes[0].amqp
    connection = pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", port, socket_timeout=WAIT_TIMEOUT_S)
    )
    channel = connection.channel()
    for number in range(53):
        channel.queue_declare(f"bulk-{number:02}", durable=True)
        channel.basic_publish("", f"bulk-{number:02}", b"body")
    connection.close()
    sign_in(page, console, "operator")
    page.goto(console.url + "/clusters/local/queues/?q=bulk")
    expect(page.locator("#row-count")).to_contain_text("53")
    page.locator("[data-pick-all]").check()
    page.get_by_label("Select matching queues on all pages").check()
    page.locator(".bulk").get_by_role("button", name="Delete").click()
    expect(page.locator("#dialog")).to_contain_text("53 queues")
    page.fill('#dialog input[name="typed"]', "53 queues")
    page.fill('#dialog input[name="reason"]', "made by a test")
    page.locator("#dialog").get_by_role("button", name="Delete").click()
    expect(page.locator("#toasts")).to_contain_text("Deleted 53 queues")
