"""The topology graph fits the window, and can be zoomed and panned by mouse, keyboard and touch."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final

import pytest
from pika.adapters.blocking_connection import BlockingChannel
from playwright.sync_api import FloatRect, Locator, Page, expect

from tests.browser.clicks import at_most_clicks
from tests.browser.conftest import Console, sign_in
from tests.cluster.clients import channel_on

pytestmark = pytest.mark.slow

EXCHANGES: Final = tuple(f"zoom.{number}" for number in range(5))
"""A chain of exchanges that is wider than a laptop's screen."""


@pytest.fixture
def channel(console: Console) -> Iterator[BlockingChannel]:
    with channel_on(console.cluster, "node1") as channel:
        for name in EXCHANGES:
            channel.exchange_declare(name)
        for source, destination in pairwise(EXCHANGES):
            channel.exchange_bind(destination, source, "key")
        yield channel
        for name in EXCHANGES:
            channel.exchange_delete(name)


def open_graph(console: Console, page: Page, width: int, height: int) -> Locator:
    """Open the topology page and return the vertex in the middle of the chain."""
    page.set_viewport_size({"width": width, "height": height})
    sign_in(page, console, "viewer")
    page.goto(f"{console.url}/clusters/local/topology/")
    expect(page.locator("html")).to_have_attribute("data-socket", "open")
    expect(page.locator(".vertex", has_text="zoom.")).to_have_count(len(EXCHANGES))
    return page.locator(".vertex", has_text=EXCHANGES[2]).locator("rect")


def box_of(element: Locator) -> FloatRect:
    box = element.bounding_box()
    assert box is not None
    return box


def center_of(element: Locator) -> tuple[float, float]:
    box = box_of(element)
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


@pytest.mark.usefixtures("channel")
@pytest.mark.parametrize(("width", "height"), [(1280, 720), (390, 844)])
def test_graph_fits_the_window(console: Console, page: Page, width: int, height: int) -> None:
    open_graph(console, page, width, height)
    for vertex in page.locator(".vertex > rect").all():
        expect(vertex).to_be_in_viewport(ratio=0.99)


def test_mouse_zooms_and_pans_and_the_view_survives_updates(
    console: Console, page: Page, channel: BlockingChannel
) -> None:
    vertex = open_graph(console, page, 1280, 720)
    url = page.url
    fitted = box_of(vertex)
    x, y = center_of(vertex)
    page.mouse.move(x, y)
    page.keyboard.down("Control")
    page.mouse.wheel(0, -100)
    page.keyboard.up("Control")
    expect(page.locator("#graph-viewport")).to_have_css("cursor", "grab")
    assert box_of(vertex)["width"] > 1.3 * fitted["width"]
    assert center_of(vertex)[0] == pytest.approx(x, abs=2)

    page.mouse.move(*center_of(vertex))
    page.mouse.down()
    page.mouse.move(x - 60, y, steps=5)
    page.mouse.up()
    panned = box_of(vertex)
    assert center_of(vertex)[0] == pytest.approx(x - 60, abs=3)

    channel.exchange_bind(EXCHANGES[1], EXCHANGES[0], "added")
    expect(page.locator("#graph")).to_contain_text("added")
    assert page.url == url, "dragging a vertex followed its link"
    assert (box_of(vertex)["x"], box_of(vertex)["width"]) == pytest.approx(
        (panned["x"], panned["width"]), abs=1
    )

    with at_most_clicks(page, 3):
        page.get_by_role("button", name="Fit to window").click()
        assert box_of(vertex)["width"] == pytest.approx(fitted["width"], abs=1)
        page.get_by_role("button", name="Zoom in").click()
        vertex.click()
        page.wait_for_url("**around=*")


@pytest.mark.usefixtures("channel")
def test_keyboard_zooms_and_pans(console: Console, page: Page) -> None:
    vertex = open_graph(console, page, 1280, 720)
    fitted = box_of(vertex)
    viewport = page.get_by_role("group", name="Topology graph")
    for key in "+++-":
        viewport.press(key)
    assert box_of(vertex)["width"] == pytest.approx(1.4**2 * fitted["width"], rel=0.02)
    scroll_left = viewport.evaluate("element => element.scrollLeft")
    viewport.press("ArrowRight")
    expect(viewport).not_to_have_js_property("scrollLeft", scroll_left)
    viewport.press("0")
    assert box_of(vertex)["width"] == pytest.approx(fitted["width"], abs=1)


@pytest.mark.usefixtures("channel")
def test_touch_zooms_and_pans(console: Console, page: Page) -> None:
    devtools = page.context.new_cdp_session(page)
    devtools.send("Emulation.setTouchEmulationEnabled", {"enabled": True, "maxTouchPoints": 2})
    vertex = open_graph(console, page, 390, 844)
    fitted = box_of(vertex)
    viewport = page.locator("#graph-viewport")

    def swipe(*positions: tuple[int, ...]) -> None:
        """Move the fingers through ``positions``, which are offsets from the center of the viewport."""
        x, y = center_of(viewport)
        for step, offsets in enumerate((*positions, ())):
            kind = "touchStart" if step == 0 else "touchMove" if offsets else "touchEnd"
            points = [{"x": x + offset, "y": y} for offset in offsets]
            devtools.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points})

    swipe((-30, 30), (-60, 60), (-90, 90))
    assert box_of(vertex)["width"] == pytest.approx(3 * fitted["width"], rel=0.1)
    scroll_left = viewport.evaluate("element => element.scrollLeft")
    swipe((0,), (-40,), (-80,))
    expect(viewport).not_to_have_js_property("scrollLeft", scroll_left)
