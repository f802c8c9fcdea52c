"""Browser tests of history, replay and drills on a real cluster."""

from __future__ import annotations

import pika
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in

QUEUE = "parcels"
RUN_WORKER_SCRIPT = (
    "from brokers.framework.operations import worker\n"
    "for pk in worker.unclaimed_operations():\n"
    "    while worker.run_slice(pk): pass"
)


def fill(console: Console) -> None:
    """Publish 30 messages and acknowledge 20 of them."""
    parameters = pika.ConnectionParameters("127.0.0.1", console.cluster.node("node1").amqp)
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.queue_declare(QUEUE, durable=True)
        channel.queue_declare("parcels-again", durable=True)
        channel.confirm_delivery()
        for number in range(30):
            body = b'{"parcel": %d, "note": "<img src=x onerror=alert(1)>"}' % number
            channel.basic_publish("", QUEUE, body, pika.BasicProperties(headers={"parity": number % 2}))
        for _ in range(20):
            method, _, _ = channel.basic_get(QUEUE)
            assert method is not None
            channel.basic_ack(method.delivery_tag)


def test_history_replay_and_drill(console: Console, page: Page) -> None:
    fill(console)
    sign_in(page, console, "operator")
    page.get_by_role("link", name="Queues", exact=True).first.click()
    page.get_by_role("link", name=QUEUE, exact=True).click()

    page.get_by_role("link", name="History", exact=True).click()
    expect(page.locator("#timeline")).to_be_visible()
    rows = page.locator(".message-row")
    expect(rows).to_have_count(30)
    expect(rows.last).to_contain_text("acknowledged")
    expect(rows.last).to_contain_text("basic.get")
    expect(rows.first).to_contain_text("ready")
    page.get_by_label("Search messages").fill("parity=1")
    page.get_by_label("Add column").fill("parcel")
    page.get_by_label("Outcome").select_option("acked")
    expect(rows).to_have_count(10)
    expect(rows.first.get_by_role("cell", name="19", exact=True)).to_be_visible()

    page.wait_for_load_state()
    for key in ("j", "j", "Enter", "x"):
        page.keyboard.press(key)
    message = page.locator(".message")
    expect(message).to_contain_text('"parcel": 17')
    expect(message.locator("img")).to_have_count(0)
    expect(message.locator("mark").first).to_have_text("1")
    expect(message.locator(".message-trace li")).to_contain_text(
        ["Published", "Delivered to", "Acknowledged by"]
    )
    replay = page.locator(".bulk").get_by_role("button", name="Replay…")
    replay.click()
    expect(page.locator(".plan-preview li")).to_contain_text(['"parcel": 17'])
    expect(page.locator("#plan")).to_contain_text("1 message")
    expect(page.locator("#plan")).to_contain_text("at positions 17 to 17")
    page.keyboard.press("Escape")
    rows.nth(1).get_by_role("checkbox").uncheck()

    replay.click()
    page.get_by_label("Another queue").check()
    page.get_by_label("Target queue").fill("parcels-again")
    expect(page.locator("#plan")).to_contain_text("republished to parcels-again")
    expect(page.locator("#plan")).to_contain_text("10 messages")
    page.get_by_label("Reason").fill("a test")
    page.get_by_role("button", name="Replay", exact=True).click()
    page.wait_for_url("**/operations/*/")
    console.run_code(RUN_WORKER_SCRIPT)
    expect(page.get_by_text("Replayed 10 messages.").first).to_be_visible()
    console.cluster.wait_for(
        lambda: console.cluster.queue("parcels-again")["messages"] == 10,
        "the replayed messages are in the destination queue",
    )

    page.goto(f"{console.url}/clusters/local/queues/~2F/{QUEUE}/drill/")
    page.get_by_role("button", name="Start drill").click()
    page.wait_for_url("**/operations/*/")
    console.run_code(RUN_WORKER_SCRIPT)
    expect(page.get_by_text("Objective met").first).to_be_visible()
    page.get_by_role("link", name="Recovery", exact=True).click()
    page.get_by_role("link", name="Drills", exact=True).click()
    expect(page.locator(".trends figure", has_text=QUEUE).locator(".drill-trend rect")).to_have_count(1)
    drills = page.locator("#drills tbody tr", has_text=QUEUE)
    drills.get_by_role("link", name="Report", exact=True).click()
    expect(page.get_by_role("heading", name=QUEUE)).to_be_visible()
    expect(page.get_by_role("article")).to_contain_text("operator")
