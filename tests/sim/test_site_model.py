"""The role protocol of two sites, checked exhaustively. Each planted bug must be found."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from brokers.embedded.engine.core.metadata import site_pair
from tests.sim.site_model import ModelViolation, check

Mutation = Callable[..., Any]
"""Takes the original function and its arguments."""

MUTATIONS: dict[str, tuple[str, Mutation]] = {
    "a new limit suspends the lease": (
        "set_max_lag",
        lambda f, site, limit: f(site, limit) | {"lease_s": None},
    ),
    "a higher limit applies at once": (
        "set_max_lag",
        lambda f, site, limit: f(site, limit) | {"lease_s": site.lease_s and (limit or site.lease_s)},
    ),
    "a delayed report sets the limit": (
        "react",
        lambda f, *args, **flags: f(*args, **flags | {"is_current": True}),
    ),
    "another standby renews the lease": ("detach", lambda f, site: f(replace(site, lease_s=None))),
    "a promotion does not wait": ("promotion_wait_s", lambda f, *args: f(*args) and 0.0),
    "a declined switchover completes": (
        "has_primary_stopped",
        lambda f, site, report: report.role == "demoted",
    ),
}


def plant(monkeypatch: pytest.MonkeyPatch, name: str, mutation: Mutation) -> None:
    original = getattr(site_pair, name)
    monkeypatch.setattr(site_pair, name, lambda *args, **flags: mutation(original, *args, **flags))


@pytest.mark.parametrize(
    "max_commands",
    [2, pytest.param(3, marks=pytest.mark.slow)],
)
def test_at_most_one_site_confirms_unless_a_plan_has_warned(max_commands: int) -> None:
    assert check(max_commands) > 10_000


@pytest.mark.slow
@pytest.mark.parametrize("bug", MUTATIONS)
def test_model_finds_a_planted_bug(monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    plant(monkeypatch, *MUTATIONS[bug])
    with pytest.raises(ModelViolation, match="both sites confirm"):
        check(2)


@pytest.mark.slow
def test_model_finds_that_an_old_acknowledgement_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    def ignore_version(react: Mutation, site: Any, cluster: str, other: Any, **flags: bool) -> Any:
        if site.role == "primary":
            other = replace(other, limit_version=site.limit_version)
        return react(site, cluster, other, **flags)

    plant(monkeypatch, "react", ignore_version)
    with pytest.raises(ModelViolation, match="both sites confirm"):
        check(3)
