"""Limits on guessing passwords and codes, and their effect on the account's owner."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier, Event
from typing import Any

import pytest
from django.core.cache import cache, caches
from django.db import connections
from django.db.models import F
from django.test import Client, RequestFactory
from django.utils import timezone

from mqconsole.accounts import throttle
from mqconsole.accounts.models import ApiToken, FailedAttempt, User
from mqconsole.audit.models import Event as AuditEvent
from tests.console.security.test_authentication_attacks import (
    PASSWORD,
    set_up_second_factor,
    totp_code_for_user,
)
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

LIMIT = 4
ATTACKER_ADDRESS = "203.0.113.9"


@pytest.fixture(autouse=True)
def _low_limit(settings: Any) -> None:
    caches["local"].clear()
    settings.MQ_LOGIN_FAILURES = LIMIT


@pytest.fixture
def victim(create_user: Callable[[str], User]) -> User:
    return create_user("admin")


def can_sign_in(name: str, password: str, address: str, client: Client | None = None, **extra: Any) -> bool:
    form = {"username": name, "password": password}
    return (client or Client()).post("/login/", form, REMOTE_ADDR=address, **extra).status_code == 302


def guess(name: str, address: str, times: int = LIMIT) -> None:
    for _ in range(times):
        assert not can_sign_in(name, "wrong", address)


def test_success_resets_no_failures(victim: User, create_user: Callable[[str], User]) -> None:
    attacker = create_user("observer")
    for _ in range(LIMIT):
        assert can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS)
        guess(victim.username, ATTACKER_ADDRESS, 1)
        assert can_sign_in(attacker.username, PASSWORD, ATTACKER_ADDRESS)
    assert not can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS)
    assert AuditEvent.objects.filter(kind="users.locked-out").count() == 1


def test_success_does_not_reset_the_limit_of_an_address(
    victim: User, create_user: Callable[[str], User]
) -> None:
    attacker = create_user("observer")
    for number in range(throttle.NETWORK_LIMIT_FACTOR):
        assert can_sign_in(attacker.username, PASSWORD, ATTACKER_ADDRESS)
        guess(f"name{number}", ATTACKER_ADDRESS)
    assert not can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS)


def test_failures_expire_and_a_new_password_lifts_the_limit(victim: User) -> None:
    guess(victim.username, ATTACKER_ADDRESS)
    FailedAttempt.objects.update(at=F("at") - throttle.FAILURE_WINDOW)
    assert can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS)
    guess(victim.username, ATTACKER_ADDRESS)
    victim.set_password("another password")
    victim.save()
    assert can_sign_in(victim.username, "another password", ATTACKER_ADDRESS)


def test_one_address_cannot_lock_a_user_out(victim: User) -> None:
    guess(victim.username, ATTACKER_ADDRESS, 5 * LIMIT)
    assert FailedAttempt.objects.count() == LIMIT
    assert can_sign_in(victim.username, PASSWORD, "198.51.100.1")


def test_distributed_guessing_blocks_only_unknown_clients(victim: User) -> None:
    browser = Client()
    assert can_sign_in(victim.username, PASSWORD, "198.51.100.1", browser)
    browser.post("/logout/")
    for number in range(LIMIT):
        guess(victim.username, f"192.0.2.{number}", 1)
    assert not can_sign_in(victim.username, PASSWORD, "198.51.100.2")
    assert can_sign_in(victim.username, PASSWORD, "198.51.100.1")
    assert can_sign_in(victim.username, PASSWORD, "198.51.100.3", browser)


def test_device_cookie_is_for_one_user_and_has_its_own_limit(
    victim: User, create_user: Callable[[str], User]
) -> None:
    own = Client()
    foreign = Client()
    assert can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS, own)
    assert can_sign_in(create_user("observer").username, PASSWORD, ATTACKER_ADDRESS, foreign)
    guess(victim.username, ATTACKER_ADDRESS)
    assert not can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS, foreign)
    assert can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS, own)
    for number in range(LIMIT):
        assert not can_sign_in(victim.username, "wrong", f"192.0.2.{number}", own)
    assert not can_sign_in(victim.username, PASSWORD, "198.51.100.1", own)


def test_spelling_headers_and_ipv6_hosts_give_no_further_guesses(victim: User) -> None:
    guess(victim.username, "2001:db8::1")
    for name in (victim.username, " the-admin ", "THE-ADMIN", "\N{FULLWIDTH LATIN SMALL LETTER T}he-admin"):
        assert not can_sign_in(name, PASSWORD, "2001:db8::2", HTTP_X_FORWARDED_FOR="198.51.100.1")
    assert can_sign_in(victim.username, PASSWORD, "2001:db8:0:1::1")


@pytest.mark.django_db(transaction=True)
def test_parallel_guesses_do_not_exceed_the_limit(victim: User) -> None:
    threads = 3 * LIMIT
    start = Barrier(threads)
    all_decided = Event()
    outcomes: list[str] = []

    def record(outcome: str) -> None:
        outcomes.append(outcome)
        if len(outcomes) >= threads:
            all_decided.set()

    def run(_: int) -> None:
        was_checked = Event()

        def slow_check() -> None:
            was_checked.set()
            record("checked")
            assert all_decided.wait(WAIT_TIMEOUT_S)

        start.wait(WAIT_TIMEOUT_S)
        try:
            throttle.attempt(RequestFactory().post("/"), victim.username, slow_check)
        finally:
            connections.close_all()
        if not was_checked.is_set():
            record("blocked")

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(run, range(threads)))
    assert outcomes.count("checked") <= LIMIT


def test_password_change_is_limited(victim: User) -> None:
    client = Client()
    client.force_login(victim)
    form = {"new_password1": "several good words", "new_password2": "several good words"}
    for old in (*["wrong"] * LIMIT, PASSWORD):
        assert client.post("/account/password/", form | {"old_password": old}).status_code == 200
    response = client.post("/admin/password_change/", form | {"old_password": PASSWORD})
    assert response.headers["Location"] == "/account/password/"


def test_api_reauthentication_is_limited_and_bad_keys_do_not_block_good_ones(
    victim: User, settings: Any
) -> None:
    settings.API_FAILURES_PER_MINUTE = 1
    _, key = ApiToken.issue(victim, "deploy", "admin", timezone.now() + timedelta(days=1))
    client = Client(headers={"Authorization": f"Bearer {key}"})
    for password in (*["wrong"] * LIMIT, PASSWORD):
        assert (
            client.post("/api/v1/reauthenticate", {"password": password}, "application/json").status_code
            == 403
        )
        Client().get("/api/v1/clusters", headers={"Authorization": "Bearer mqc_guess"})
    assert client.get("/api/v1/clusters").status_code == 200


def test_codes_are_limited_across_sign_ins(victim: User) -> None:
    owner = Client()
    owner.force_login(victim)
    set_up_second_factor(owner)
    for _ in range(LIMIT):
        browser = Client(REMOTE_ADDR=ATTACKER_ADDRESS)
        assert can_sign_in(victim.username, PASSWORD, ATTACKER_ADDRESS, browser)
        assert browser.post("/account/second-factor/authenticate/", {"code": "wrong"}).status_code == 200
    cache.clear()
    assert (
        browser.post("/account/second-factor/authenticate/", {"code": totp_code_for_user(victim)}).status_code
        == 200
    )


def test_a_flood_of_failures_does_not_fill_the_audit_log(db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(throttle, "MAX_AUDITED_FAILURES", 3)
    for number in range(10):
        guess(f"name{number}", f"192.0.2.{number}", 1)
    kinds = AuditEvent.objects.filter(kind__startswith="users.sign-in").order_by("seq")
    assert [event.kind for event in kinds] == [*["users.sign-in-failed"] * 3, "users.sign-in-flood"]
