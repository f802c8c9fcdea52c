"""Operator jobs, with their clicks counted from the overview: restore, import, move, and alert to a webhook."""

from __future__ import annotations

import json
import re
from decimal import Decimal
from pathlib import Path
from typing import Final

import pika
import pytest
from playwright.sync_api import Page, expect

from tests.browser.clicks import at_most_clicks
from tests.browser.conftest import PASSWORD, Console, sign_in
from tests.browser.test_backups import RUN_WORKER_SCRIPT
from tests.cluster.clients import channel_on
from tests.notification_receivers import Webhook

pytestmark = pytest.mark.slow

ARCHIVE_AND_DELETE_SCRIPT: Final = (
    "from brokers.models import Cluster\n"
    "from tests.archives import archive_and_delete\n"
    "archive_and_delete(Cluster.objects.get(slug='local'), ('/', 'invoices'))"
)
EXPIRE_AUTHENTICATION_SCRIPT: Final = (
    "from mqconsole.accounts.reauthentication import AUTHENTICATED_AT_KEY\n"
    "from mqconsole.accounts.sessions import SessionStore\n"
    "session = SessionStore({!r})\n"
    "session[AUTHENTICATED_AT_KEY] = 0\n"
    "session.save()"
)
DELETE_ARCHIVE_SCRIPT: Final = (
    "from django.core.management import call_command\n"
    "from brokers.models import Archive\n"
    "call_command('archive', 'off')\n"
    "Archive.objects.all().delete()"
)
FIRE_ALERT_SCRIPT: Final = (
    "from monitoring.notifications import outbox, sender\n"
    "from tests.console.notification_factories import fire_alert\n"
    "outbox.enqueue([fire_alert('node7')])\n"
    "sender.deliver_due()"
)
SIGN_IN_HEADERS: Final = {"HX-Retarget": "#sign-in"}


def expire_authentication(console: Console, page: Page) -> None:
    [key] = [cookie["value"] for cookie in page.context.cookies() if cookie["name"] == "sessionid"]
    console.run_code(EXPIRE_AUTHENTICATION_SCRIPT.format(key))


def reauthenticate(page: Page, password: str = PASSWORD) -> None:
    prompt = page.locator("#sign-in")
    prompt.get_by_label("Password for").fill(password)
    prompt.get_by_role("button", name="Continue").click()


def open_action_menu(page: Page, queue: str) -> None:
    page.get_by_role("link", name="Queues", exact=True).first.click()
    page.get_by_role("link", name=queue, exact=True).click()
    page.get_by_role("button", name="More").click()


def finish_operation(console: Console, page: Page, summary: str) -> None:
    page.wait_for_url("**/operations/*/")
    console.run_code(RUN_WORKER_SCRIPT)
    expect(page.locator("#operation")).to_contain_text(summary)


def test_restore_a_deleted_queue(console: Console, page: Page) -> None:
    arguments = {"x-max-length": 100}
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("invoices", durable=True, arguments=arguments)
        channel.queue_bind("invoices", "amq.topic", "invoice.*")
        for number in range(7):
            channel.basic_publish("amq.topic", "invoice.new", b"%d" % number)
    try:
        console.run_code(ARCHIVE_AND_DELETE_SCRIPT)
        sign_in(page, console, "operator")
        expire_authentication(console, page)
        with at_most_clicks(page, 5):
            page.get_by_role("link", name="Queues", exact=True).first.click()
            page.get_by_role("link", name="Deleted queues").click()
            page.get_by_role("row", name="invoices").get_by_role("button", name="Restore…").click()
            expect(page.locator("#planned")).to_contain_text("with 7 messages")
            page.get_by_role("button", name="Restore queue").click()
            reauthenticate(page)
            finish_operation(console, page, "Restored 7 messages and created 2 definitions.")
    finally:
        console.run_code(DELETE_ARCHIVE_SCRIPT)
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("invoices", durable=True, arguments=arguments)
        channel.basic_publish("amq.topic", "invoice.new", b"7", mandatory=True)
        assert [channel.basic_get("invoices", auto_ack=True)[2] for _ in range(8)] == [
            b"%d" % n for n in range(8)
        ]
        channel.queue_delete("invoices")


def test_alert_to_a_webhook_without_losing_input(console: Console, page: Page) -> None:
    sign_in(page, console, "admin")
    try:
        with Webhook() as hook, at_most_clicks(page, 7):
            page.get_by_role("link", name=re.compile("^Alerts")).first.click()
            page.get_by_role("button", name="Send alerts to").click()
            page.get_by_role("link", name="Webhook", exact=True).click()
            page.get_by_label("Name").fill("on call")
            page.get_by_label("URL").fill(hook.url)
            page.get_by_role("combobox", name="Time zone").fill("Asia/Nowhere")
            secret = page.get_by_label("Signing secret").input_value()
            expire_authentication(console, page)
            page.get_by_role("button", name="Save and send test").click()
            reauthenticate(page, "wrong")
            expect(page.locator("#sign-in")).to_contain_text("The password is incorrect")
            # A poll that finds the session expired waits for the same prompt, but must not get the password.
            page.route(
                "**/healthz", lambda route: route.fulfill(status=401, headers=SIGN_IN_HEADERS), times=1
            )
            page.evaluate("htmx.ajax('get', '/healthz', {source: '#strings', target: '#strings'})")
            with page.expect_request("**/healthz*") as poll:
                reauthenticate(page)
            assert "password" not in poll.value.url
            expect(page.locator("main")).to_contain_text("Unknown time zone")
            expect(page.get_by_label("URL")).to_have_value(hook.url)
            expect(page.get_by_label("Signing secret")).to_have_value(secret)
            page.get_by_role("combobox", name="Time zone").fill("UTC")
            page.get_by_role("button", name="Save and send test").click()
            expect(page.get_by_text("Test notification delivered to on call")).to_be_visible()
            console.run_code(FIRE_ALERT_SCRIPT)
            assert "firing" in [notification["event"] for notification in hook.notifications]
    finally:
        console.run_code(
            "from monitoring.models import Channel\nChannel.objects.filter(name='on call').delete()"
        )


def test_import_definitions_through_the_search(console: Console, page: Page, tmp_path: Path) -> None:
    file = tmp_path / "definitions.json"
    file.write_text(
        json.dumps({"queues": [{"vhost": "/", "name": "defined", "durable": True, "arguments": {}}]})
    )
    sign_in(page, console, "admin")
    with at_most_clicks(page, 5):
        page.locator("[name=q]").first.press_sequentially("import def")
        page.get_by_role("link", name="Import definitions").click()
        page.get_by_label("Definitions file").set_input_files(file)
        page.get_by_role("button", name="Compare and restore…").click()
        expect(page.locator("#planned")).to_contain_text("queues: defined")
        page.get_by_label("to confirm").fill("Local cluster")
        page.get_by_label("Reason").fill("a test")
        page.get_by_role("button", name="Restore", exact=True).click()
        finish_operation(console, page, "created 1 definition")
    with channel_on(console.cluster, "node1") as channel:
        channel.queue_declare("defined", passive=True)
        channel.queue_delete("defined")


def test_import_exported_messages(console: Console, page: Page, tmp_path: Path) -> None:
    file = tmp_path / "export.jsonl"
    headers = {"price": Decimal("1.5"), "raw": b"\xff", "tags": [1, True]}
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        for name in ("exported", "imported"):
            channel.queue_declare(name, durable=True)
        channel.basic_publish("", "exported", b"\0\xff", pika.BasicProperties(headers=headers, timestamp=7))
    console.manage("export", "exported", "--output", str(file))
    sign_in(page, console, "operator")
    with at_most_clicks(page, 8):
        open_action_menu(page, "imported")
        page.get_by_role("link", name="Import messages…").click()
        page.get_by_label("Export file").set_input_files(file)
        page.get_by_role("button", name="Upload and check").click()
        expect(page.locator("#planned")).to_contain_text("1 message")
        page.get_by_role("button", name="Import messages").click()
        finish_operation(console, page, "Imported 1 message.")
    with channel_on(console.cluster, "node1") as channel:
        _method, properties, body = channel.basic_get("imported")
        del properties.headers["x-restored-from"]
        assert body == b"\0\xff"
        assert properties.headers == headers
        assert properties.timestamp == 7
        for name in ("exported", "imported"):
            channel.queue_delete(name)


def test_move_messages_from_the_action_menu(console: Console, page: Page) -> None:
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        for name in ("misrouted", "rerouted"):
            channel.queue_declare(name, durable=True)
        channel.basic_publish("", "misrouted", b"parcel")
    sign_in(page, console, "operator")
    with at_most_clicks(page, 5):
        open_action_menu(page, "misrouted")
        page.get_by_role("link", name="Move messages…").click()
        page.locator("[name=to_queue]").fill("rerouted")
        expect(page.locator("#planned")).to_contain_text("rerouted")
        page.get_by_role("button", name="Move messages").click()
        finish_operation(console, page, "1 message")
    with channel_on(console.cluster, "node1") as channel:
        assert channel.basic_get("rerouted")[2] == b"parcel"
        for name in ("misrouted", "rerouted"):
            channel.queue_delete(name)
