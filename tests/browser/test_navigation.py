"""Browser tests of the layout: shortcuts, search, themes, mobile menu, time zones, charts and no-JavaScript use."""

from __future__ import annotations

import re

import pytest
from django.conf import settings
from playwright.sync_api import Browser, Page, expect

from tests.browser.conftest import TIMEOUT_MS, Console, sign_in
from tests.browser.traffic import declare
from tests.prerequisites import skip_loudly

pytestmark = pytest.mark.slow


def test_keyboard_shortcuts_navigate_and_open_help(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    page.keyboard.press("g")
    page.keyboard.press("n")
    expect(page.get_by_role("heading", name="Nodes", exact=True)).to_be_visible()
    page.keyboard.press("?")
    expect(page.locator("#help")).to_contain_text("Keyboard shortcuts")
    page.keyboard.press("Escape")
    expect(page.locator("#help")).to_be_hidden()


def test_pause_freezes_the_page_and_resumes_with_current_data(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/queues/?q=while-paused")
    expect(page.locator("html")).to_have_attribute("data-socket", "open")
    page.evaluate(
        "document.addEventListener('htmx:wsBeforeMessage', ({detail}) => window.received += detail.message)"
    )
    page.keyboard.press("p")
    expect(page.locator("#socket")).to_contain_text("Live updates are paused")
    declare(port, "while-paused.first")
    page.wait_for_function("() => window.received?.includes('while-paused.first')")
    expect(page.locator("#queue-rows")).not_to_contain_text("while-paused.first")
    page.get_by_role("button", name="Pause live updates", pressed=True).click()
    expect(page.locator("#queue-rows")).to_contain_text("while-paused.first")
    expect(page.locator("#socket")).to_be_hidden()


def test_pause_does_not_hide_an_outage(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    expect(page.locator("html")).to_have_attribute("data-socket", "open")
    page.keyboard.press("p")
    for name in console.cluster.names:
        console.cluster.kill(name)
    expect(page.locator("#cluster")).to_contain_text("has been unreachable")
    console.kill()
    expect(page.locator("#socket")).to_contain_text("Connection lost")
    console.start()
    expect(page.locator("#socket")).to_contain_text("to resume")


def test_global_search_opens_a_queue(console: Console, page: Page) -> None:
    declare(console.cluster.node("node1").amqp, "needle.in.a.haystack")
    sign_in(page, console, "viewer")
    page.keyboard.press("/")
    expect(page.locator("#global-search")).to_be_focused()
    page.keyboard.type("needle")
    expect(page.locator("#search-results a").first).to_contain_text("needle.in.a.haystack")
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="needle.in.a.haystack", exact=True)).to_be_visible()


def test_theme_is_saved_and_rendered_by_the_server(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    page.get_by_role("button", name="Preferences").click()
    with page.expect_response(re.compile("/preferences/")):
        page.get_by_role("button", name="Dark", exact=True).click()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    html = page.request.get(f"{console.url}/clusters/local/").text()
    assert 'data-theme="dark"' in html


def test_charts_become_interactive_and_update_live(console: Console, page: Page) -> None:
    if not settings.HAS_UPLOT:
        skip_loudly(
            "uPlot is not installed, so charts are rendered only by the server; run `make setup` for details"
        )
    sign_in(page, console, "viewer")
    chart = page.locator("figure[data-chart=rates]")
    expect(chart.locator("canvas")).to_be_visible()
    end = chart.locator(".plot svg").get_attribute("data-end")
    expect(chart.locator(".plot svg")).not_to_have_attribute("data-end", end or "")
    with page.expect_response(re.compile(r"series\.json\?.*range=1h")):
        page.get_by_role("button", name="1 h").click()
    chart.get_by_text("Show as table").click()
    expect(chart.locator("table")).to_contain_text("Published", ignore_case=True)
    page.reload()  # the selected range must be in the URL
    for figure in (chart, page.locator("figure[data-chart=depth]")):
        expect(figure).to_have_attribute("data-range", "1h")
    expect(page.get_by_role("button", name="1 h")).to_have_attribute("aria-pressed", "true")


def test_mobile_layout_has_a_menu_button_and_no_horizontal_overflow(
    console: Console, chromium: Browser
) -> None:
    context = chromium.new_context(viewport={"width": 390, "height": 844}, timezone_id="Asia/Shanghai")
    context.set_default_timeout(TIMEOUT_MS)
    page = context.new_page()
    sign_in(page, console, "viewer")
    expect(page.locator("#sidebar")).to_be_hidden()
    page.get_by_role("button", name="Menu").click()
    page.get_by_role("link", name="Queues", exact=True).first.click()
    expect(page.get_by_role("heading", name="Queues", exact=True)).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    expect(page.locator("html")).to_have_attribute("data-zone", "Asia/Shanghai")
    context.close()


def test_pages_work_without_javascript(console: Console, chromium: Browser) -> None:
    context = chromium.new_context(java_script_enabled=False, locale="zh-CN")
    context.set_default_timeout(TIMEOUT_MS)
    page = context.new_page()
    page.goto(f"{console.url}/login/")
    page.locator("[name=username]").fill("viewer")
    page.locator("[name=password]").fill("a password for tests alone")
    page.locator("main [type=submit]").first.click()
    expect(page.locator("#health-summary")).to_contain_text("集群运行正常")
    page.get_by_role("link", name="队列", exact=True).first.click()
    page.locator("#search").fill("nothing.is.called.so")
    page.locator("#search").press("Enter")
    expect(page).to_have_url(re.compile(r"q=nothing"))
    context.close()


def test_url_reopens_the_open_dialog(console: Console, page: Page) -> None:
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/queues/?sort=-ready")
    page.get_by_role("button", name="Declare queue…").click()
    title = page.get_by_role("dialog").get_by_role("heading", name="Declare a queue")
    expect(title).to_be_visible()
    shared_url = page.url
    page.get_by_role("button", name="Cancel").click()
    expect(page).to_have_url(f"{console.url}/clusters/local/queues/?sort=-ready")
    page.goto("about:blank")
    page.goto(shared_url)
    expect(title).to_be_visible()
