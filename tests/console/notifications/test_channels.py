"""Notification settings: channels, routes, test notifications and the delivery log. Secrets are never shown."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.models import Cluster
from monitoring.models import Channel, Notification, Route
from monitoring.notifications import outbox, sender
from mqconsole.accounts.reauthentication import AUTHENTICATED_AT_KEY
from mqconsole.audit.models import Event
from tests.console.notification_factories import (
    SECRET,
    create_email_channel,
    create_webhook_channel,
    fire_alert,
)
from tests.notification_receivers import Webhook

pytestmark = pytest.mark.slow


@pytest.fixture
def admin(row: Cluster, login_as: Callable[[str], Client], settings: Any) -> Client:
    """Return a client for an admin who has just signed in."""
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.0/8"]
    return login_as("admin")


@pytest.fixture
def hook() -> Iterator[Webhook]:
    """Yield a local webhook receiver."""
    with Webhook() as receiver:
        yield receiver


def url(name: str, *names: object) -> str:
    return reverse(name, args=("local", *names))


def webhook_form(hook: Webhook, **overrides: str) -> dict[str, str]:
    return {"name": "ops", "language": "en", "url_password": hook.url, "secret_password": SECRET, **overrides}


def get_html(client: Client, name: str, *names: object, query: str = "") -> str:
    response = client.get(url(name, *names) + query)
    assert response.status_code == 200
    return response.content.decode()


def audit_event_kinds() -> list[str]:
    return list(
        Event.objects.filter(kind__regex="^(channels|routes|notifications)")
        .order_by("seq")
        .values_list("kind", flat=True)
    )


def test_empty_pages_explain_the_next_step(admin: Client) -> None:
    assert "No notification channels" in get_html(admin, "alert-channels")
    assert "Add a notification channel first" in get_html(admin, "alert-routes")
    assert "No notifications yet" in get_html(admin, "deliveries")
    assert url("alert-channels") in get_html(admin, "settings")
    assert admin.get(url("channel-add", "pigeon")).status_code == 404


def test_add_test_and_edit_webhook(admin: Client, hook: Webhook) -> None:
    response = admin.post(url("channel-add", "webhook"), {**webhook_form(hook), "test": "1"}, follow=True)
    html = response.content.decode()
    assert "Test notification delivered to ops" in html
    assert hook.notifications[0]["event"] == "test"
    assert "Send test to ops" in get_html(admin, "alert-channels")
    channel = Channel.objects.get()
    changed = {"name": "operators", "language": "zh-hans", "url_password": "", "secret_password": ""}
    assert admin.post(url("channel", channel.pk), changed).status_code == 302
    before = channel.settings
    channel = Channel.objects.get()
    assert channel.name == "operators"
    assert channel.settings == {**before, "language": "zh-hans"}
    hook.answers.append((503, {}))
    assert "503" in admin.post(url("channel-test", channel.pk), follow=True).content.decode()
    log = get_html(admin, "deliveries", query=f"?channel={channel.pk}&state=failed")
    assert "503" in log
    assert audit_event_kinds() == ["channels.added", "channels.tested", "channels.changed", "channels.tested"]


def test_channel_has_its_own_time_zone(admin: Client, hook: Webhook) -> None:
    admin.cookies["zone"] = "Asia/Shanghai"
    assert 'value="Asia/Shanghai" list="zones"' in get_html(admin, "channel-add", "webhook")
    invalid = admin.post(url("channel-add", "webhook"), webhook_form(hook, zone="Asia/Nowhere"))
    assert "Unknown time zone: Asia/Nowhere." in invalid.content.decode()
    assert (
        admin.post(url("channel-add", "webhook"), webhook_form(hook, zone="europe/berlin")).status_code == 302
    )
    channel = Channel.objects.get()
    assert channel.settings["zone"] == "Europe/Berlin"
    del channel.settings["zone"]
    channel.save()
    assert 'value="UTC" list="zones"' in get_html(admin, "channel", channel.pk)


def test_secrets_are_never_shown(admin: Client, hook: Webhook) -> None:
    path = hook.url.rpartition(":")[2]
    session = admin.session
    session[AUTHENTICATED_AT_KEY] = 0
    session.save()
    reauthentication = admin.post(url("channel-add", "webhook"), webhook_form(hook))
    invalid = admin.post(
        url("channel-add", "webhook"),
        {**webhook_form(hook, name=""), "reauthentication_password": "a long password"},
    )
    assert [reauthentication.status_code, invalid.status_code] == [409, 409]
    channel = create_webhook_channel(hook)
    pages = [admin.get(url(name)) for name in ("alert-channels", "alert-routes", "deliveries")]
    pages += [
        reauthentication,
        invalid,
        admin.get(url("channel", channel.pk)),
        admin.get(url("channel-delete", channel.pk)),
    ]
    for page in pages:
        assert SECRET not in page.content.decode()
        assert path not in page.content.decode()
    admin.post(url("channel-test", channel.pk))
    rows = itertools.chain(Event.objects.values_list("details"), Notification.objects.values_list("payload"))
    assert SECRET not in str(list(rows))


@pytest.mark.parametrize(
    ("kind", "form", "message"),
    [
        ("webhook", {"url_password": "http://169.254.169.254/", "secret_password": SECRET}, "MQ_OUTGOING_ALLOWED"),
        (
            "webhook",
            {"url_password": "https://u:p@example.com/", "secret_password": SECRET},
            "must not contain a user name or password",
        ),
        ("webhook", {"url_password": "http://127.0.0.1:9/", "secret_password": "short"}, "at least 16"),
        ("email", {"to": "ops@example.com, nobody"}, "is not a valid email address"),
        ("email", {"to": "a@example.com\r\nBcc:b@example.com"}, "is not a valid email address"),
        ("email", {"to": " "}, "required"),
        ("apprise", {"url_password": "file:///etc/passwd"}, "is not a supported service"),
        ("apprise", {"url_password": "ntfys://10.0.0.1/topic"}, "is not a public"),
        ("apprise", {"url_password": ""}, "Enter an Apprise URL"),
    ],
)  # fmt: skip
def test_invalid_channel_is_rejected_with_a_reason(
    admin: Client, kind: str, form: dict[str, str], message: str
) -> None:
    response = admin.post(url("channel-add", kind), {"name": "x", "language": "en", **form})
    assert response.status_code == 409
    assert message in response.content.decode()
    assert not Channel.objects.exists()


def test_email_recipients_are_stored_and_shown(admin: Client) -> None:
    form = {"name": "list", "language": "en", "to": "a@example.com; b@example.com\nb@example.com"}
    assert admin.post(url("channel-add", "email"), form).status_code == 302
    channel = Channel.objects.get()
    assert channel.settings["to"] == ["a@example.com", "b@example.com"]
    assert "a@example.com\nb@example.com" in get_html(admin, "channel", channel.pk)
    assert admin.post(url("channel-add", "email"), {**form, "name": "LIST"}).status_code == 409


def test_disable_and_delete_channel(admin: Client, hook: Webhook) -> None:
    channel = create_webhook_channel(hook)
    outbox.enqueue([fire_alert()])
    admin.post(url("channel-toggle", channel.pk), {"off": "1"})
    assert Notification.objects.get().state == Notification.State.DROPPED
    assert sender.deliver_due() == 0
    assert "</span>disabled</span>" in get_html(admin, "alert-channels")
    admin.post(url("channel-toggle", channel.pk), {"on": "1"})
    assert Channel.objects.get().enabled
    delete = url("channel-delete", channel.pk)
    assert "with its routes and delivery log" in admin.get(delete).content.decode()
    assert admin.post(delete, {"typed": "op", "reason": "gone"}).status_code == 409
    assert admin.post(delete, {"typed": "ops", "reason": ""}).status_code == 409
    assert admin.post(delete, {"typed": "ops", "reason": "gone"}).status_code == 302
    assert not Channel.objects.exists()
    assert audit_event_kinds() == ["channels.disabled", "channels.enabled", "channels.deleted"]


def test_create_edit_and_preview_route(admin: Client) -> None:
    channel = create_email_channel("ops@example.com")
    Route.objects.all().delete()
    form = {
        "channel": channel.pk,
        "min_severity": "critical",
        "labels": "team=pay*, cluster=local",
        "minutes": "0",
    }
    assert admin.post(url("alert-route-add"), {**form, "labels": "team"}).status_code == 409
    assert admin.post(url("alert-route-add"), {**form, "minutes": "-1"}).status_code == 409
    assert admin.post(url("alert-route-add"), {**form, "enabled": "on"}).status_code == 302
    route = Route.objects.get()
    assert route.labels == {"team": "pay*", "cluster": "local"}
    assert route.after == 0
    assert route.send_resolved is False

    def preview_recipients(query: str) -> list[str]:
        html = get_html(admin, "alert-routes", query=query).partition('id="routing-test-title"')[2]
        html = html.partition('<p class="hint">')[0].replace("\u2013", "-")
        return re.findall(r"<dd>(.*?)</dd>", html) or re.findall(
            r"No route matches|is not a valid label", html
        )

    assert preview_recipients("?severity=critical&labels=team%3Dpayments") == ["mail", "-"]
    assert preview_recipients("?severity=warning&labels=team%3Dpayments") == ["No route matches"]
    assert preview_recipients("?severity=critical&labels=") == ["No route matches"]
    assert preview_recipients("?severity=critical&labels=%3D") == ["is not a valid label"]
    delayed_form = {**form, "labels": "", "minutes": "15", "enabled": "on", "send_resolved": "on"}
    assert admin.post(url("alert-route", route.pk), delayed_form).status_code == 302
    assert preview_recipients("?severity=critical&labels=") == ["-", "mail", "mail"]
    assert "if unacknowledged for 15 min" in get_html(admin, "alert-routes")
    assert admin.post(url("alert-route-delete", route.pk)).status_code == 302
    assert audit_event_kinds() == ["routes.added", "routes.changed", "routes.deleted"]


def test_delivery_log_shows_and_retries_pending_notifications(admin: Client, hook: Webhook) -> None:
    create_webhook_channel(hook)
    hook.answers.append((500, {}))
    outbox.enqueue([fire_alert(text="<script>alert(1)</script>")])
    sender.deliver_due()
    html = get_html(admin, "deliveries")
    assert "&lt;script&gt;" in html
    assert "500" in html
    notification = Notification.objects.get()
    assert admin.post(url("notification-retry", notification.pk)).status_code == 302
    assert sender.deliver_due() == 1
    assert (
        "Only waiting or failed"
        in admin.post(url("notification-retry", notification.pk), follow=True).content.decode()
    )
    assert "Retry now" not in get_html(admin, "deliveries")
    Notification.objects.update(state=Notification.State.FAILED)
    Channel.objects.update(enabled=False)
    rejected = admin.post(url("notification-retry", notification.pk), follow=True).content.decode()
    assert "Channel ops is disabled." in rejected
    assert Notification.objects.get().state == Notification.State.FAILED
    assert "No notifications match" in get_html(admin, "deliveries", query="?state=waiting")
    assert admin.get(url("deliveries") + "?state=x&channel=y&page=0").status_code == 200
