"""Check WCAG 2.2 AA with axe-core on every page and dialog, in both themes, on desktop and phone."""

from __future__ import annotations

import re
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, ViewportSize, expect

from brokers.framework.ui.navigation import GROUPS
from tests.browser.axe import find_violations, install
from tests.browser.clipping import find_clipped
from tests.browser.conftest import PASSWORD, TIMEOUT_MS, Console, sign_in
from tests.browser.crawl import CrawledPage, crawl_pages, swap_content
from tests.celery_client import send_task
from tests.cluster.clients import channel_on
from tests.prerequisites import skip_loudly

pytestmark = pytest.mark.slow

DEAD_LETTER_COUNT: Final = 5
CLUSTER: Final = "/clusters/local"
VALUES: Final[dict[str, Any]] = {
    "cluster": "local", "vhost": "/", "name": "axe", "node": "node1", "rule": "fsync-slow", "slug": "fsync-slow",
    "kind": "webhook",
}  # fmt: skip
SEEDS: Final = (
    f"{CLUSTER}/queues/~2F/axe/",
    f"{CLUSTER}/dead-letters/~2F/axe.dead/",
    f"{CLUSTER}/nodes/node1/",
    f"{CLUSTER}/operations/",
    f"{CLUSTER}/readiness/",
    f"{CLUSTER}/backups/",
    f"{CLUSTER}/alerts/",
    f"{CLUSTER}/alerts/silences/",
    f"{CLUSTER}/alerts/maintenance/",
    f"{CLUSTER}/settings/channels/",
)
WIDE: Final = ViewportSize(width=1400, height=900)
PHONE: Final = ViewportSize(width=390, height=844)
VARIANTS: Final[dict[str, tuple[ViewportSize, Literal["dark", "light"], Sequence[str]]]] = {
    "wide, dark": (WIDE, "dark", ()),
    "phone, light": (PHONE, "light", ("color-contrast", "target-size", "scrollable-region-focusable")),
}
"""The first variant checks all rules; the second, only those that depend on size and theme."""
LAYOUT_TAGS: Final = re.compile(r"<(?:html|link|script|body|nav|header)\b[^>]*>")
SETUP_SCRIPT: Final = (
    "from brokers.models import Cluster, Operation\n"
    "from brokers.framework.operations import worker\n"
    "from brokers.features.backups import schedule\n"
    "cluster = Cluster.objects.get()\n"
    "schedule.start(cluster, reason='accessibility check')\n"
    "for one in Operation.objects.filter(state='confirmed'): worker.run_slice(one.pk, 60)\n"
    "Operation.objects.create(kind='failover', cluster=cluster, target='queue axe in /', state='failed',\n"
    "    error='No majority of the replicas answered.', reason='a rehearsal')\n"
    "from tests.console import alert_factories as alerts\n"
    "from monitoring.alerts import actions\n"
    "from mqconsole.accounts.models import User\n"
    "from datetime import timedelta\n"
    "from django.utils import timezone\n"
    "now, day, who = timezone.now(), timedelta(days=1), User.objects.get(username='operator')\n"
    "cause = alerts.create_node_down_alert(cluster)\n"
    "alerts.create_lagging_alert(cluster, 'axe', cause=cause)\n"
    "actions.acknowledge(alerts.create_lagging_alert(cluster, 'axe.dead'), who, 'on it')\n"
    "alerts.create_lagging_alert(cluster, 'axe.other', state='pending', fired=None)\n"
    "actions.create_silence(who, cluster=cluster, subject='tmp.*', reason='a load test', ends=now + day)\n"
    "actions.create_maintenance_window(who, subject='node*', reason='patches',\n"
    "    starts=now, ends=now + day, zone='UTC')\n"
    "from monitoring.notifications import outbox\n"
    "from tests.console import notification_factories\n"
    "notification_factories.create_email_channel('ops@example.com')\n"
    "outbox.enqueue(cause.changes.all())\n"
)
"""Creates a backup, a failed operation, alerts in each state and a notification channel."""
CLEANUP_SCRIPT: Final = (
    "from monitoring.models import Alert, Channel, MaintenanceWindow, Silence\n"
    "for kind in (Alert, Channel, MaintenanceWindow, Silence): kind.objects.all().delete()"
)
"""Restores the console's state for later tests."""
EXPIRE_REAUTH_SCRIPT: Final = (
    "from django.contrib.sessions.backends.db import SessionStore\n"
    "session = SessionStore({key!r})\n"
    "session['authenticated_at'] = 0\n"
    "session.save()\n"
)
"""Expires the session's last re-authentication."""


@pytest.fixture(scope="module")
def axe(tmp_path_factory: pytest.TempPathFactory) -> str:
    if shutil.which("npm") is None:
        text = "npm is needed to install axe-core: apt-get install npm"
        skip_loudly(text)
    return install(tmp_path_factory.mktemp("axe"))


@pytest.fixture
def context(chromium: Browser, axe: str) -> Iterator[BrowserContext]:
    context = chromium.new_context(viewport=WIDE, color_scheme="dark", reduced_motion="reduce")
    context.set_default_timeout(TIMEOUT_MS)
    context.add_init_script(axe)
    yield context
    context.close()


@pytest.fixture
def _sample_data(console: Console) -> Iterator[None]:
    create_sample_data(console)
    yield
    console.run_code(CLEANUP_SCRIPT)


@pytest.mark.usefixtures("_sample_data")
def test_main_pages_are_accessible_in_both_themes(console: Console, context: BrowserContext) -> None:
    """Unlike the crawl below, this opens each section with its layout and live updates."""
    page = context.new_page()
    sign_in(page, console, "admin")
    urls = [link.get_attribute("href") for link in page.locator("#help [data-shortcut]").all()]
    assert len(urls) == sum(map(len, GROUPS)) - 1  # This cluster has no MQTT clients.
    problems = []
    for url in (*urls, SEEDS[0], f"{CLUSTER}/events/report/"):
        response = page.goto(f"{console.url}{url}")
        assert response is not None
        assert response.ok, url
        problems += [f"{url} {problem}" for problem in check_both_themes(page)]
    assert not problems, "\n".join(problems)


@pytest.mark.usefixtures("_sample_data")
@pytest.mark.parametrize("variant", ["wide, dark", "phone, light"])
def test_every_page_is_accessible(console: Console, context: BrowserContext, variant: str) -> None:
    page = context.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    sign_in(page, console, "admin")
    crawled = crawl_pages(context.request, console.url, SEEDS, VALUES)
    print(f"{len(crawled)} pages")
    common_layout, _ = Counter(map(_layout_of, crawled.values())).most_common(1)[0]
    names = sorted(crawled, key=lambda name: _layout_of(crawled[name]) != common_layout)
    problems = []
    size, theme, rules = VARIANTS[variant]
    page.set_viewport_size(size)
    page.emulate_media(color_scheme=theme)
    _open(page, console, crawled[names[0]])
    for name in names:
        if _layout_of(crawled[name]) == common_layout:
            swap_content(page, crawled[name])
        else:
            _open(page, console, crawled[name])
        page_problems = [*map(str, find_violations(page, *rules)), *errors]
        errors.clear()
        if (overflow_px := page.evaluate("document.documentElement.scrollWidth - innerWidth")) > 0:
            page_problems.append(f"{overflow_px} px wider than the screen")
        if size == PHONE:
            page_problems += find_clipped(page)
        problems += [f"{name} {crawled[name].url}: {problem}" for problem in page_problems]
    assert not problems, "\n".join(problems)
    assert len(crawled) > 60


def _layout_of(page: CrawledPage) -> tuple[str, ...]:
    """Return the tags that define a page's scripts, styles and layout."""
    return tuple(LAYOUT_TAGS.findall(page.source.partition("<main")[0]))


def _open(page: Page, console: Console, crawled_page: CrawledPage) -> None:
    """Open a page and remove the shared layout, which ``test_dialogs_are_accessible`` checks."""
    page.goto(f"{console.url}{crawled_page.url}", wait_until="load")
    page.evaluate("for (const one of document.querySelectorAll('#sidebar, .topbar, #help')) one.remove()")


def test_dialogs_are_accessible(console: Console, context: BrowserContext) -> None:
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("axe.dialogs", durable=True)
        channel.basic_publish("", "axe.dialogs", b"one")
    page = context.new_page()
    sign_in(page, console, "admin")
    page.goto(f"{console.url}{CLUSTER}/queues/~2F/axe.dialogs/")
    problems = check_both_themes(page)  # includes the shared layout
    page.set_viewport_size(PHONE)
    problems += [f"phone: {problem}" for problem in find_violations(page)]
    page.set_viewport_size(WIDE)
    page.keyboard.press("?")
    expect(page.locator("#help")).to_be_visible()
    problems += [f"help: {problem}" for problem in check_both_themes(page)]
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Preferences").click()
    expect(page.locator("#preferences")).to_be_visible()
    problems += [f"preferences: {problem}" for problem in check_both_themes(page)]
    page.keyboard.press("Escape")
    page.locator("#failover").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_text("Leadership will move")).to_be_visible()
    problems += [f"failover: {problem}" for problem in check_both_themes(page)]
    page.keyboard.press("Escape")
    expect(dialog).to_be_hidden()
    problems += [f"re-authentication: {problem}" for problem in check_reauthentication_dialog(console, page)]
    assert not problems, "\n".join(problems)


def check_reauthentication_dialog(console: Console, page: Page) -> list[str]:
    """Return the violations in a destructive operation's dialog and its password prompt."""
    [key] = [cookie["value"] for cookie in page.context.cookies() if cookie["name"] == "sessionid"]
    console.run_code(EXPIRE_REAUTH_SCRIPT.format(key=key))
    page.goto(f"{console.url}{CLUSTER}/queues/~2F/axe.dialogs/")
    page.get_by_role("button", name="More").click()
    page.locator("#more-actions").get_by_text("Purge…").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_label("Your password")).to_be_visible()
    problems = check_both_themes(page)
    dialog.get_by_label("to confirm").fill("axe.dialogs")
    dialog.get_by_label("Reason").fill("a test")
    dialog.get_by_label("Your password").fill("wrong")
    dialog.locator("[type=submit]").click()
    expect(dialog.get_by_role("heading", name="Re-authenticate")).to_be_visible()
    expect(dialog.get_by_role("alert")).to_be_visible()
    problems += check_both_themes(page)
    dialog.get_by_label("Password for admin").fill(PASSWORD)
    dialog.get_by_role("button", name="Continue").click()
    expect(dialog.get_by_role("heading", name="Re-authenticate")).to_be_hidden()
    return problems


def check_both_themes(page: Page) -> list[str]:
    """Return the current page's violations in both themes, leaving the light theme active."""
    page.emulate_media(color_scheme="dark")
    problems = [f"dark: {problem}" for problem in find_violations(page)]
    page.emulate_media(color_scheme="light")
    return problems + [f"light: {problem}" for problem in find_violations(page, "color-contrast")]


def create_sample_data(console: Console) -> None:
    """Create a queue with messages and dead letters, a Celery task, a backup and a failed operation."""
    with channel_on(console.cluster, "node1") as channel:
        channel.confirm_delivery()
        channel.queue_declare("axe.dead", durable=True)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "axe.dead"}
        channel.queue_declare("axe", durable=True, arguments=arguments)
        for n in range(2 * DEAD_LETTER_COUNT):
            channel.basic_publish("", "axe", b'{"number": %d}' % n)
        for _ in range(DEAD_LETTER_COUNT):
            method, _, _ = channel.basic_get("axe")
            channel.basic_reject(method.delivery_tag, requeue=False)
        channel.queue_declare("celery", durable=True)
    send_task(console.cluster.node("node1").amqp, "celery", "shop.pay", args=[4711])
    console.run_code(SETUP_SCRIPT)
