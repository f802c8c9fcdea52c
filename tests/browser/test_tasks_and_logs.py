"""The operator jobs of finding a failed task and of reading a node's log."""

from __future__ import annotations

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from playwright.sync_api import Page, expect

from brokers.embedded.supervisor.node_exits import ExitRecorder
from tests.browser.clicks import at_most_clicks
from tests.browser.conftest import Console, sign_in
from tests.celery_client import TRACE_ID, dead_letter_tasks, send_task

pytestmark = pytest.mark.slow


def test_find_the_failing_task_and_its_trace(console: Console, page: Page) -> None:
    dead_letter_tasks(console.cluster.node("node1").amqp, "tasks", "tasks.dead")
    sign_in(page, console, "viewer")
    with at_most_clicks(page, 4):
        page.get_by_role("link", name="Dead letters", exact=True).first.click()
        page.get_by_role("link", name="tasks.dead", exact=True).click()
        groups = page.locator("#dead-letter-groups tbody tr")
        expect(groups).to_contain_text(["shop.v2.charge", "shop.mail"])
        expect(groups.locator("td.num")).to_have_text(["3", "1"])
        rows = page.locator(".message-row")
        expect(rows).to_contain_text(["shop.mail", "[4713]", "[4712]", "retry 2"])
        expect(page.locator(".bulk")).to_be_hidden()  # A viewer has no bulk actions.
        page.get_by_role("searchbox", name="Search messages").fill("task=shop.v2.charge customer=c-42")
        page.keyboard.press("Enter")
        expect(rows).to_have_count(1)
        rows.get_by_role("link", name="0", exact=True).click()
        expect(page.locator(".message-task")).to_contain_text("{'customer': 'c-42'}")
        expect(page.locator(".message-task")).to_contain_text("ETA")
        link = page.get_by_role("link", name=TRACE_ID)
        expect(link).to_have_attribute("href", f"https://traces.example/trace/{TRACE_ID}")


def test_the_list_of_tasks_is_live_until_a_row_is_selected(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
        connection.channel().queue_declare("live-tasks", durable=True)
    send_task(port, "live-tasks", "shop.later", countdown=3600)
    sign_in(page, console, "operator")
    page.clock.install()
    page.goto(f"{console.url}/clusters/local/tasks/?vhost=/&queue=live-tasks")
    rows = page.locator(".task-row")
    expect(rows).to_contain_text(["scheduled"])
    send_task(port, "live-tasks", "shop.now", args=[4711])
    page.clock.fast_forward("01:00")
    expect(rows).to_contain_text(["4711", "shop.later"])
    rows.first.get_by_role("checkbox").check()
    page.mouse.move(0, 0)
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    page.clock.fast_forward("01:00")
    expect(page.get_by_role("button", name="Retry…")).to_be_hidden()
    page.get_by_role("button", name="Revoke…").click()
    expect(page.locator("#dialog")).to_contain_text("Revoke tasks of live-tasks")
    assert [url for url in requests if "&live=" in url] == []


def test_find_the_exception_in_an_error_queue(console: Console, page: Page) -> None:
    headers = {
        "NServiceBus.ExceptionInfo.ExceptionType": "System.TimeoutException",
        "NServiceBus.ExceptionInfo.Message": "<b>no answer</b>",
        "NServiceBus.FailedQ": "Sales",
    }
    parameters = pika.ConnectionParameters("127.0.0.1", console.cluster.node("node1").amqp)
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("sales.error", durable=True)
        channel.basic_publish("", "sales.error", b"{}", pika.BasicProperties(headers=headers))
    sign_in(page, console, "viewer")
    with at_most_clicks(page, 3):
        page.get_by_role("link", name="Dead letters", exact=True).first.click()
        page.get_by_role("link", name="sales.error", exact=True).click()
        expect(page.locator("#dead-letter-groups")).to_contain_text(
            "System.TimeoutException: <b>no answer</b>"
        )
        page.locator("#messages").get_by_role("link", name="0", exact=True).click()
        expect(page.locator(".message-failure")).to_contain_text("Sales")


def test_read_why_a_node_exited_and_follow_its_log(console: Console, page: Page) -> None:
    cluster = console.cluster

    async def kill_as_if_supervised() -> None:
        recorder = ExitRecorder(cluster.config.home, "node3")
        await recorder.on_start(print)
        cluster.kill("node3")
        await recorder.on_exit(-signal.SIGKILL, print)

    with ThreadPoolExecutor() as pool:  # Playwright runs this thread's event loop.
        pool.submit(asyncio.run, kill_as_if_supervised()).result()
    sign_in(page, console, "operator")
    with at_most_clicks(page, 2):
        page.get_by_role("link", name="Nodes", exact=True).click()
        page.locator("#node-rows").get_by_role("link", name="node3", exact=True).click()
        expect(page.locator("#last-exit")).to_contain_text("killed by signal SIGKILL")
    with at_most_clicks(page, 3):
        page.get_by_role("link", name="Open full log").click()
        page.get_by_label("Level").select_option("info")
        page.wait_for_url("**level=info*")
        page.get_by_role("searchbox", name="Search the log").fill("node3 stopped")
        page.wait_for_url("**q=node3*")
    entries = page.locator("#node-log li")
    earlier = entries.count()
    cluster.start_node("node3")
    cluster.wait_until_running("node3")
    cluster.terminate("node3")
    expect(entries).to_have_count(earlier + 1)  # pushed over the WebSocket


def test_a_viewer_cannot_read_logs(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    url = f"{console.url}/clusters/local/nodes/node1/"
    page.goto(url)
    expect(page.locator("#node-usage")).to_be_visible()
    expect(page.locator("#node-recent-log")).to_have_count(0)
    assert [page.request.get(url + path).status for path in ("log/", "log/recent/")] == [403, 403]
