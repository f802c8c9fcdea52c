"""A real browser's form handling does not alter a body."""

from __future__ import annotations

import gzip

import pika
import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in

pytestmark = pytest.mark.slow

BODY = '\ufeff\n{"order":4711,\r\n"price":19.90,"price":12345678901234567.89,"paid":true,"to":"Zo\\u00eb"}\r'


def test_an_untouched_body_is_not_an_edit(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for name in ("zipped", "zipped.target"):
            channel.queue_declare(name, durable=True)
        properties = pika.BasicProperties("application/json", "gzip", {"raw": b"\xff", "count": 1})
        channel.basic_publish("", "zipped", gzip.compress(BODY.encode()), properties)
        channel.basic_publish("", "zipped", b"corrupt", properties)
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/search/messages/?search=4711")
    expect(page.get_by_text("zipped: 1 message was not fully searched")).to_be_visible()
    page.goto(f"{console.url}/clusters/local/dead-letters/~2F/zipped/messages/0/")
    expect(page.locator(".json-number")).to_have_text(["4711", "19.90", "12345678901234567.89"])
    page.get_by_role("button", name="Edit or redrive…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Another queue").check()
    dialog.locator("[name=to_queue]").fill("zipped.target")
    expect(dialog.locator("#plan")).to_contain_text("zipped.target")
    expect(dialog.locator("#plan")).not_to_contain_text("with the edited body")
    body = dialog.locator("[name=payload]")
    body.fill(body.input_value().replace("4711", "4712"))
    expect(dialog.locator("#plan")).to_contain_text("with the edited body")
