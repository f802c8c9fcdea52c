"""Take screenshots of every page with demo data, in both themes and from desktop to phone size.

    python -m tests.browser.screenshots --out DIR [--only overview,queues] [--language zh-hans]

This starts its own cluster and console, waits for data, and writes one PNG per page and ``sheet.html``, which
shows them side by side.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from html import escape
from pathlib import Path
from typing import Final, Literal

from playwright.sync_api import Browser, Error, expect, sync_playwright

from tests.browser.clipping import find_clipped
from tests.browser.conftest import ARGUMENTS, CHROMIUM, Console, sign_in
from tests.cluster.harness import Cluster

WARM_UP_S: Final = 90.0
"""Traffic before the first screenshot, so that charts have data."""
COLLECTOR: Final = "from django.core.management import call_command; call_command('collect')"
QUEUE: Final = "queues/demo/payments/"
DEAD: Final = "dead-letters/demo/emails.dead/"

PAGES: Final[Mapping[str, str]] = {
    "overview": "",
    "events": "events/",
    "incident-report": "events/report/?range=5m",
    "queues": "queues/",
    "queues-filtered": "queues/?q=orders&sort=-ready",
    "queue": QUEUE,
    "queue-gone": "queues/~2F/never-declared/",
    "queue-consumers": f"{QUEUE}consumers/",
    "queue-setup": f"{QUEUE}setup/",
    "queue-messages": f"{QUEUE}messages/",
    "queue-tail": f"{QUEUE}tail/",
    "queue-messages-searched": f"{QUEUE}messages/?search=order%3D5*",
    "move-messages": f"{DEAD}redrive/?of_queue=1&search=TimeoutError&to_queue=emails",
    "publish": f"{QUEUE}publish/",
    "purge": f"{QUEUE}purge/",
    "history": f"{QUEUE}history/",
    "replay": f"{QUEUE}replay/",
    "drill": f"{QUEUE}drill/",
    "failover": f"{QUEUE}failover/",
    "lag": "lag/",
    "tasks": "tasks/",
    "task-workers": "tasks/workers/",
    "dead-letters": "dead-letters/",
    "dead-letter-queue": DEAD,
    "dead-letter-messages": f"{DEAD}messages/",
    "redrive": f"{DEAD}redrive/",
    "discard": f"{DEAD}discard/",
    "topology": "topology/",
    "exchanges": "topology/exchanges/",
    "policies": "topology/policies/",
    "connections": "connections/",
    "channels": "connections/channels/",
    "consumers": "connections/consumers/",
    "nodes": "nodes/",
    "node": "nodes/node1/",
    "drain": "nodes/node1/drain/",
    "replicas": "replicas/",
    "readiness": "readiness/",
    "backups": "backups/",
    "backup-new": "backups/new/",
    "schedule": "backups/schedule/",
    "standby": "standby/",
    "drills": "drills/",
    "alerts": "alerts/",
    "alerts-history": "alerts/history/",
    "silences": "alerts/silences/",
    "maintenance": "alerts/maintenance/",
    "rules": "alerts/rules/",
    "rule": "alerts/rules/of/queue-limit-forecast/",
    "runbook": "/runbooks/node-down/",
    "operations": "operations/",
    "audit": "audit/",
    "settings": "settings/",
    "notification-channels": "settings/channels/",
    "notification-routes": "settings/channels/routes/?severity=critical",
    "notification-log": "settings/channels/log/",
    "webhook": "settings/channels/add/webhook/",
    "search": "search/?q=pay",
    "message-search": "search/messages/?search=4711",
    "styleguide": "/styleguide/",
    "tokens": "/account/tokens/",
    "second-factor": "/account/second-factor/",
    "not-found": "/nothing/",
    "admin": "/admin/",
    "admin-accounts": "/admin/accounts/user/",
}
"""URLs by screenshot name, relative to the cluster's URL unless they start with a slash."""

DOCS_IMAGE_WIDTH: Final = 1440
DOCS_IMAGES: Final[Mapping[str, tuple[str, int]]] = {
    "demo.png": ("overview", 860),
    "overview.png": ("overview", 1400),
    "queue.png": ("queue", 1330),
    "search.png": ("message-search", 860),
    "topology.png": ("topology", 680),
}
"""The images in docs/img, each with its key in ``PAGES`` and its height in pixels."""
MAX_PHONE_WIDTH: Final = 600


@dataclass(frozen=True, slots=True)
class Variant:
    """A theme and a viewport size."""

    theme: Literal["dark", "light"]
    width: int
    height: int

    @property
    def name(self) -> str:
        """The file name suffix."""
        return f"{self.theme}-{self.width}"


VARIANTS: Final = (
    Variant("dark", 1440, 900),
    Variant("light", 1440, 900),
    Variant("light", 1024, 768),
    Variant("dark", 390, 844),
    Variant("light", 390, 844),
)


def capture_pages(
    browser: Browser, console: Console, out: Path, only: set[str], language: str
) -> Iterator[str]:
    """Take the screenshots and yield each problem found: an error, an overflow or a clipped button on a phone."""
    for variant in VARIANTS:
        context = browser.new_context(
            color_scheme=variant.theme,
            viewport={"width": variant.width, "height": variant.height},
            timezone_id="Europe/Berlin",
            extra_http_headers={"Accept-Language": language},
        )
        context.set_default_timeout(60_000)
        page = context.new_page()
        errors: list[str] = []
        page.on("pageerror", partial(_record_error, errors))
        page.goto(f"{console.url}/login/")
        page.screenshot(path=out / f"login-{variant.name}.png")
        context.add_cookies([{"name": "language", "value": "en", "url": console.url}])
        sign_in(page, console, "admin")
        context.add_cookies([{"name": "language", "value": language, "url": console.url}])
        for name, url in PAGES.items():
            if only and name not in only:
                continue
            errors.clear()
            path = url if url.startswith("/") else f"/clusters/local/{url}"
            response = page.goto(f"{console.url}{path}")
            page.wait_for_timeout(700)  # wait for a live update and for charts to render
            page.screenshot(path=out / f"{name}-{variant.name}.png", full_page=True)
            overflow_px = page.evaluate("document.documentElement.scrollWidth - innerWidth")
            if overflow_px > 0:
                yield f"{name}, {variant.name}: {overflow_px} px wider than the screen"
            if variant.width <= MAX_PHONE_WIDTH and not name.startswith("admin"):
                yield from (f"{name}, {variant.name}: {problem}" for problem in find_clipped(page))
            if response is not None and response.status >= 500:
                yield f"{name}: HTTP {response.status}"
            yield from (f"{name}: {error}" for error in errors)
        context.close()


def capture_docs_images(browser: Browser, console: Console, out: Path) -> None:
    """Write the documentation's screenshots to ``out``."""
    page = browser.new_page(color_scheme="light", timezone_id="UTC")
    page.set_default_timeout(60_000)
    sign_in(page, console, "admin")
    for image, (page_name, height) in DOCS_IMAGES.items():
        page.set_viewport_size({"width": DOCS_IMAGE_WIDTH, "height": height})
        response = page.goto(f"{console.url}/clusters/local/{PAGES[page_name]}")
        if response is None or not response.ok:
            raise RuntimeError(f"Cannot capture {image}: {page.url} did not load.")
        page.wait_for_timeout(2_000)  # Charts load after the page.
        expect(page.locator("#scan-stop")).to_be_hidden(timeout=60_000)
        page.screenshot(path=out / image)
    page.close()


def _record_error(errors: list[str], error: Error) -> None:
    errors.append(str(error))


def write_contact_sheet(out: Path) -> Path:
    """Write an HTML page that shows all screenshots in ``out``, one row per page."""
    pictures = sorted(path.name for path in out.glob("*.png"))
    names = sorted({picture.rsplit("-", 2)[0] for picture in pictures})
    rows = [
        f"<h2>{escape(name)}</h2><div>"
        + "".join(
            f'<a href="{escape(filename)}">'
            f'<img src="{escape(filename)}" alt="{escape(filename)}" height="420"></a> '
            for filename in pictures
            if filename.rsplit("-", 2)[0] == name
        )
        + "</div>"
        for name in names
    ]
    target = out / "sheet.html"
    target.write_text(
        "<!DOCTYPE html><meta charset=utf-8><title>mqconsole: all pages</title>" + "".join(rows),
        encoding="utf-8",
    )
    return target


def main() -> int:
    """Take the screenshots and return 1 if any page has a problem."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--docs", action="store_true", help="capture only the documentation's images")
    parser.add_argument("--only", default="", help="comma-separated page names")
    parser.add_argument("--language", default="en", choices=("en", "zh-hans"))
    parser.add_argument(
        "--settle", type=float, default=WARM_UP_S, help="seconds of traffic before the first screenshot"
    )
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    only = {name for name in options.only.split(",") if name}
    problems = []
    with tempfile.TemporaryDirectory() as home, Cluster(Path(home) / "home") as cluster:
        console = Console(cluster)
        try:
            cluster.start()
            console.prepare()
            console.start()
            with console.run_in_background(COLLECTOR), sync_playwright() as playwright:
                console.manage("demo", "start")
                time.sleep(options.settle)
                browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
                if options.docs:
                    capture_docs_images(browser, console, options.out)
                    browser.close()
                    return 0
                for problem in capture_pages(browser, console, options.out, only, options.language):
                    print(problem, file=sys.stderr)
                    problems.append(problem)
                browser.close()
        finally:
            console.close()
    print(write_contact_sheet(options.out))
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
