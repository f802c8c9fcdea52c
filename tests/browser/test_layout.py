"""Live updates must not move elements that a user is about to click, as measured by layout shift."""

from __future__ import annotations

import re
from typing import Final

import pytest
from playwright.sync_api import Page, expect

from tests.browser.clipping import find_clipped
from tests.browser.conftest import Console, sign_in
from tests.browser.traffic import Publisher, declare
from tests.cluster.clients import channel_on

pytestmark = pytest.mark.slow

MAX_LAYOUT_SHIFT: Final = 0.1
"""Cumulative layout shift that counts as good (web.dev/cls)."""
UPDATE_COUNT: Final = 3
OBSERVE_SHIFTS_SCRIPT: Final = """(most) => new Promise((resolve) => {
  const shifts = [];
  let updates = 0;
  const add = ({ value, sources, hadRecentInput }) =>
    hadRecentInput || shifts.push([value, sources.map(({ node }) => node?.outerHTML?.slice(0, 120))]);
  new PerformanceObserver((list) => list.getEntries().forEach(add)).observe({ type: "layout-shift" });
  document.addEventListener("htmx:wsAfterMessage", () => ++updates === most && resolve(shifts));
})"""
"""Observes the given number of live updates and returns each shift with the elements that moved."""
COLUMN_WIDTHS_SCRIPT: Final = "[...document.querySelectorAll('main thead th')].map((th) => th.offsetWidth)"


def test_live_updates_cause_no_layout_shift(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    declare(port, "layout")
    sign_in(page, console, "viewer")
    with Publisher(port, "layout"):
        for path in ("queues/~2F/layout/", "queues/", "lag/", ""):
            page.goto(f"{console.url}/clusters/local/{path}")
            expect(page.locator("html")).to_have_attribute("data-socket", re.compile("open"))
            if path.endswith("/layout/"):
                # The first statistics with a backlog add this card, once.
                expect(page.locator("#diagnosis")).to_have_attribute("data-cause", "no_consumers")
            shifts = page.evaluate(OBSERVE_SHIFTS_SCRIPT, UPDATE_COUNT)
            assert sum(value for value, _ in shifts) < MAX_LAYOUT_SHIFT, (path, shifts)


@pytest.mark.parametrize(("width", "height"), [(1280, 720), (1000, 700), (390, 844)])
def test_dialog_plan_covers_no_field(console: Console, page: Page, width: int, height: int) -> None:
    page.set_viewport_size({"width": width, "height": height})
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/topology/policies/")
    page.get_by_role("button", name="New policy…").click()
    dialog = page.get_by_role("dialog")
    dialog.locator("[name=name]").fill("short")
    dialog.locator("[name=pattern]").fill("^never-declared$")
    dialog.locator("[name=definition]").fill("max-length: 7")
    plan = dialog.get_by_text("will be created with max-length: 7")
    expect(plan).to_be_visible()
    footer, reason = (dialog.locator(name).bounding_box() for name in (".operation-footer", "[name=reason]"))
    assert footer is not None
    assert reason is not None
    if width < 1280:
        assert footer["y"] >= reason["y"] + reason["height"]
    else:
        assert footer["x"] >= reason["x"] + reason["width"]
        expect(plan).to_be_in_viewport(ratio=1)
        expect(dialog.get_by_role("button", name="Set policy")).to_be_in_viewport(ratio=1)


def test_rows_are_not_reordered_while_the_pointer_is_over_the_table(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    declare(port, "rows.first")
    declare(port, "rows.second")
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/queues/?q=rows.&sort=-ready")
    names = page.locator("#queue-rows th .name")
    expect(names).to_have_text(["rows.first", "rows.second"])
    names.first.hover()
    with Publisher(port, "rows.second"):
        expect(page.locator("#queue-rows tr").nth(1).locator("td.num").nth(2)).not_to_have_text("0")
        expect(names).to_have_text(["rows.first", "rows.second"])
        page.get_by_role("heading", name="Queues").hover()
        expect(names).to_have_text(["rows.second", "rows.first"])


def test_empty_column_gives_its_width_to_a_truncated_one(console: Console, page: Page) -> None:
    console.run_code(
        "from mqconsole.audit import chain\nchain.append('users.signed-in', 'empty-columns.' + 'long.' * 30)"
    )
    page.set_viewport_size({"width": 1280, "height": 720})
    sign_in(page, console, "admin")
    page.goto(f"{console.url}/clusters/local/audit/?q=empty-columns")
    expect(page.locator("#audit-rows tbody tr")).to_have_count(1)
    _, name, _, _, _, details, *_ = page.evaluate(COLUMN_WIDTHS_SCRIPT)
    # The headings need about 70 px. A column with text is at least 20 characters wide.
    assert details < 90
    assert page.locator("#audit-rows .name").first.evaluate("name => name.offsetWidth") > name - 40


def test_columns_keep_their_width_while_values_change(console: Console, page: Page) -> None:
    port = console.cluster.node("node1").amqp
    declare(port, "steady")
    page.set_viewport_size({"width": 1920, "height": 900})
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/queues/?q=steady&columns=name.ready.oldest.size")
    expect(page.locator("#queue-rows th .name")).to_have_text("steady")
    widths = page.evaluate(COLUMN_WIDTHS_SCRIPT)
    # One update fills the empty "Oldest" column and makes the size wider than its heading.
    with channel_on(console.cluster, "node1") as channel:
        channel.basic_publish("", "steady", bytes(100 * 1024))
        expect(page.locator("#queue-rows")).to_contain_text("KiB")
    expect(page.locator("#queue-rows")).not_to_contain_text("\N{EN DASH}")
    assert page.evaluate(COLUMN_WIDTHS_SCRIPT) == pytest.approx(widths, abs=1)


def test_long_dialogs_open_at_their_top(console: Console, page: Page) -> None:
    declare(console.cluster.node("node1").amqp, "long.dialog")
    page.set_viewport_size({"width": 390, "height": 300})
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/queues/~2F/long.dialog/")
    dialog = page.get_by_role("dialog")
    for open_dialog in (lambda: page.keyboard.press("?"), page.locator("#failover").click) * 2:
        open_dialog()
        expect(dialog.get_by_role("heading").first).to_be_in_viewport(ratio=1)
        expect(dialog).to_have_js_property("scrollTop", 0)
        expect(dialog.locator(":focus")).to_be_in_viewport()
        assert dialog.evaluate("dialog => (dialog.scrollTop = 10000, dialog.scrollTop)") > 0
        page.keyboard.press("Escape")
        expect(dialog).to_be_hidden()


def test_no_button_or_number_is_clipped_on_a_phone(console: Console, page: Page) -> None:
    name = "phone.celeryev.0f8fad5b-d9cb-469f-a165-70867728950e"
    port = console.cluster.node("node1").amqp
    declare(port, name)
    page.set_viewport_size({"width": 390, "height": 844})
    sign_in(page, console, "operator")
    with Publisher(port, name):
        for path in ("", "nodes/", "replicas/", "connections/", f"queues/~2F/{name}/", "queues/?q=phone."):
            page.goto(f"{console.url}/clusters/local/{path}")
            assert find_clipped(page) == [], path
        # A live update must not undo the stacking.
        page.evaluate(OBSERVE_SHIFTS_SCRIPT, 1)
        assert find_clipped(page) == []
    table = page.locator("table.queues")
    assert table.locator(".name").first.evaluate("name => name.scrollWidth <= name.clientWidth")
    table.evaluate("table => (table.style.minWidth = '1000px')")
    assert find_clipped(page) != [], "the check must detect a table that is too wide"


@pytest.mark.parametrize("width", [1280, 390])
def test_broker_users_have_the_layout_of_djangos_lists(console: Console, page: Page, width: int) -> None:
    """The page has its own template, which must follow the structure that Django's styles expect."""
    page.set_viewport_size({"width": width, "height": 844})
    sign_in(page, console, "admin")

    def measure(path: str) -> dict[str, int]:
        page.goto(f"{console.url}/admin/{path}/")
        parts = ("#toolbar", "#changelist-form", "#changelist-filter")
        return {part: page.locator(part).evaluate("(element) => element.offsetLeft") for part in parts}

    assert measure("accounts/user") == measure("brokers/brokeruser")
    assert page.evaluate("document.documentElement.scrollWidth") == width
