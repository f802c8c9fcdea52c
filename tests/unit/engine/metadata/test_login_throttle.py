"""Password guessing is slowed down per source, and other sources are not affected."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.metadata import login_throttle
from brokers.embedded.engine.core.metadata.login_throttle import (
    FAILURES_BEFORE_DELAY,
    MAX_DELAY_S,
    LoginThrottle,
    source_key,
)


def guess(subject: LoginThrottle, users: list[str], source: str = "a", now: float = 0.0) -> int:
    """Send one wrong password per entry of ``users``, all at once. Return how many were evaluated."""
    return sum(subject.record(user, source, now, is_correct=False) is not None for user in users)


def test_the_delay_grows_after_the_free_failures_and_is_capped() -> None:
    subject = LoginThrottle()
    now = 0.0
    waits = []
    for _ in range(FAILURES_BEFORE_DELAY + 10):
        wait = subject.record("u", "a", now, is_correct=False)
        assert wait is not None
        waits.append(wait)
        now += wait
    assert waits.count(0.0) == FAILURES_BEFORE_DELAY
    assert waits == sorted(waits)
    assert waits[-1] == MAX_DELAY_S


def test_parallel_guesses_are_limited_and_a_correct_one_is_refused_like_the_others() -> None:
    subject = LoginThrottle()
    assert guess(subject, ["u"] * 1000) < 15
    assert subject.record("u", "a", 0.0, is_correct=True) is None


def test_guesses_at_many_users_are_limited() -> None:
    assert guess(LoginThrottle(), [f"u{number % 500}" for number in range(20_000)]) < 50


def test_a_source_without_failures_is_never_delayed_even_when_the_tables_are_full() -> None:
    subject = LoginThrottle()
    for number in range(login_throttle.MAX_KEYS + 100):
        guess(subject, ["u"], f"source{number}")
        subject.record("own", f"source{number}", 0.0, is_correct=True)
    assert subject.record("u", "clean", 0.0, is_correct=True) == 0.0
    assert max(len(subject._sources), len(subject._known_users)) <= login_throttle.MAX_KEYS


@pytest.mark.parametrize("account", ["own", "victim"])
def test_a_successful_login_does_not_reset_the_count(account: str) -> None:
    subject = LoginThrottle()
    evaluated = 0
    for _ in range(100):
        subject.record(account, "a", 0.0, is_correct=True)
        evaluated += guess(subject, ["victim"])
    assert evaluated < 15


def test_a_misconfigured_client_does_not_delay_other_users_at_its_address() -> None:
    subject = LoginThrottle()
    guess(subject, ["stale"] * 100)
    assert subject.delay("other", "a", 0.0) == 0.0


def test_a_regular_user_is_not_delayed_by_guesses_at_many_others_from_its_address() -> None:
    subject = LoginThrottle()
    subject.record("regular", "a", 0.0, is_correct=True)
    guess(subject, [f"u{number}" for number in range(100)])
    assert subject.delay("regular", "a", 0.0) == 0.0


def test_a_reconnect_storm_with_the_corrected_password_is_not_slowed_down() -> None:
    subject = LoginThrottle()
    guess(subject, ["u"] * 100)
    assert {subject.record("u", "a", 15.0, is_correct=True) for _ in range(5000)} == {0.0}


def test_failures_are_forgotten() -> None:
    subject = LoginThrottle()
    later = login_throttle.FAILURE_TTL_S + 15
    guess(subject, ["u"] * 100)
    guess(subject, ["u"], now=later)
    assert subject.delay("u", "a", later) == 0.0


def test_an_ipv6_network_is_one_source() -> None:
    assert source_key("2001:db8::1") == source_key("2001:db8::ffff:2%eth0") != source_key("2001:db8:0:1::1")
    assert source_key("::ffff:10.0.0.1") == source_key("10.0.0.1") != source_key("::ffff:10.0.0.2")
