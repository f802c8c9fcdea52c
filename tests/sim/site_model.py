"""An exhaustive model of two sites, whose transitions are the functions of ``site_pair``.

It visits every state that a bounded number of operator commands can reach, with any number of lost, delayed and
reordered reports, rounds, crashes and clock ticks in between. One report can be delayed at a time.
For a larger bound, run ``python -m tests.sim.site_model COMMANDS``.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import astuple
from functools import cache, partial
from typing import Any, Final, NamedTuple

from brokers.embedded.engine.core.metadata import site_pair
from brokers.embedded.engine.core.metadata.site import Site, key_id
from brokers.embedded.engine.core.metadata.site_pair import (
    SOURCE_ROLES,
    Changes,
    SiteReport,
    TransitionRefused,
)

LIMITS_S: Final = (1.0, 2.0, None)
TICK_S: Final = 1.1
"""Just above the drift factor, so that the margin of a promotion cannot hide a wrong limit."""
MAX_AGE: Final = 2
"""In ticks. All leases have ended by then."""
THIRD_KEY: Final = "third"
"""The key of a replacement for the standby, which acknowledges everything and is never promoted."""


class Record(Site):
    """The one instance with its values (see ``_intern``). Comparing by identity makes the search much faster."""

    __slots__ = ()
    __eq__ = object.__eq__
    __hash__ = object.__hash__


class Side(NamedTuple):
    name: str
    site: Site
    acknowledged_age: int = MAX_AGE
    progress_age: int = MAX_AGE
    delayed: Site | None = None
    """The state of the other site in a report that is on its way to this one."""
    is_current: bool = False
    """True if this site has not changed since it asked for that report."""

    def is_confirming(self) -> bool:
        age_s = self.acknowledged_age * TICK_S
        return self.site.is_writable and not site_pair.is_lease_expired(self.site, age_s)

    def wait_s(self, other: SiteReport | None = None) -> float | None:
        return site_pair.promotion_wait_s(self.site, self.progress_age * TICK_S, other)

    def change(self, changes: Changes) -> Side:
        if not changes:
            return self
        site = _apply(self.site, tuple(changes.items()))
        is_same_pair = site.key == self.site.key
        acknowledged_age = self.acknowledged_age if is_same_pair and site.role in SOURCE_ROLES else MAX_AGE
        # The age of a primary's progress has no effect, so the search needs only its least safe value.
        progress_age = MAX_AGE if site.is_writable else 0 if site.role == "demoted" else self.progress_age
        return Side(self.name, site, acknowledged_age, progress_age, self.delayed if is_same_pair else None)


class State(NamedTuple):
    own: Side
    other: Side
    is_warned: bool = False
    """True after an operator has accepted a plan that says that two active sites are possible."""


Step = tuple[str, State]


class ModelViolation(AssertionError):
    pass


@cache
def _apply(site: Site, changes: tuple[tuple[str, object], ...]) -> Site:
    return _intern(*astuple(site.with_changes(dict(changes))))


@cache
def _intern(*values: Any) -> Site:
    return Record(*values)


@cache
def _report(site: Site, name: str) -> SiteReport:
    return site_pair.describe(site, name, "", 0, 0, ())


def _receive(state: State, report: SiteReport, *, is_current: bool) -> Iterator[Step]:
    own, other, is_warned = state
    site = own.site
    is_acknowledged = not own.acknowledged_age
    changes = site_pair.react(site, own.name, report, is_current=is_current, is_acknowledged=is_acknowledged)
    after = own.change(changes)
    if (
        site.role == "primary"
        and changes.get("lease_s")
        and (other.site.role, other.site.key) == ("standby", site.key)
    ):
        is_warned = False  # The limit applies again, and so does the guarantee.
    yield "reacts", State(after, other, is_warned)
    if site.role == "promoting" and own.wait_s(report) == 0:
        yield "ends its wait", state._replace(own=own.change(site_pair.promote(site)))
    if site.role == "standby" and is_current and report.epoch == site.epoch:
        if report.role == "primary" and report.lease_s and report.max_lag_s and after.wait_s() is None:
            raise ModelViolation("a standby ignores the limit of its primary")
        if site_pair.has_primary_stopped(site, report):
            yield "takes over", state._replace(own=own.change(site_pair.promote(site, report.switchover)))
            yield "declines", state._replace(own=own.change(site_pair.decline_switchover(report)))


def _events(state: State) -> Iterator[Step]:
    """Yield what can happen to ``state.own`` without an operator."""
    own, other, _ = state
    site = own.site
    report = _report(other.site, other.name)
    if site.role in SOURCE_ROLES:
        yield "crashes", state._replace(own=own._replace(acknowledged_age=MAX_AGE))
    else:
        yield "crashes", state._replace(own=own._replace(progress_age=0))
    if site.role == "draining":
        yield "stops", state._replace(own=own.change(site_pair.demote(site, 1)))
        yield "cancels", state._replace(own=own.change(site_pair.cancel_switchover(site)))
    if site.role == "promoting" and not own.wait_s():
        yield "ends its wait", state._replace(own=own.change(site_pair.promote(site)))
    if own.delayed is not None:
        emptied = state._replace(own=own._replace(delayed=None, is_current=False))
        yield "loses a report", emptied
        for name, after in _receive(emptied, _report(own.delayed, other.name), is_current=own.is_current):
            yield f"{name} after a delay", after
    if site.key == THIRD_KEY and site.role == "primary":
        acknowledged = state._replace(own=own._replace(acknowledged_age=0))
        for _, after in _receive(
            acknowledged, _report(_apply(site, (("role", "standby"),)), "c"), is_current=True
        ):
            yield "hears from a third site", after
    elif site.key and site.key == other.site.key:
        if own.delayed is None and other.delayed is None:
            yield (
                "asks",
                state._replace(own=own._replace(delayed=other.site, is_current=site.role == "standby")),
            )
        yield from _receive(state, report, is_current=True)
        if site.role == "standby" and report.role in SOURCE_ROLES and report.epoch == site.epoch:
            # The earliest commit with the latest acknowledgement gives the longest lease.
            sides = own._replace(progress_age=0), other._replace(acknowledged_age=0)
            yield "acknowledges a round", State(*sides, state.is_warned)
    else:
        for proof in other.site.revocations:
            if site.key and proof.startswith(key_id(site.key)):
                changes = site_pair.react_to_revocation(site, int(proof.split(":")[1]))
                yield "learns that it was detached", state._replace(own=own.change(changes))


def _commands(state: State, unique: str) -> Iterator[Step]:
    """Yield the results of all commands that ``state.own`` accepts."""
    own, other, _ = state
    site = own.site
    wait_s = own.wait_s()
    commands: list[tuple[str, Callable[[], Changes], bool]] = [
        ("continue-alone", lambda: site_pair.continue_alone(site), site.is_lag_enforced),
        ("detach", lambda: site_pair.detach(site), False),
        ("invite a third site", lambda: site_pair.accept_standby(site, THIRD_KEY, 2.0), False),
        (
            "promote",
            lambda: site_pair.start_promotion(site, wait_s),
            wait_s is None and site.role != "promoting",
        ),
        ("promote --skip-wait", lambda: site_pair.start_promotion(site, None), True),
        ("rejoin", lambda: site_pair.rejoin(site), False),
        ("switchover", lambda: site_pair.start_switchover(site, unique), False),
    ]
    for name, command, warns in commands:
        with suppress(TransitionRefused):
            yield name, State(own.change(command()), other, state.is_warned or warns)
    for limit_s in LIMITS_S:
        with suppress(TransitionRefused):
            yield f"max-lag {limit_s}", state._replace(own=own.change(site_pair.set_max_lag(site, limit_s)))
    if site.role == "fenced":
        with suppress(TransitionRefused):
            primary = other.change(site_pair.accept_standby(other.site, unique, 1.0))
            follower = own.change(site_pair.follow(site, unique, _report(primary.site, other.name)))
            yield "follow", State(follower, primary, state.is_warned)


def _for_both_sites(state: State, steps: Callable[[State], Iterator[Step]]) -> Iterator[Step]:
    for name, after in steps(state):
        yield "a " + name, after
    for name, after in steps(State(state.other, state.own, state.is_warned)):
        yield "b " + name, State(after.other, after.own, after.is_warned)


def _tick(side: Side) -> Side:
    acknowledged_age, progress_age = (
        min(MAX_AGE, age + 1) for age in (side.acknowledged_age, side.progress_age)
    )
    return side._replace(acknowledged_age=acknowledged_age, progress_age=progress_age)


def _paired(limit_s: float | None) -> State:
    primary = Side("a", Site()).change(site_pair.accept_standby(Site(), "first", limit_s))
    standby = Side("b", Site()).change(site_pair.follow(Site(), "first", _report(primary.site, "a")))
    return State(primary, standby)


def check(max_commands: int) -> int:
    """Return the number of reachable states. Raises ``ModelViolation`` with the steps that lead to one."""
    causes: dict[State, Step | None] = {_paired(limit_s): None for limit_s in LIMITS_S}
    pending = deque(causes)

    def visit(state: State, steps: Iterator[Step]) -> None:
        for name, after in steps:
            if after not in causes:
                causes[after] = name, state
                pending.append(after)
                if after.own.is_confirming() and after.other.is_confirming() and not after.is_warned:
                    history = []
                    while (cause := causes[after]) is not None:
                        history.append(cause[0])
                        after = cause[1]
                    raise ModelViolation(f"both sites confirm after: {', '.join(reversed(history))}")

    for count in range(max_commands + 1):
        reached = []
        while pending:
            reached.append(state := pending.popleft())
            visit(
                state, iter([("time passes", State(_tick(state.own), _tick(state.other), state.is_warned))])
            )
            visit(state, _for_both_sites(state, _events))
        for state in reached if count < max_commands else ():
            # A warning is withdrawn only while there is a standby, which needs another command to be promoted.
            steps = _for_both_sites(state, partial(_commands, unique=f"id{count}"))
            visit(state, (step for step in steps if count + 1 < max_commands or not step[1].is_warned))
    return len(causes)


if __name__ == "__main__":
    print(f"{check(int(sys.argv[1])):,} states, no violation")
