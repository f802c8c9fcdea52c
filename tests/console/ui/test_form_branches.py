"""Forms and lists whose conditional parts no other test renders. ``tests.strict_templates`` checks them."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import pytest
from allauth.mfa.models import Authenticator
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.models import Cluster
from mqconsole.accounts import reauthentication
from mqconsole.accounts.models import ApiToken, User

pytestmark = pytest.mark.slow


@pytest.fixture
def admin(row: Cluster, create_user: Callable[[str], User]) -> tuple[User, Client]:
    """An administrator who has just entered the password, which the pages for second factors require."""
    user = create_user("admin")
    client = Client()
    client.force_login(user)
    client.post(reverse("account_reauthenticate"), {reauthentication.PASSWORD_FIELD: "a long password"})
    return user, client


def test_a_used_token_shows_its_last_use(admin: tuple[User, Client]) -> None:
    user, client = admin
    token, _key = ApiToken.issue(user, "deploy", "read", timezone.now() + timedelta(days=1))
    ApiToken.objects.filter(pk=token.pk).update(last_used=timezone.now(), last_address="192.0.2.7")
    for url in (reverse("tokens"), reverse("settings-tokens", args=("local",))):
        assert "192.0.2.7" in client.get(url).content.decode()
    assert "deploy" in client.get(reverse("settings-console-user", args=("local", user.pk))).content.decode()


def test_a_wrong_code_is_reported_when_enabling_totp(admin: tuple[User, Client]) -> None:
    _user, client = admin
    client.get(reverse("mfa_activate_totp"))
    assert "Incorrect code" in client.post(reverse("mfa_activate_totp"), {"code": "0"}).content.decode()


@pytest.mark.parametrize("page", ["mfa_deactivate_totp", "mfa_generate_recovery_codes", "mfa_add_webauthn"])
def test_forms_for_second_factors(admin: tuple[User, Client], page: str) -> None:
    user, client = admin
    Authenticator.objects.create(user=user, type=Authenticator.Type.TOTP, data={})
    assert client.get(reverse(page)).status_code == 200


@pytest.mark.parametrize("page", ["mfa_edit_webauthn", "mfa_remove_webauthn"])
def test_forms_for_a_security_key(admin: tuple[User, Client], page: str) -> None:
    user, client = admin
    key = Authenticator.objects.create(user=user, type=Authenticator.Type.WEBAUTHN, data={"name": "Blue key"})
    assert "Blue key" in client.get(reverse(page, args=(key.pk,))).content.decode()


def test_the_topic_permission_form_keeps_its_patterns(admin: tuple[User, Client]) -> None:
    _user, client = admin
    form = {"vhost": "/", "exchange": "amq.topic", "write": "^orders", "read": "^invoices", "dry_run": "1"}
    html = client.post(reverse("topic-permission-set", args=("local", "guest")), form).content.decode()
    assert 'value="^orders"' in html
    assert 'value="^invoices"' in html
