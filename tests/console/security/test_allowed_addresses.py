"""Security tests: the private addresses that an administrator allows for notification channels."""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_address
from typing import Any

import pytest
from django.contrib.auth.models import Group
from django.core.exceptions import ValidationError
from django.test import Client
from django.urls import reverse

from brokers.framework.permissions.authorization import MANAGE
from brokers.models import Cluster
from brokers.system.network import safe_http
from monitoring.models import AllowedAddress, Channel, Delivery
from monitoring.notifications import chat_process, outbox, sender
from monitoring.notifications.chat_process import ChatRequest
from mqconsole.accounts.roles import permissions_named
from mqconsole.audit.models import Event
from tests.console.notification_factories import SECRET, create_webhook_channel, fire_alert
from tests.console.security.test_ssrf import resolver_for
from tests.notification_receivers import Webhook

ADD_ADDRESS = "admin:monitoring_allowedaddress_add"


@pytest.fixture(autouse=True)
def _unset_variable(settings: Any) -> None:
    settings.MQ_OUTGOING_ALLOWED = []


def add_webhook(client: Client, url: str) -> str:
    form = {"name": "ops", "language": "en", "url_password": url, "secret_password": SECRET, "test": "1"}
    return client.post(reverse("channel-add", args=("local", "webhook")), form).content.decode()


def test_allowing_and_deleting_an_address_apply_at_once(
    row: Cluster, login_as: Callable[[str], Client]
) -> None:
    admin = login_as("admin")
    with Webhook() as hook:
        page = add_webhook(admin, hook.url)
        assert "add 127.0.0.1 under Settings" in page
        assert reverse(ADD_ADDRESS) in page
        admin.post(reverse(ADD_ADDRESS), {"network": "127.0.0.1/32"})
        add_webhook(admin, hook.url)
        assert len(hook.requests) == 1
        deletion = reverse("admin:monitoring_allowedaddress_delete", args=(AllowedAddress.objects.get().pk,))
        admin.post(deletion, {"post": "yes"})
        admin.post(reverse("channel-test", args=("local", Channel.objects.get().pk)))
        assert len(hook.requests) == 1
    events = Event.objects.filter(kind__startswith="addresses.").order_by("seq")
    assert list(events.values_list("kind", "subject")) == [
        ("addresses.added", "127.0.0.1"),
        ("addresses.deleted", "127.0.0.1"),
    ]


def test_allowing_an_address_retries_the_refused_notifications(
    row: Cluster, login_as: Callable[[str], Client]
) -> None:
    with Webhook() as hook:
        create_webhook_channel(hook)
        outbox.enqueue([fire_alert("a")])
        assert sender.deliver_due() == 0
        assert "Allowed addresses" in Delivery.objects.get().detail
        login_as("admin").post(reverse(ADD_ADDRESS), {"network": "127.0.0.1"})
        assert sender.deliver_due() == 1


def test_permission_to_edit_channels_does_not_allow_addresses(
    row: Cluster, login_as: Callable[[str], Client]
) -> None:
    Group.objects.get(name="operator").permissions.add(*permissions_named([MANAGE]))
    editor = login_as("operator")
    page = add_webhook(editor, "http://10.1.2.3/")
    assert "an administrator must add 10.1.2.3" in page
    assert reverse(ADD_ADDRESS) not in page
    assert editor.post(reverse(ADD_ADDRESS), {"network": "10.1.2.3"}).status_code == 403
    assert not AllowedAddress.objects.exists()


@pytest.mark.parametrize(
    "network",
    [
        "0.0.0.0/0",
        "::/0",
        "10.0.0.0/7",
        "169.254.169.254",
        "fe80::/10",
        "fd00:ec2::254",
        "10.1.2.3/8",
        "host",
    ],
)
def test_only_private_networks_can_be_added(network: str) -> None:
    with pytest.raises(ValidationError):
        AllowedAddress(network=network).clean()


@pytest.mark.parametrize(
    "address",
    [
        "169.254.169.254",
        "::ffff:169.254.169.254",
        "fe80::1",
        "fd00:ec2::254",
        "100.100.100.200",
        "168.63.129.16",
    ],
)
def test_only_the_variable_admits_metadata_services(address: str, settings: Any) -> None:
    with pytest.raises(safe_http.AddressRefused, match="MQ_OUTGOING_ALLOWED"):
        safe_http.check_url("http://hooks.example/", resolver_for(address), allowlist=["0.0.0.0/0", "::/0"])
    settings.MQ_OUTGOING_ALLOWED = [address.removeprefix("::ffff:")]
    assert safe_http.is_allowed(ip_address(address))


def test_a_translated_address_is_not_allowed_by_its_last_bits() -> None:
    # With a /48 prefix, this is 169.254.169.254. With a /96 prefix, it is 10.1.2.3.
    assert not safe_http.is_allowed(ip_address("64:ff9b:1:a9fe:a9:fe00:a01:203"), ["10.1.2.3"])
    assert safe_http.is_allowed(ip_address("::ffff:10.1.2.3"), ["10.1.2.3"])


def test_every_address_of_a_host_must_be_allowed() -> None:
    resolver = resolver_for("10.1.2.3", "10.1.2.4", "10.1.2.5")
    with pytest.raises(safe_http.AddressRefused, match=r"add 10\.1\.2\.4 and 10\.1\.2\.5 under"):
        safe_http.check_url("http://hooks.example/", resolver, allowlist=["10.1.2.3"])


def test_an_allowed_address_cannot_redirect() -> None:
    with Webhook() as hook:
        hook.answers.append((307, {"Location": hook.url}))
        with pytest.raises(safe_http.RequestFailed, match="redirect"):
            safe_http.request("POST", hook.url, b"{}", allowlist=["127.0.0.1"])
        assert len(hook.requests) == 1


def test_chat_channels_use_the_allowlist() -> None:
    url = "ntfys://10.1.2.3/topic"
    assert not chat_process.handle_request(ChatRequest(url)).ok
    assert chat_process.handle_request(ChatRequest(url, allowlist=("10.1.0.0/16",))).ok
