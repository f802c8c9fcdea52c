"""Pages for the console benchmark: their URLs, render times and live update latencies."""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from itertools import cycle, islice
from typing import Any
from urllib.parse import urlencode

from brokers.text.naming import NameConverter, dom_id
from tests.bench.console_load import active_queues
from tests.bench.console_sockets import BrowserPool
from tests.bench.processes import cpu_seconds
from tests.browser.conftest import PASSWORD, Console

CLUSTER = "/clusters/local/"
DEFAULT_VHOST_SEGMENT = NameConverter().to_url("/")
"""The virtual host "/" as it appears in URLs."""
SORTS = ("name", "-name", "-ready", "-publish", "-deliver", "leader", "-consumers", "-lag")
FILTERS: tuple[dict[str, str], ...] = (
    {},
    {"q": "orders.00"},
    {"q": "5"},
    {"backlog": "1"},
    {"no_consumers": "1"},
    {"type": "replicated"},
    {"state": "running"},
    {"page": "3"},
)
TIMED_PAGES = (
    "queues/",
    "queues/?sort=-ready",
    "queues/?q=7&no_consumers=1&sort=-publish",
    "queues/?page=150&sort=leader",
    f"queues/{DEFAULT_VHOST_SEGMENT}/orders.00003/",
    "",
    "nodes/",
    "replicas/",
)
REQUESTS = 9


def page_urls(browsers: int, queue_count: int) -> list[str]:
    """Return one URL per browser: 60% queue lists with varied sorting and filters, 20% queue pages, 10%
    overview, 10% nodes.
    """
    tables = [
        f"{CLUSTER}queues/?{urlencode({**filters, 'sort': sort})}" for sort in SORTS for filters in FILTERS
    ]
    queues = [f"{CLUSTER}queues/{DEFAULT_VHOST_SEGMENT}/{name}/" for name in active_queues(queue_count)]
    mixed: list[str] = []
    for share, pages in ((0.6, tables), (0.2, queues), (0.1, [CLUSTER]), (0.1, [f"{CLUSTER}nodes/"])):
        mixed += islice(cycle(pages), round(browsers * share))
    return mixed


def sign_in(console: Console) -> str:
    """Sign in as the admin and return the Cookie header."""
    connection = HTTPConnection("localhost", console.port)
    connection.request("GET", "/login/")
    response = connection.getresponse()
    response.read()
    cookies: SimpleCookie = SimpleCookie()
    _load_cookies(cookies, response.headers.get_all("Set-Cookie", []))
    form = {"login": "admin", "username": "admin", "password": PASSWORD}
    token = next(cookie.value for name, cookie in cookies.items() if "csrf" in name)
    headers = {
        "Cookie": _cookie_header(cookies),
        "Content-Type": "application/x-www-form-urlencoded",
        "Referer": f"{console.url}/login/",
    }
    connection.request("POST", "/login/", urlencode({**form, "csrfmiddlewaretoken": token}), headers)
    response = connection.getresponse()
    response.read()
    assert response.status == 302, f"sign-in failed with HTTP {response.status}"
    _load_cookies(cookies, response.headers.get_all("Set-Cookie", []))
    return _cookie_header(cookies)


def _load_cookies(cookies: SimpleCookie, lines: list[str]) -> None:
    for line in lines:
        cookies.load(line)


def _cookie_header(cookies: SimpleCookie) -> str:
    return "; ".join(f"{name}={cookie.value}" for name, cookie in cookies.items())


def time_pages(console: Console, cookies: str) -> dict[str, dict[str, float]]:
    """Time each page, separating the first request after startup from the later ones."""
    connection = HTTPConnection("localhost", console.port)
    results = {}
    for page in TIMED_PAGES:
        times = []
        used = []
        for _ in range(REQUESTS):
            started = time.perf_counter()
            before = cpu_seconds(console.pid)
            connection.request("GET", CLUSTER + page, headers={"Cookie": cookies})
            response = connection.getresponse()
            body = response.read()
            times.append((time.perf_counter() - started) * 1000)
            used.append((cpu_seconds(console.pid) - before) * 1000)
            assert response.status == 200, f"{page}: {response.status} {body[:200]!r}"
        results[page or "overview"] = {
            "first_ms": round(times[0], 1),
            "median_ms": round(statistics.median(times[1:]), 1),
            "cpu_ms": round(statistics.fmean(used[1:]), 1),
            "kb": round(len(body) / 1000, 1),
        }
    return results


def latencies(
    browsers: BrowserPool, confirmed: dict[str, list[tuple[float, int]]], start: float, end: float
) -> dict[str, Any]:
    """Summarize the milliseconds from a confirm to its live update, per change and socket."""
    by_id = {dom_id("/", name): name for name in confirmed}
    results: dict[str, list[float]] = {"tables": [], "queue pages": []}
    parsed: dict[str, list[tuple[str, int]]] = {}
    for socket in browsers.sockets:
        queue_page = re.fullmatch(rf"{CLUSTER}queues/{re.escape(DEFAULT_VHOST_SEGMENT)}/([^/]+)/", socket.url)
        kind = "queue pages" if queue_page else "tables"
        shown: dict[str, int] = {}
        for at, text in socket.messages:
            if queue_page:
                match = _MESSAGES.search(text)
                rows = [(queue_page[1], _number(match[1]))] if match else []
            else:
                rows = parsed.get(text) or parsed.setdefault(text, list(_rows(text, by_id)))
            if _ALL_ROWS in text:
                # A row that leaves the page and returns later does not count as a late update.
                shown = {name: shown[name] for name, _ in rows if name in shown}
            for name, ready in rows:
                last = shown.get(name)
                shown[name] = ready
                if last is None:
                    continue
                results[kind] += [
                    (at - when) * 1000
                    for when, count in confirmed[name][last:ready]
                    if start <= when < end and count > last
                ]
    return {kind: _summarize(values) for kind, values in results.items()}


_MESSAGES = re.compile(r'id="queue-messages"[^>]*>([^<]*)<')
_ALL_ROWS = '<tbody id="queue-rows"'
_ROW = re.compile(r'<tr id="([^"]+)"(?:.*?<td class="num[^"]*">){3}([^<]*)</td>', re.DOTALL)
"""A row's ID and its ready messages, which follow the lag and the dead letters."""


def _rows(text: str, by_id: dict[str, str]) -> Iterator[tuple[str, int]]:
    for match in _ROW.finditer(text):
        if match[1] in by_id:
            yield by_id[match[1]], _number(match[2])


def _number(text: str) -> int:
    return int(re.sub(r"\D", "", text) or 0)


def _summarize(values: list[float]) -> dict[str, float]:
    if not values:
        return {"changes": 0}
    ordered = sorted(values)
    return {
        "changes": len(ordered),
        "median": round(statistics.median(ordered), 1),
        "p99": round(ordered[int(len(ordered) * 0.99)], 1),
        "max": round(ordered[-1], 1),
        "over_1_s": sum(value > 1000 for value in ordered),
    }
