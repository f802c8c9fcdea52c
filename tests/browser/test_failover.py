"""Browser tests of live updates and failover on a real cluster while a client publishes."""

from __future__ import annotations

import re
import time

import pytest
from playwright.sync_api import Page, WebSocketRoute, expect

from tests.browser.conftest import TIMEOUT_MS, Console, sign_in
from tests.browser.traffic import Publisher, declare, drain
from tests.timeouts import until


def depth(page: Page) -> int:
    return int(page.locator("#queue-messages").inner_text().replace(",", ""))


def leader(page: Page) -> str:
    return page.locator("#replicas tbody tr", has_text="leader").locator("th").inner_text()


def open_queue(page: Page, console: Console, name: str) -> None:
    page.get_by_role("link", name="Queues", exact=True).first.click()
    page.get_by_role("link", name=name, exact=True).click()
    expect(page.get_by_role("heading", name=name, exact=True)).to_be_visible()
    # A reload would remove this marker: the page must update in place from here on.
    page.locator("#queue-stats").evaluate("element => { element.marked = true }")


def was_not_reloaded(page: Page) -> bool:
    marked: bool = page.locator("#queue-stats").evaluate("element => element.marked === true")
    return marked


def test_failover_while_a_client_publishes(console: Console, page: Page) -> None:
    cluster = console.cluster
    declare(cluster.node("node1").amqp, "orders")
    first = cluster.leader("orders")
    follower_port = cluster.node(next(name for name in cluster.names if name != first)).amqp
    sign_in(page, console, "operator")
    open_queue(page, console, "orders")

    with Publisher(follower_port, "orders") as publisher:
        for _ in range(3):
            shown = depth(page)
            until(lambda shown=shown: depth(page) > shown, "the queue depth updates live")  # type: ignore[misc]  # a bool all the same
        expect(page.locator("#queue-stats")).not_to_contain_text("Published 0/s")
        assert leader(page) == first

        page.locator("#failover").click()
        dialog = page.get_by_role("dialog")
        expect(dialog.get_by_text(f"Leadership will move from {first} to ")).to_be_visible()
        expect(dialog.get_by_text("No confirmed messages will be lost")).to_be_visible()
        target = dialog.locator("input[name=target]").last
        target.check()
        chosen = target.get_attribute("value")
        expect(dialog.get_by_text(f"Leadership will move from {first} to {chosen}")).to_be_visible()
        dialog.get_by_label("Reason").fill("a rehearsal")
        before = len(publisher.confirmed)
        dialog.get_by_role("button", name="Fail over").click()
        result = (
            rf"{chosen} is now the leader \(previously {first}\)\. The queue was unavailable for [\d.]+ m?s"
        )
        expect(page.locator("#toasts").get_by_text(re.compile(result))).to_be_visible()

        expect(page.locator("#last-failover")).to_contain_text(f"{first} → {chosen}")
        expect(page.locator("#last-failover")).to_contain_text(re.compile(r"unavailable for [\d.]+ (ms|s)"))
        expect(page.locator("#queue-operations")).to_contain_text(f"{chosen} is now the leader")
        assert leader(page) == chosen
        until(lambda: len(publisher.confirmed) > before + 100, "the publisher resumes")

    assert publisher.error is None
    assert cluster.leader("orders") == chosen
    received = drain(cluster.node("node1").amqp, "orders")
    assert set(publisher.confirmed) <= set(received)
    assert received == sorted(received)
    expect(page.locator("#queue-messages")).to_have_text("0")

    page.get_by_role("link", name="Timeline", exact=True).click()
    page.get_by_label("Only operations").check()
    row = page.locator("#event-rows li", has_text="Failover: orders").first
    expect(row).to_contain_text("Failover: orders")
    expect(row).to_contain_text("operator")
    expect(row).to_contain_text("a rehearsal")


def test_leader_failure_and_recovery_are_shown_live(console: Console, page: Page) -> None:
    cluster = console.cluster
    declare(cluster.node("node1").amqp, "payments")
    first = cluster.leader("payments")
    survivor = next(name for name in cluster.names if name != first)
    sign_in(page, console, "viewer")
    open_queue(page, console, "payments")

    with Publisher(cluster.node(survivor).amqp, "payments") as publisher:
        until(lambda: depth(page) > 20, "messages arrive")
        cluster.kill(first)
        lost = page.locator("#replicas tbody tr", has=page.get_by_text(first, exact=True))
        expect(lost).to_contain_text("down")
        expect(page.locator("#last-failover")).to_contain_text(f"{first} → ")
        expect(page.locator("#last-failover")).to_contain_text(re.compile(r"unavailable for [\d.]+ (ms|s)"))
        before = len(publisher.confirmed)
        until(lambda: len(publisher.confirmed) > before + 100, "the publisher resumes")

        cluster.start_node(first)
        expect(lost).to_contain_text("follower")
        expect(page.locator("#queue-state")).to_contain_text("running")
        assert was_not_reloaded(page)

    assert publisher.error is None
    assert set(publisher.confirmed) <= set(drain(cluster.node(survivor).amqp, "payments"))


@pytest.mark.slow
def test_overview_shows_node_failure_and_recovery(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    verdict = page.locator("#health-summary")
    expect(verdict).to_contain_text("Cluster is healthy")
    console.cluster.kill("node2")
    expect(verdict).to_contain_text("node2 is down.")
    expect(verdict).to_contain_text("2 of 3 nodes are running")
    console.cluster.start_node("node2")
    expect(verdict).to_contain_text("Cluster is healthy")


@pytest.mark.slow
def test_page_shows_lost_connection_and_catches_up(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    declare(port, "letters")
    sign_in(page, console, "viewer")
    open_queue(page, console, "letters")
    banner = page.locator("#socket")
    expect(banner).to_be_hidden()
    console.kill()
    expect(banner).to_contain_text("Connection lost")
    with Publisher(port, "letters") as publisher:
        until(lambda: len(publisher.confirmed) >= 50, "messages arrive while the web server is down")
    console.start()
    expect(banner).to_be_hidden()
    expect(page.locator("#queue-messages")).to_have_text(f"{len(publisher.confirmed)}")
    assert was_not_reloaded(page)


@pytest.mark.slow
def test_websocket_reconnects_after_a_temporary_authorization_failure(console: Console, page: Page) -> None:
    """The server closes with code 4503 when, for example, the database is briefly unavailable."""
    opened: list[str] = []

    def close_the_first(socket: WebSocketRoute) -> None:
        opened.append(socket.url)
        if len(opened) == 1:
            socket.close(code=4503)
        else:
            socket.connect_to_server()

    page.route_web_socket(re.compile("/live/"), close_the_first)
    sign_in(page, console, "viewer")
    deadline = time.monotonic() + TIMEOUT_MS / 1000
    while len(opened) < 2:
        assert time.monotonic() < deadline, "the WebSocket did not reconnect"
        page.wait_for_timeout(50)  # unlike time.sleep, this lets Playwright call the route handler
    expect(page.locator("html")).to_have_attribute("data-socket", "open")
    expect(page.locator("#socket")).to_be_hidden()


@pytest.mark.slow
def test_focus_and_selection_survive_live_updates(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    declare(port, "focus")
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/queues/?q=focus")
    link = page.get_by_role("link", name="focus", exact=True)
    link.focus()
    cell = page.locator("#queue-rows td.num").nth(2)
    with Publisher(port, "focus"):
        expect(cell).not_to_have_text("0")
        shown = cell.inner_text()
        expect(cell).not_to_have_text(shown)
    expect(link).to_be_focused()


@pytest.mark.slow
def test_search_as_you_type_keeps_focus_and_updates_results_live(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    for name in ("zebra.one", "zebra.two"):
        declare(port, name)
    sign_in(page, console, "viewer")
    page.get_by_role("link", name="Queues", exact=True).first.click()
    rows = page.locator("#queue-rows tr")
    # A key pressed before the page has loaded would go to the previous page.
    expect(page.get_by_role("heading", name="Queues", exact=True)).to_be_visible()
    page.locator("html[data-socket=open]").wait_for(state="attached")
    page.keyboard.press("/")
    expect(page.locator("#search")).to_be_focused()
    page.keyboard.type("zebra")
    expect(rows).to_have_count(2)
    page.keyboard.type(".t")
    expect(rows).to_have_count(1)
    expect(page.locator("#search")).to_be_focused()
    expect(page).to_have_url(re.compile(r"\?q=zebra.t"))
    # Live updates now follow the new view.
    with Publisher(port, "zebra.two"):
        expect(rows.locator("td.num").nth(2)).not_to_have_text("0")
    declare(port, "zebra.three")
    expect(rows).to_have_count(2)


@pytest.mark.slow
def test_signing_out_closes_other_pages(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    other = page.context.new_page()
    other.goto(f"{console.url}/clusters/local/nodes/")
    page.get_by_role("button", name="Sign out").click()
    expect(other.locator("#socket")).to_contain_text("You were signed out")
    other.get_by_role("link", name="Reload").click()
    expect(other.get_by_role("button", name="Sign in")).to_be_visible()
