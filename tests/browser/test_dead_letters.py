"""Browser tests of dead letters: viewing, exporting and redriving with a real worker."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pika
import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import PASSWORD, Console, sign_in
from tests.browser.worker import run_worker
from tests.cluster.clients import channel_on

XSS_PAYLOAD = "<img src=x onerror=\"document.title='owned'\">"
COUNT = 120


def fill(console: Console) -> None:
    """Create dead letters with two different causes."""
    port = console.cluster.node("node1").amqp
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
        channel = connection.channel()
        channel.queue_declare("crates.dead", durable=True)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "crates.dead"}
        channel.queue_declare("crates", durable=True, arguments=arguments)
        channel.confirm_delivery()
        for n in range(COUNT):
            error = f"crate {n} is lost" if n else XSS_PAYLOAD
            properties = pika.BasicProperties(headers={"x-exception": error}, message_id=str(n))
            channel.basic_publish(
                "", "crates", f'{{"crate": {n}}}'.encode() if n else XSS_PAYLOAD, properties
            )
        for method, _, _ in channel.consume("crates"):
            channel.basic_reject(method.delivery_tag, requeue=False)
            if method.delivery_tag == COUNT:
                break
        channel.cancel()


def test_dead_letters_are_grouped_escaped_and_exported(console: Console, page: Page, tmp_path: Path) -> None:
    fill(console)
    sign_in(page, console, "operator")
    page.get_by_role("link", name="Dead letters", exact=True).first.click()
    page.get_by_role("link", name="crates.dead", exact=True).click()
    groups = page.locator("#dead-letter-groups tbody tr")
    expect(groups).to_have_count(2)
    expect(groups.first).to_contain_text("crate # is lost")
    expect(groups.nth(1)).to_contain_text(XSS_PAYLOAD)
    groups.nth(1).get_by_role("link", name="View messages").click()
    page.get_by_role("link", name="0", exact=True).click()
    expect(page.locator(".message pre").first).to_be_attached()
    expect(page.locator(".message").get_by_text(XSS_PAYLOAD).first).to_be_visible()
    assert "owned" not in page.title()
    page.get_by_role("link", name="crates.dead", exact=True).click()

    with run_worker(console, tmp_path):
        page.get_by_role("button", name="Export…").click()
        dialog = page.get_by_role("dialog")
        expect(dialog.get_by_text(f"{COUNT} messages in crates.dead")).to_be_visible()
        dialog.get_by_role("button", name="Export").click()
        with page.expect_download() as download:
            page.get_by_role("link", name="Download messages").click()
        assert len(download.value.path().read_bytes().splitlines()) == COUNT

    with channel_on(console.cluster, "node1") as channel:
        for queue in ("crates", "crates.dead"):
            channel.queue_delete(queue)


@pytest.mark.slow
def test_dead_letters_can_be_selected_edited_throttled_and_discarded(
    console: Console, page: Page, tmp_path: Path
) -> None:
    causes = {"torn": 600, "wet": 4}
    with channel_on(console.cluster, "node1") as channel:
        channel.queue_declare("sacks.dead", durable=True)
        channel.queue_declare("sacks.mended", durable=True)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "sacks.dead"}
        channel.queue_declare("sacks", durable=True, arguments=arguments)
        channel.confirm_delivery()
        for cause in (cause for cause, count in causes.items() for _ in range(count)):
            properties = pika.BasicProperties(headers={"x-exception": cause})
            channel.basic_publish("", "sacks", cause.encode(), properties)
        for method, _, _ in channel.consume("sacks"):
            channel.basic_reject(method.delivery_tag, requeue=False)
            if method.delivery_tag == sum(causes.values()):
                break
        channel.cancel()
    sign_in(page, console, "operator")
    queue_url = f"{console.url}/clusters/local/dead-letters/~2F/sacks.dead/"
    dialog = page.get_by_role("dialog")
    operation = page.locator("#operation")

    with run_worker(console, tmp_path):
        # Redrive a group slowly enough to change its rate, pause it and cancel it.
        page.goto(queue_url)
        torn = page.locator("#dead-letter-groups tbody tr", has_text="torn")
        torn.get_by_role("link", name="View messages").click()
        page.get_by_role("button", name="Redrive…").click()
        expect(page.locator("#plan")).to_contain_text("600 messages")
        page.get_by_label("Max rate (messages/s)").fill("1")
        page.get_by_role("button", name="Redrive", exact=True).click()
        expect(operation).to_contain_text("redriven")
        page.locator("#control").click()
        dialog.get_by_label("Max messages per second").fill("2")
        for button, state in (
            ("Set rate limit", "2 per second"),
            ("Pause", "paused"),
            ("Resume", "running"),
            ("Cancel operation", "canceled"),
        ):
            dialog.get_by_role("button", name=button).click()
            expect(dialog.get_by_role("status")).to_contain_text("The change takes effect")
            expect(operation).to_contain_text(state)

        # Redrive two selected messages.
        page.goto(queue_url)
        wet = page.locator("#dead-letter-groups tbody tr", has_text="wet")
        wet.get_by_role("link", name="View messages").click()
        for box in (0, 1):
            page.locator("main tbody").get_by_role("checkbox").nth(box).check()
        page.get_by_role("button", name="Redrive…").click()
        page.get_by_role("button", name="Redrive", exact=True).click()
        expect(operation).to_contain_text("Redrove 2 messages")

        # Edit one message and redrive it to another queue.
        page.goto(queue_url)
        wet.get_by_role("link", name="View messages").click()
        page.locator("main tbody th a").first.click()
        page.get_by_role("button", name="Edit or redrive…").click()
        dialog.get_by_role("radio", name="An exchange").check()
        dialog.get_by_label("Routing key").fill("sacks.mended")
        dialog.locator("[name=payload]").fill("dry")
        dialog.get_by_role("button", name="Redrive", exact=True).click()
        expect(operation).to_contain_text("Redrove 1 message")
        expect(operation.locator("pre")).to_have_text("wet")

        # Discard the rest.
        page.goto(queue_url)
        page.get_by_role("button", name="Discard…").click()
        dialog.locator("[name=typed]").fill("sacks.dead")
        dialog.get_by_label("Reason").fill("a test")
        if (password_field := dialog.locator("[name=reauthentication_password]")).count():
            password_field.fill(PASSWORD)
        dialog.get_by_role("button", name="Discard", exact=True).click()
        expect(operation).to_contain_text(re.compile(r"Discarded [\d,]+ messages\."))

    with channel_on(console.cluster, "node1") as channel:
        method, _, body = channel.basic_get("sacks.mended")
        assert method is not None
        assert body == b"dry"
        assert channel.queue_declare("sacks.dead", passive=True).method.message_count == 0
        redriven = Counter(
            body for _, _, body in iter(lambda: channel.basic_get("sacks"), (None, None, None))
        )
        assert redriven[b"wet"] == 2
        assert 0 < redriven[b"torn"] < causes["torn"]
        for queue in ("sacks", "sacks.dead", "sacks.mended"):
            channel.queue_delete(queue)
