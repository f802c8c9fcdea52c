"""Browser tests of alerts: a node failure is notified, acknowledged, silenced and resolved."""

from __future__ import annotations

import re
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in
from tests.notification_receivers import Mailbox, Webhook

MAIL_SETTINGS_SCRIPT = """
from django.conf import settings
settings.EMAIL_HOST, settings.EMAIL_PORT, settings.MQ_BASE_URL = {mail.hostname!r}, {mail.port}, {url!r}
"""
EVALUATE_SCRIPT = """
import time
from monitoring.alerts import evaluation
from monitoring.models import Alert, Channel, Route
from monitoring.notifications import sender
hook = {{"url": {hook!r}, "secret": "a secret of the two of us"}}
for name, kind, settings in (("bell", "webhook", hook), ("post", "email", {{"to": ["ops@example.org"]}})):
    channel, _ = Channel.objects.get_or_create(name=name, defaults={{"kind": kind, "settings": settings}})
    Route.objects.get_or_create(channel=channel, min_severity="critical")
deadline = time.monotonic() + 50
while not Alert.objects.filter(rule__slug="node-down", subject="node2", state__in={states}).exists():
    assert time.monotonic() < deadline, list(Alert.objects.values_list("text", "state"))
    evaluation.run()
    time.sleep(0.3)
sender.deliver_due()
"""
CHANGE_TEXT_SCRIPT = """
from django.utils import timezone
from monitoring.models import Alert
Alert.objects.filter(subject="node2").update(text="node2 is down. Still.", changed=timezone.now())
"""
DELETE_CHANNELS_SCRIPT = """
from monitoring.models import Channel
Channel.objects.filter(name__in=("bell", "post")).delete()
"""


class Receivers:
    """A webhook and a mailbox that receive critical notifications."""

    def __init__(self, console: Console, hook: Webhook, mail: Mailbox) -> None:
        self.hook = hook
        self.mail = mail
        self._console = console

    def evaluate(self, *states: str) -> None:
        """Evaluate the rules until the alert is in one of ``states``, then send the notifications."""
        self.run(EVALUATE_SCRIPT.format(hook=self.hook.url, states=states))

    def notifications_for(self, node: str) -> list[tuple[str, str]]:
        """Return the event and alert URL of each webhook about ``node``, and check that the emails agree."""
        hooks = [
            notification
            for notification in self.hook.notifications
            if notification["alert"]["subject"]["name"] == node
        ]
        mails = [mail for mail in self.mail.messages if node in mail["Subject"]]
        assert ["Resolved" in mail["Subject"] for mail in mails] == [
            notification["event"] == "resolved" for notification in hooks
        ]
        return [(notification["event"], notification["alert"]["url"]) for notification in hooks]

    def run(self, code: str) -> None:
        """Run ``code`` in a console process that is configured with the test mail server."""
        mail = urlsplit(self.mail.address)
        self._console.run_code(MAIL_SETTINGS_SCRIPT.format(mail=mail, url=self._console.url) + code)


@pytest.fixture
def receivers(console: Console) -> Iterator[Receivers]:
    with Webhook() as hook, Mailbox() as mail:
        receivers = Receivers(console, hook, mail)
        yield receivers
        receivers.run(DELETE_CHANNELS_SCRIPT)


def test_node_down_alert_is_notified_acknowledged_and_resolved(
    console: Console, page: Page, receivers: Receivers
) -> None:
    sign_in(page, console, "operator")
    page.get_by_role("link", name="Alerts", exact=True).click()
    firing = page.locator("#alerts-firing-list")
    expect(firing).to_be_visible()
    expect(firing).not_to_contain_text("node2 is down.")

    console.cluster.kill("node2")
    receivers.evaluate("firing")
    expect(firing).to_contain_text("node2 is down.")  # pushed over the WebSocket
    expect(page.locator("#alerts-firing")).to_have_attribute("data-firing", re.compile("[1-9]"))
    expect(page).to_have_title(re.compile(r"^\(\d+\) Alerts"))
    problem = firing.locator("details", has_text="node2 is down.")
    problem.locator("summary").press("Enter")
    ((event, alert),) = receivers.notifications_for("node2")
    assert event == "firing"

    receivers.run(CHANGE_TEXT_SCRIPT)
    expect(problem.get_by_text("node2 is down. Still.")).to_be_visible()  # The explanation stays open.

    page.goto(alert)
    expect(page.get_by_role("heading", name="Meaning")).to_be_visible()  # the runbook
    page.get_by_role("button", name="Acknowledge…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Note").fill("starting it again")
    dialog.get_by_role("button", name="Acknowledge", exact=True).click()
    state = page.locator("#alert-state")
    expect(state).to_contain_text("acknowledged by operator")
    expect(state).to_contain_text("starting it again")

    page.get_by_role("button", name="Silence…").click()
    expect(dialog.locator("#covered")).to_contain_text("Matches 1 firing alert")
    dialog.get_by_label("Name pattern").fill("node9")
    expect(dialog.locator("#covered")).to_contain_text("No firing alerts match")
    dialog.get_by_label("Name pattern").fill("node2")
    expect(dialog.locator("#covered")).to_contain_text("Matches 1 firing alert")
    dialog.get_by_text("1 hour", exact=True).click()
    dialog.get_by_label("Reason").fill("a new disk")
    dialog.get_by_role("button", name="Create silence", exact=True).click()
    expect(page.locator("#silences-list")).to_contain_text("a new disk")

    page.goto(alert)
    console.cluster.start_node("node2")
    receivers.evaluate("resolved")
    expect(state).to_contain_text("resolved at")
    assert receivers.notifications_for("node2") == [("firing", alert), ("resolved", alert)]
    expect(page.locator("#alert-changes")).to_contain_text("resolved")
    page.get_by_role("navigation", name="Breadcrumb").get_by_role("link", name="Alerts").click()
    expect(firing).not_to_contain_text("node2 is down.")


@pytest.mark.slow
def test_rule_form_shows_a_live_preview(console: Console, page: Page) -> None:
    sign_in(page, console, "admin")
    page.goto(f"{console.url}/clusters/local/alerts/rules/new/")
    page.locator("#rule-form [name=name]").fill("Too many nodes")
    page.locator("[name=series]").select_option("node:memory")
    page.locator("[name=scope]").fill("node*")
    preview = page.locator("#preview")
    expect(preview).to_contain_text("Memory above 0 B")
    expect(preview).to_contain_text("Matches 3 of 3 subjects.")
    page.locator("[name=duration]").fill("soon")
    expect(preview).to_contain_text("is not a valid duration")
    page.locator("[name=duration]").fill("1 h")
    expect(preview).to_contain_text("for 1 h")
    page.get_by_label("Enabled").uncheck()
    page.get_by_role("button", name="Save").click()
    row = page.locator("#rule-too-many-nodes")
    expect(row).to_contain_text("Memory above 0 B for 1 h")
    expect(row).to_contain_text("disabled")
