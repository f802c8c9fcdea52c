"""XSS tests: names of virtual hosts, queues, exchanges, users and clients are never executed.

The Content Security Policy is disabled here. It would block most attacks, but the pages must not depend on
it. Such names must not make a page wider than a phone either.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final
from urllib.parse import quote, urlsplit

import pika
import pytest
from django.urls import reverse
from playwright.sync_api import Browser, BrowserContext, Page, ViewportSize, expect

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import NotFound
from tests.browser.conftest import PASSWORD, TIMEOUT_MS, Console, sign_in
from tests.browser.crawl import CrawledPage, crawl_pages, swap_content
from tests.cluster.harness import Cluster

MARKER: Final = "owned"
NAME: Final = (
    f"\"'><script>{MARKER}()</script><img src=x onerror={MARKER}()><b hx-get=/{MARKER} hx-trigger=load>"
)
LINK: Final = f"javascript:{MARKER}()"
VALUES: Final[dict[str, Any]] = {
    "cluster": "local", "vhost": NAME, "name": "hello", "user": NAME, "node": "node1", "rule": "fsync-slow",
    "slug": "fsync-slow", "kind": "webhook",
}  # fmt: skip
TRACK_UPDATES_SCRIPT: Final = (
    "document.addEventListener('htmx:wsAfterMessage', () => { window.updated = true; });"
)
PHONE: Final = ViewportSize(width=390, height=844)
HAS_JAVASCRIPT_URL_SCRIPT: Final = """
    [...document.querySelectorAll('[href], [src], [action], [formaction]')].some((element) =>
      [...element.attributes].some(({ name, value }) => name !== 'value' && /^\\s*javascript:/i.test(value)))
"""


@contextmanager
def hostile_objects(cluster: Cluster) -> Iterator[None]:
    """Create one object of each kind with a hostile name, and delete them all afterward."""
    adapter = EmbeddedCluster(cluster.config.home)
    administration = adapter.administration()
    parameters = pika.ConnectionParameters(
        "127.0.0.1",
        cluster.node("node1").amqp,
        NAME,
        pika.PlainCredentials(NAME, PASSWORD),
        heartbeat=0,
        client_properties={"connection_name": NAME, "product": NAME, "version": LINK, NAME: NAME},
    )
    try:
        administration.set_vhost(NAME, description=NAME)
        administration.set_user(NAME, password=PASSWORD, tags=())
        administration.set_permission(PermissionRow(".*", ".*", ".*", user=NAME, vhost=NAME))
        administration.set_policy(PolicyRow(NAME, ".*", vhost=NAME, definition={"max-length": 1000}))
        with pika.BlockingConnection(parameters) as connection:
            _fill(connection.channel())
            yield
    finally:
        for delete in (administration.delete_vhost, administration.delete_user):
            with suppress(NotFound):
                delete(NAME)


def _fill(channel: Any) -> None:
    channel.exchange_declare(NAME, "topic", durable=True)
    channel.queue_declare(LINK, durable=True)
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": LINK}
    channel.queue_declare(NAME, durable=True, arguments=arguments)
    channel.queue_bind(NAME, NAME, NAME, {NAME: NAME})
    channel.confirm_delivery()
    properties = pika.BasicProperties(headers={NAME: NAME, "x-exception": NAME}, message_id=NAME, type=NAME)
    for _ in range(3):
        channel.basic_publish(NAME, NAME, NAME.encode(), properties)
    method, _, _ = channel.basic_get(NAME)
    channel.basic_reject(method.delivery_tag, requeue=False)
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume(NAME, lambda *args: None, consumer_tag=NAME)


@pytest.mark.slow
def test_names_are_never_executed(console: Console, chromium: Browser) -> None:
    context = chromium.new_context(bypass_csp=True, viewport=PHONE)
    context.set_default_timeout(TIMEOUT_MS)
    context.add_init_script(TRACK_UPDATES_SCRIPT)
    executed: list[str] = []
    context.expose_binding(MARKER, lambda source, *args: executed.append(source["page"].url))
    context.on(
        "request",
        lambda request: executed.append(request.url) if urlsplit(request.url).path == f"/{MARKER}" else None,
    )
    try:
        with hostile_objects(console.cluster):
            _visit_all_pages(console, context, executed)
    finally:
        context.close()


def test_a_confirmed_external_link_is_not_taken_for_the_consoles_own(console: Console, page: Page) -> None:
    sign_in(page, console, "admin")
    url = f"{console.url}{reverse('definitions', args=['local'])}"
    page.goto("about:blank")
    page.set_content(f'<a href="{url}">Another site</a>')
    page.get_by_role("link").click()
    with page.expect_request(url) as confirmed, page.expect_download():
        page.get_by_role("link", name="Open link").click()
    assert confirmed.value.headers["referer"] == f"{console.url}/"


def test_a_link_to_a_dialog_inserts_only_the_html_of_a_cluster_page(console: Console, page: Page) -> None:
    queue = f"<b id={MARKER} hx-get=/{MARKER} hx-trigger=load>"
    queue_path = reverse("queue", args=("local", "/", queue))

    def follow_link(path: str) -> None:
        page.goto("about:blank")
        page.goto(f"{console.url}/clusters/local/#open={quote(path, safe='')}")

    # The page sends the dialog's request before its load event, so it has been recorded when `goto` returns.
    page.add_init_script(
        "window.requests = []; window.responses = [];"
        "document.addEventListener('htmx:beforeSend', ({ detail }) => requests.push(detail.pathInfo.requestPath));"
        "document.addEventListener('htmx:afterRequest',"
        "  ({ detail }) => responses.push([detail.pathInfo.requestPath, detail.xhr.responseText]));"
    )
    sign_in(page, console, "admin")
    with pika.BlockingConnection(
        pika.ConnectionParameters("127.0.0.1", console.cluster.node("node1").amqp, heartbeat=0)
    ) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True)
        try:
            channel.basic_publish("", queue, queue.encode())
            for path in (f"{queue_path}messages/0/?download", "/clusters/local/queues/?format=csv"):
                console.cluster.wait_for(
                    lambda path=path: queue in page.request.get(f"{console.url}{path}").text(),  # type: ignore[misc]
                    "the download contains the markup",
                )
                follow_link(path)
                page.wait_for_function("path => responses.some(([other]) => other === path)", arg=path)
                assert queue in dict(page.evaluate("responses"))[path]
                assert page.locator("#dialog").inner_html() == ""
            for path in ("/clusters/../account/", "/clusters/%2e%2e/account/", "/clusters/..\\account/"):
                follow_link(path)
                assert path not in page.evaluate("requests")
            follow_link(f"{queue_path}publish/")
            assert f"{queue_path}publish/" in page.evaluate("requests")
            expect(page.get_by_role("dialog")).to_be_visible()
        finally:
            channel.queue_delete(queue)


def _visit_all_pages(console: Console, context: BrowserContext, executed: list[str]) -> None:
    page = context.new_page()
    page.set_content(NAME)
    _assert_payload_executes(page, executed)
    sign_in(page, console, "admin")
    swap_content(page, CrawledPage("", f"<main id=main>{NAME}</main>"))
    _assert_payload_executes(page, executed)
    seeds = [
        reverse("queue", args=("local", NAME, NAME)),
        reverse("dead-letter-queue", args=("local", NAME, LINK)),
        reverse("exchange", args=("local", NAME, NAME)),
        reverse("settings-user", args=("local", NAME)),
        reverse("connections", args=("local",)),
        reverse("search", args=("local",)) + f"?q={MARKER}",
    ]
    crawled = crawl_pages(context.request, console.url, seeds, VALUES, containing=MARKER)
    print(f"{len(crawled)} pages: {', '.join(crawled)}")
    assert len(crawled) > 20
    for crawled_page in sorted(crawled.values(), key=_is_live, reverse=True):
        if _is_live(crawled_page):
            page.goto(f"{console.url}{crawled_page.url}", wait_until="load")
            page.wait_for_function("window.updated")
        else:
            swap_content(page, crawled_page)
        assert not page.evaluate(HAS_JAVASCRIPT_URL_SCRIPT), f"{crawled_page.url} contains a javascript: URL"
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), (
            f"{crawled_page.url} is too wide"
        )
        assert executed == []
    _check_htmx_fragments(page, f"{console.url}{seeds[0]}")
    assert executed == []


def _is_live(page: CrawledPage) -> bool:
    return "ws-connect=" in page.source


def _assert_payload_executes(page: Page, executed: list[str]) -> None:
    """Check the test itself: an unescaped name must trigger both the image handler and the script or htmx
    request.
    """
    for _ in range(TIMEOUT_MS // 50):
        if len(executed) == 2:
            break
        page.wait_for_timeout(50)
    assert len(executed) == 2
    executed.clear()


def _check_htmx_fragments(page: Page, url: str) -> None:
    """Load the fragments that htmx inserts: the search results and a dialog."""
    page.goto(url)
    page.locator("#global-search").fill(MARKER)
    expect(page.locator("#search-results a").first).to_contain_text(MARKER)
    page.keyboard.press("Escape")
    page.locator("#failover").click()
    expect(page.get_by_role("dialog").get_by_text("Leadership will move")).to_be_visible()
