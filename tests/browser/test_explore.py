"""Browser tests of the Explore page, with a collector that stores a real cluster's metrics."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from typing import Literal

import pytest
from playwright.sync_api import Page, expect

from brokers.text.formatting import UNKNOWN
from tests.browser.clicks import at_most_clicks
from tests.browser.conftest import Console, sign_in
from tests.browser.traffic import declare
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

COLLECTOR_SCRIPT = "from django.core.management import call_command\ncall_command('collect')"


@pytest.fixture
def collector(console: Console) -> Iterator[None]:
    with console.run_in_background(COLLECTOR_SCRIPT):
        yield


@pytest.mark.usefixtures("collector")
def test_explore_by_clicking(console: Console, page: Page) -> None:
    declare(console.cluster.node("node1").amqp, "explored")
    sign_in(page, console, "viewer")
    page.keyboard.press("g")
    page.keyboard.press("x")
    expect(page.get_by_role("heading", name="Explore")).to_be_visible()

    last_value = page.locator(".chart-summary [data-last]").first
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while last_value.count() == 0 or last_value.text_content() == UNKNOWN:
        assert time.monotonic() < deadline, "no metrics were collected"
        page.wait_for_timeout(500)
        page.reload()
    page.get_by_label("Metrics for").select_option(label="queues")
    expect(page).to_have_url(re.compile("kind=queue"))
    names = f"{console.url}/clusters/local/series/subjects.json?kind=queue&q=explored"
    while page.request.get(names).json() != {"names": ["explored"]}:
        assert time.monotonic() < deadline, "no metrics were collected for the queue"
        page.wait_for_timeout(500)
    page.get_by_role("combobox", name="add", exact=True).fill("explored")
    page.get_by_role("button", name="Show", exact=True).click()
    expect(page.get_by_role("checkbox", name="explored")).to_be_checked()
    page.get_by_role("combobox", name="Add metric").click()
    page.get_by_role("option", name="Consumers", exact=True).click()  # submits the form automatically
    expect(page.locator("figure")).to_have_count(2)
    page.get_by_role("link", name="24 h", exact=True).click()
    expect(page).to_have_url(re.compile("range=24h.*of=explored.*metric=consumers"))

    figure = page.locator("figure").first
    figure.get_by_role("button", name="More options for").click()
    link = figure.get_by_role("link", name="Download as CSV")
    text = page.request.get(console.url + str(link.get_attribute("href"))).text()
    assert text.startswith("time (UTC),"), text[:200]
    assert "(messages)" in text.splitlines()[0]
    if page.evaluate("typeof uPlot !== 'undefined'"):
        with page.expect_download() as download:
            figure.get_by_role("button", name="Download as PNG").click()
        assert download.value.suggested_filename.endswith(".png")


def test_metrics_are_added_by_searching(console: Console, page: Page) -> None:
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/explore/?metric=ready")
    picker = page.get_by_role("combobox", name="Add metric")
    options = page.get_by_role("listbox").get_by_role("option")
    expect(page.get_by_role("checkbox")).to_have_count(1)
    with at_most_clicks(page, 1):
        picker.click()
        picker.fill("no such metric")
        expect(page.locator(".picker").get_by_role("status")).to_have_text("No matches")
        picker.fill("lag replica")
        expect(options).to_have_count(3)
        picker.press("ArrowUp")
        expect(picker).to_have_attribute("aria-activedescendant", str(options.last.get_attribute("id")))
        picker.press("Escape")
        expect(options).to_have_count(0)
        picker.fill("deliver")
        picker.press("Enter")
        expect(page.get_by_role("checkbox", name="Delivered")).to_be_checked()
    expect(picker).to_be_focused()
    page.get_by_role("checkbox", name="Ready").click()
    expect(page.get_by_role("checkbox")).to_have_count(1)
    assert re.findall(r"metric=(\w*)", page.url) == ["deliver_rate"]


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_metric_has_the_same_color_in_live_and_stored_charts(
    console: Console, page: Page, theme: Literal["light", "dark"]
) -> None:
    declare(console.cluster.node("node1").amqp, "colored")
    page.emulate_media(color_scheme=theme)
    sign_in(page, console, "viewer")

    def read_colors(path: str, entry: str, *labels: str) -> list[str]:
        page.goto(f"{console.url}/clusters/local/{path}")
        swatches = (page.locator(entry, has_text=label).locator(".swatch").first for label in labels)
        return [swatch.evaluate("swatch => getComputedStyle(swatch).color") for swatch in swatches]

    live = read_colors("queues/~2F/colored/", ".legend li", "ready", "unack", "published", "delivered")
    stored = read_colors(
        "queues/~2F/colored/charts/", ".chart-name", "Ready", "Unacked", "Published", "Delivered"
    )
    assert stored == live
    assert len(set(live)) == len(live)
