"""Single sign-on with a real OpenID Connect provider: access, account matching and roles."""

from __future__ import annotations

import html
import json
import re
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import jwt
import pytest
import requests
from allauth.account.models import EmailAddress
from allauth.socialaccount.internal import jwtkit
from allauth.socialaccount.internal.jwtkit import verify_and_decode
from allauth.socialaccount.models import SocialAccount
from allauth.socialaccount.providers.openid_connect.views import OpenIDConnectOAuth2Adapter
from django.contrib.sessions.models import Session
from django.core.cache import cache, caches
from django.db import connection
from django.db.models import F
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers.models import Cluster
from monitoring.websockets.guard import permission_fingerprints
from mqconsole.accounts import revalidation, single_sign_on, tasks
from mqconsole.accounts.models import ApiToken, ProviderGrant, User
from mqconsole.accounts.reauthentication import AUTHENTICATED_AT_KEY
from mqconsole.audit.models import Event
from tests.console.accounts.identity_provider import Provider, run_provider
from tests.console.security.test_authentication_attacks import totp_code, totp_code_for_user

pytestmark = pytest.mark.slow

LOGIN_URL = "/login/oidc/sso/login/"


@pytest.fixture(scope="module")
def running_provider() -> Iterator[Provider]:
    """Yield an identity provider in which the console is registered."""
    with run_provider() as instance:
        instance.register(f"http://testserver{LOGIN_URL}callback/")
        yield instance


@pytest.fixture
def identity_provider(running_provider: Provider, row: Cluster, settings: Any) -> Provider:
    """Return the running provider, configured in the console's settings."""
    app = {
        "provider_id": "sso",
        "name": "Example",
        "client_id": "console",
        "secret": running_provider.secret,
        "settings": {"server_url": running_provider.url},
    }
    scope = ["openid", "profile", "email", "groups"]
    settings.SOCIALACCOUNT_PROVIDERS = {
        "openid_connect": {"OAUTH_PKCE_ENABLED": True, "SCOPE": scope, "APPS": [app]}
    }
    caches["local"].clear()
    settings.MQ_OIDC_URL = running_provider.url
    settings.MQ_OIDC_ROLES = {"mq-ops": "operator", "mq-admins": "admin"}
    return running_provider


def sign_in(client: Client, url: str = LOGIN_URL) -> Any:
    """Follow the sign-in redirects and return the console's response to the callback."""
    to_provider = client.get(url)
    assert to_provider.status_code == 302
    to_console = requests.get(to_provider.headers["Location"], allow_redirects=False, timeout=30)
    assert to_console.headers["Location"].startswith("http://testserver/login/"), to_console.text[:500]
    return client.get(to_console.headers["Location"].removeprefix("http://testserver"))


def roles_of(name: str) -> list[str]:
    return sorted(User.objects.get(username=name).groups.values_list("name", flat=True))


def test_roles_are_updated_from_claims_at_each_sign_in(identity_provider: Provider) -> None:
    identity_provider.sign_in("li.na", "mq-ops", "choir")
    client = Client()
    response = sign_in(client, f"{LOGIN_URL}?next=/clusters/local/nodes/")
    assert response.headers["Location"] == "/clusters/local/nodes/"
    assert client.get(reverse("queues", args=("local",))).status_code == 200
    assert roles_of("li.na") == ["operator"]
    identity_provider.sign_in("li.na", "mq-admins")
    sign_in(Client())
    assert roles_of("li.na") == ["admin"]
    identity_provider.sign_in("li.na", "choir")
    assert sign_in(Client()).status_code == 403
    assert roles_of("li.na") == []
    assert User.objects.count() == 1


def test_user_without_a_role_is_denied(identity_provider: Provider) -> None:
    identity_provider.sign_in("wang.fang", "choir")
    client = Client()
    assert sign_in(client).status_code == 403
    assert not User.objects.exists()
    assert client.get("/").headers["Location"].startswith("/login/")


def test_sign_in_does_not_take_over_a_local_account_of_the_same_name(identity_provider: Provider) -> None:
    local = User.objects.create_superuser("zhao.lei", "zhao.lei@example.org", "a long password")
    identity_provider.sign_in("zhao.lei", "mq-ops")
    client = Client()
    sign_in(client)
    assert client.session["_auth_user_id"] != str(local.pk)
    assert not User.objects.exclude(pk=local.pk).get().is_superuser


def test_connecting_an_identity_to_a_local_account_is_denied(identity_provider: Provider) -> None:
    local = User.objects.create_superuser("owner")
    client = Client()
    client.force_login(local)
    identity_provider.sign_in("attacker", "mq-ops")
    assert sign_in(client, f"{LOGIN_URL}?process=connect").status_code == 401
    assert not SocialAccount.objects.exists()


def test_disabled_user_cannot_sign_in(identity_provider: Provider) -> None:
    identity_provider.sign_in("chen.jie", "mq-ops")
    sign_in(Client())
    User.objects.update(is_active=False)
    client = Client()
    assert sign_in(client).headers["Location"] == reverse("login")
    assert "_auth_user_id" not in client.session


def test_reauthentication_uses_the_providers_login_time(identity_provider: Provider) -> None:
    identity_provider.sign_in("sun.li", "mq-ops")
    client = Client()
    sign_in(client)
    assert 0 <= time.time() - client.session[AUTHENTICATED_AT_KEY] < 300
    session = client.session
    session[AUTHENTICATED_AT_KEY] = 0
    session.save()
    prompt = client.post(reverse("tokens"), {"name": "x", "scope": "read", "days": 1})
    assert prompt.status_code == 409
    assert "prompt%3Dlogin" in prompt.content.decode()


def report_auth_time(monkeypatch: pytest.MonkeyPatch, age_s: int | None) -> None:
    """Make the next ID tokens report an authentication ``age_s`` seconds ago, or omit ``auth_time``."""

    def decode(*args: Any, **kwargs: Any) -> dict[str, Any]:
        claims = {
            name: value for name, value in verify_and_decode(*args, **kwargs).items() if name != "auth_time"
        }
        return claims if age_s is None else claims | {"auth_time": int(time.time()) - age_s}

    monkeypatch.setattr(jwtkit, "verify_and_decode", decode)


def set_up_totp(client: Client) -> None:
    page = client.get(reverse("mfa_activate_totp")).content.decode()
    [secret] = re.findall(r"<code>([A-Z2-7]{16,})</code>", page)
    response = client.post(reverse("mfa_activate_totp"), {"code": totp_code(secret)})
    assert response.headers["Location"] == reverse("mfa_view_recovery_codes")


def can_add_factor(client: Client) -> bool:
    urls = (reverse("mfa_activate_totp"), reverse("mfa_add_webauthn"))
    responses = [request(url) for url in urls for request in (client.get, client.post)]
    [is_redirected] = {response.status_code == 302 for response in responses}
    return not is_redirected


@pytest.mark.parametrize("age_s", [0, -30, None])
def test_a_required_second_factor_is_set_up_at_sign_in(
    identity_provider: Provider, settings: Any, monkeypatch: pytest.MonkeyPatch, age_s: int | None
) -> None:
    settings.MQ_SECOND_FACTOR_ROLES = ["admin"]
    report_auth_time(monkeypatch, age_s)
    identity_provider.sign_in("ada", "mq-admins")
    client = Client()
    sign_in(client)
    assert client.get("/account/").headers["Location"] == reverse("mfa_activate_totp")
    assert client.get(reverse("mfa_add_webauthn")).status_code == 200
    set_up_totp(client)
    assert client.get("/account/").status_code == 200


@pytest.mark.parametrize("required_roles", [[], ["admin"]])
def test_the_first_factor_needs_a_recent_authentication(
    identity_provider: Provider, settings: Any, monkeypatch: pytest.MonkeyPatch, required_roles: list[str]
) -> None:
    settings.MQ_SECOND_FACTOR_ROLES = required_roles
    report_auth_time(monkeypatch, 8 * 3600)
    identity_provider.sign_in("ada", "mq-admins")
    client = Client()
    sign_in(client)
    assert not can_add_factor(client)
    prompt = client.get(reverse("mfa_activate_totp"), follow=True).content.decode()
    [link] = map(html.unescape, re.findall(f'href="({LOGIN_URL}[^"]+)"', prompt))
    assert "prompt=login" in client.get(link).headers["Location"]
    report_auth_time(monkeypatch, 0)
    # The test's provider has no password form, so it must not be asked to show one.
    response = sign_in(client, re.sub("auth_params=[^&]+&", "", link))
    assert response.headers["Location"] == reverse("mfa_activate_totp")
    set_up_totp(client)


def test_without_auth_time_only_a_required_factor_is_added_and_only_after_a_sign_in(
    identity_provider: Provider, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    report_auth_time(monkeypatch, None)
    identity_provider.sign_in("ada", "mq-admins")
    client = Client()
    sign_in(client)
    assert not can_add_factor(client)
    settings.MQ_SECOND_FACTOR_ROLES = ["admin"]
    assert client.get(reverse("mfa_activate_totp")).status_code == 200
    settings.MQ_PROOF_SECONDS = 0
    assert not can_add_factor(client)


@pytest.mark.parametrize(("age_s", "is_recent"), [(0, True), (8 * 3600, False), (None, False)])
def test_the_second_factor_does_not_renew_the_providers_login_time(
    identity_provider: Provider, monkeypatch: pytest.MonkeyPatch, age_s: int | None, is_recent: bool
) -> None:
    identity_provider.sign_in("ada", "mq-admins")
    client = Client()
    sign_in(client)
    set_up_totp(client)
    cache.clear()  # Each code can be used only once.
    report_auth_time(monkeypatch, age_s)
    assert sign_in(client).headers["Location"] == reverse("mfa_authenticate")
    client.post(reverse("mfa_authenticate"), {"code": totp_code_for_user(User.objects.get())})
    response = client.post(reverse("tokens"), {"name": "x", "scope": "read", "days": 1})
    assert (response.status_code != 409) == is_recent
    assert ApiToken.objects.exists() == is_recent


def test_a_verified_email_address_is_no_reauthentication_method(identity_provider: Provider) -> None:
    identity_provider.sign_in("ada", "mq-admins")
    client = Client()
    sign_in(client)
    EmailAddress.objects.update_or_create(user=User.objects.get(), defaults={"verified": True})
    set_up_totp(client)
    response = client.get(reverse("mfa_deactivate_totp"))
    assert response.headers["Location"].startswith(reverse("mfa_reauthenticate"))


def test_the_session_contains_no_provider_token(identity_provider: Provider) -> None:
    identity_provider.sign_in("ada", "mq-admins")
    signed_in = Client()
    awaiting_code = Client()
    sign_in(signed_in)
    set_up_totp(signed_in)
    assert sign_in(awaiting_code).headers["Location"] == reverse("mfa_authenticate")
    for client in (signed_in, awaiting_code):
        stored = json.dumps(dict(client.session))
        assert not re.search(r"eyJ[\w-]+\.eyJ", stored)  # any JWT, such as the ID token
        assert ProviderGrant.objects.get().tokens["refresh_token"] not in stored


class SignedInUser:
    """A single sign-on user with a session and an API token."""

    def __init__(self, provider: Provider, name: str) -> None:
        provider.sign_in(name, "mq-ops")
        self.browser = Client()
        sign_in(self.browser)
        self.user = User.objects.get(username=name)
        _, self.key = ApiToken.issue(self.user, "deploy", "read", timezone.now() + timedelta(days=1))

    def page_status(self) -> int:
        return self.browser.get("/account/").status_code

    def api_status(self) -> int:
        return Client().get("/api/v1/clusters", headers={"Authorization": f"Bearer {self.key}"}).status_code


def age_grants(seconds: int) -> None:
    delta = timedelta(seconds=seconds)
    ProviderGrant.objects.update(checked=F("checked") - delta, confirmed=F("confirmed") - delta)


def change_tokens(**changes: Any) -> None:
    ProviderGrant.objects.update(tokens=ProviderGrant.objects.get().tokens | changes)


def test_first_use_of_a_token_asks_the_provider(identity_provider: Provider) -> None:
    member = SignedInUser(identity_provider, "first.use")
    identity_provider.sign_in("first.use", "choir")
    assert member.api_status() == 403
    assert member.page_status() == 302
    assert ApiToken.objects.get().state == "revoked"
    assert "no role" in Event.objects.get(kind="users.credentials-revoked").details


def test_a_check_is_cached_and_then_updates_roles(identity_provider: Provider, settings: Any) -> None:
    settings.MQ_OIDC_CHECK_PERIOD = 600
    member = SignedInUser(identity_provider, "promoted")
    identity_provider.sign_in("promoted", "mq-admins")
    assert member.page_status() == 200
    assert roles_of("promoted") == ["operator"]
    age_grants(601)
    assert member.page_status() == 200
    assert roles_of("promoted") == ["admin"]


@pytest.mark.parametrize("is_expired", [False, True])
def test_deleted_account_loses_session_and_tokens(identity_provider: Provider, is_expired: bool) -> None:
    member = SignedInUser(identity_provider, f"leaver{is_expired}")
    assert member.api_status() == 200
    identity_provider.delete_user(member.user.username)
    age_grants(60)
    if is_expired:
        change_tokens(expires=1)
    assert member.page_status() == 302
    assert member.api_status() == 403


@pytest.mark.parametrize("changes", [{"expires": 1}, {"access_token": "rejected"}], ids=str)
def test_refresh_token_renews_the_access_token(identity_provider: Provider, changes: dict[str, Any]) -> None:
    member = SignedInUser(identity_provider, f"refresh.{next(iter(changes))}")
    for _ in range(2):  # the second round needs the rotated refresh token
        change_tokens(**changes)
        before = ProviderGrant.objects.get().tokens["refresh_token"]
        age_grants(86_400)
        assert member.page_status() == 200
        assert ProviderGrant.objects.get().tokens["refresh_token"] != before


def test_roles_that_are_only_in_the_id_token_need_a_new_one(
    identity_provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = SignedInUser(identity_provider, "id.token")
    identity_provider.sign_in("id.token")
    change_tokens(has_roles_in_userinfo=False)
    age_grants(86_400)
    assert member.page_status() == 302  # Canaille issues no ID token on a refresh
    subject = ProviderGrant.objects.get().tokens["subject"]
    post = requests.Session.post

    def post_with_id_token(*args: Any, **kwargs: Any) -> requests.Response:
        response = post(*args, **kwargs)
        issuer = SocialAccount.objects.get().extra_data["id_token"]["iss"]
        claims = {"iss": issuer, "aud": "console", "sub": subject, "groups": ["mq-admins"]}
        id_token = jwt.encode(claims, jwt.Key.load("k" * 32, "HS256"))
        response._content = json.dumps(response.json() | {"id_token": id_token}).encode()
        return response

    monkeypatch.setattr(requests.Session, "post", post_with_id_token)
    monkeypatch.setattr(revalidation._ProviderClient, "_fetch_userinfo", lambda self: {"sub": subject})
    age_grants(60)
    assert member.page_status() == 200
    assert roles_of("id.token") == ["admin"]


def test_periodic_check_closes_open_pages(identity_provider: Provider) -> None:
    member = SignedInUser(identity_provider, "idle")
    identity_provider.sign_in("idle", "choir")
    age_grants(60)
    assert permission_fingerprints({member.user.pk})
    tasks.revalidate_single_sign_on_users()
    assert not permission_fingerprints({member.user.pk})


def test_unreachable_provider_fails_closed_after_the_grace_period(
    identity_provider: Provider, settings: Any
) -> None:
    member = SignedInUser(identity_provider, "outage")
    app = settings.SOCIALACCOUNT_PROVIDERS["openid_connect"]["APPS"][0]
    app["settings"]["server_url"] = "http://127.0.0.1:1"
    age_grants(60)
    assert member.page_status() == 200
    assert member.api_status() == 200
    age_grants(settings.MQ_OIDC_GRACE_PERIOD)
    assert member.page_status() == 302
    assert member.api_status() == 401
    assert not permission_fingerprints({member.user.pk})
    app["settings"]["server_url"] = identity_provider.url
    age_grants(60)
    assert member.page_status() == 200
    assert member.api_status() == 200


def test_without_a_refresh_token_expiry_suspends_until_the_next_sign_in(identity_provider: Provider) -> None:
    member = SignedInUser(identity_provider, "no.refresh")
    change_tokens(expires=1, refresh_token="")
    age_grants(86_400)
    assert member.api_status() == 401
    sign_in(Client())
    assert member.api_status() == 200


def test_provider_tokens_are_encrypted(identity_provider: Provider) -> None:
    SignedInUser(identity_provider, "sealed")
    tokens = ProviderGrant.objects.get().tokens
    with connection.cursor() as cursor:
        cursor.execute("SELECT tokens FROM accounts_providergrant")
        stored = cursor.fetchone()[0]
    assert tokens["access_token"] not in stored
    assert tokens["refresh_token"] not in stored


def test_subjects_must_match(identity_provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    member = SignedInUser(identity_provider, "subject")
    change_tokens(subject="another")
    assert member.api_status() == 403
    userinfo = {"sub": "another", "groups": ["mq-admins"]}
    monkeypatch.setattr(OpenIDConnectOAuth2Adapter, "_fetch_user_info", lambda self, token: userinfo)
    assert sign_in(Client()).status_code == 401


def test_taken_username_gets_a_unique_replacement(identity_provider: Provider) -> None:
    for name in ("TAKEN", "li"):
        User.objects.create_user(name, "taken@example.org")
    identity_provider.sign_in("taken", "mq-ops")
    client = Client()
    assert sign_in(client).status_code == 302
    assert client.get("/account/").status_code == 200
    assert User.objects.count() == 3


def test_anonymous_sessions_are_limited_and_short(
    identity_provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(single_sign_on, "MAX_STARTS_PER_MINUTE", 2)
    assert 429 in [Client().get(LOGIN_URL).status_code for _ in range(6)]
    assert 0 < Session.objects.count() <= 4  # the requests may span two minutes
    assert not Session.objects.filter(expire_date__gt=timezone.now() + timedelta(minutes=15)).exists()
    Session.objects.update(expire_date=timezone.now())
    tasks.delete_expired_sign_in_records()
    assert not Session.objects.exists()
