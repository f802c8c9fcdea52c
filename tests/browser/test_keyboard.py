"""Keyboard-only use of the queue pages: every control is reachable, shows its focus and works."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pika
import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

DESCRIBE_FOCUS_SCRIPT = """
() => {
  const seen = document.activeElement;
  if (!seen || seen === document.body) return null;
  const style = getComputedStyle(seen), at = seen.getBoundingClientRect();
  const marked = (s) => (s.outlineStyle !== "none" && parseFloat(s.outlineWidth) > 0) || s.boxShadow !== "none";
  seen.reached = true;  // an attribute would be gone with the next live update
  return {
    text: (seen.getAttribute("aria-label") || seen.innerText || seen.name || seen.id || seen.tagName).slice(0, 60),
    shown: at.width > 0 && at.height > 0,
    marked: marked(style),
  };
}
"""
UNREACHED_CONTROLS_SCRIPT = """
() => [...document.querySelectorAll(
  "a[href], button, input:not([type=hidden]), select, textarea, summary, [tabindex='0']")]
  .filter((one) => !one.disabled && !one.reached && one.tabIndex >= 0)
  .filter((one) => one.checkVisibility({ visibilityProperty: true, contentVisibilityAuto: true }))
  .filter((one) => one.type !== "radio" || ![...document.getElementsByName(one.name)].some((twin) => twin.reached))
  .map((one) => one.outerHTML.slice(0, 160))
"""
MAX_TAB_PRESSES = 250
"""Far more than the number of controls on a page."""


@pytest.fixture
def queues(console: Console) -> Iterator[None]:
    """Three queues with one message each, deleted afterward."""
    port = console.cluster.config.nodes[0].amqp
    parameters = pika.ConnectionParameters("127.0.0.1", port, socket_timeout=WAIT_TIMEOUT_S)
    names = ("keys-a", "keys-b", "keys-c")
    connection = pika.BlockingConnection(parameters)
    channel = connection.channel()
    for name in names:
        channel.queue_declare(name, durable=True)
        channel.basic_publish("", name, b"body")
    connection.close()
    yield
    connection = pika.BlockingConnection(parameters)
    for name in names:
        connection.channel().queue_delete(name)
    connection.close()


def tab_through(page: Page) -> list[dict[str, Any]]:
    """Press Tab from the top until the focus leaves the page, and return the focused elements."""
    stops: list[dict[str, Any]] = []
    page.evaluate("document.body.focus(); window.scrollTo(0, 0)")
    for _ in range(MAX_TAB_PRESSES):
        page.keyboard.press("Tab")
        stop = page.evaluate(DESCRIBE_FOCUS_SCRIPT)
        if stop is None:
            break
        stops.append(stop)
    return stops


def test_every_control_is_reachable_and_shows_focus(console: Console, queues: None, page: Page) -> None:
    sign_in(page, console, "operator")
    for path in ("/queues/?q=keys", "/queues/~2F/keys-a/"):
        page.goto(console.url + "/clusters/local" + path)
        expect(page.locator("html")).to_have_attribute("data-socket", "open")
        stops = tab_through(page)
        if page.evaluate(UNREACHED_CONTROLS_SCRIPT):
            # A live update may insert a control before the focused one; a second pass reaches it.
            stops += tab_through(page)
        assert len(stops) > 15, stops
        assert [stop for stop in stops if not stop["marked"]] == [], path
        assert page.evaluate(UNREACHED_CONTROLS_SCRIPT) == [], path


def test_queue_can_be_found_selected_and_purged_by_keyboard(
    console: Console, queues: None, page: Page
) -> None:
    sign_in(page, console, "operator")
    page.keyboard.press("g")
    page.keyboard.press("q")
    page.wait_for_url("**/queues/")
    expect(page.locator("html")).to_have_attribute("data-socket", "open")
    page.keyboard.press("/")
    page.keyboard.type("keys-c")
    expect(page.locator("#queue-rows tr")).to_have_count(1)
    expect(page.get_by_role("link", name="keys-c")).to_be_visible()
    box = page.get_by_label("Select keys-c", exact=True)
    for _ in range(MAX_TAB_PRESSES):
        page.keyboard.press("Tab")
        if box.evaluate("(one) => one === document.activeElement"):
            break
    page.keyboard.press("Space")
    expect(box).to_be_checked()
    purge = page.locator(".bulk").get_by_role("button", name="Purge")
    for _ in range(MAX_TAB_PRESSES):
        page.keyboard.press("Shift+Tab")
        if purge.evaluate("(one) => one === document.activeElement"):
            break
    page.keyboard.press("Enter")
    typed = page.locator("#dialog [name=typed]")
    expect(typed).to_be_visible()
    for field, text in ((page.locator("#dialog [name=reason]"), "by keys alone"), (typed, "keys-c")):
        while not field.evaluate("(one) => one === document.activeElement"):
            page.keyboard.press("Tab")
        page.keyboard.type(text)
    page.keyboard.press("Enter")
    expect(page.locator("#toasts")).to_contain_text("Discarded")
    page.keyboard.press("Escape")
