"""Browser test of notifications: add, test and route a webhook, then deliver and log an alert."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.console.notification_factories import SECRET
from tests.notification_receivers import Webhook

FIRE_ALERTS_SCRIPT = (
    "from monitoring.notifications import outbox, sender\n"
    "from tests.console.notification_factories import fire_alert\n"
    "outbox.enqueue([fire_alert('node7', labels={'team': 'payments'}),\n"
    "    fire_alert('node8', severity='warning')])\n"
    "sender.deliver_due()"
)


def test_webhook_can_be_added_tested_and_notified(console: Console, page: Page) -> None:
    with Webhook() as hook:
        sign_in(page, console, "admin")
        page.goto(f"{console.url}/clusters/local/settings/")
        page.get_by_role("link", name="Notifications", exact=True).click()
        page.get_by_role("link", name="Add webhook").click()
        page.get_by_label("Name").fill("pager")
        page.get_by_label("URL").fill(hook.url)
        page.get_by_label("Signing secret").fill(SECRET)
        page.get_by_label("No alerts until I add a route").check()
        page.get_by_role("button", name="Save and send test").click()
        expect(page.get_by_text("Test notification delivered to pager")).to_be_visible()
        assert hook.notifications[0]["event"] == "test"
        assert hook.url not in page.content()
        assert SECRET not in page.content()

        page.get_by_role("link", name="Notifications", exact=True).click()
        page.get_by_role("link", name="add route").click()
        page.get_by_label("Severity").select_option("critical")
        page.get_by_label("Labels").fill("team=pay*")
        page.get_by_role("button", name="Save").click()
        # Both pages have these fields, so wait until the form has been replaced.
        expect(page.get_by_role("button", name="Test routes")).to_be_visible()
        page.get_by_label("Severity").select_option("critical")
        page.get_by_label("Labels").fill("team=payments")
        page.get_by_role("button", name="Test routes").click()
        expect(page.locator("dl.properties")).to_contain_text("pager")

        page.get_by_role("link", name="Delivery log", exact=True).click()
        log = page.locator("#deliveries-list")
        expect(log).to_contain_text("test: admin sent this test notification to channel pager")
        console.run_code(FIRE_ALERTS_SCRIPT)
        expect(log).to_contain_text("node7 does not run.")  # pushed over the WebSocket
        expect(log).not_to_contain_text("node8")
        assert [notification["event"] for notification in hook.notifications] == ["test", "firing"]
