"""The alert state machine: pending, firing, acknowledged and resolved.

An alert is pending as soon as its condition is met, and is discarded if the condition clears while it is
pending. It fires when the condition has been met for ``duration``. Users move it between firing and
acknowledged. It resolves when the condition has been clear for ``keep_firing``.

Times in the future were written before the clock was set back, and are replaced by the current time. An
unknown result changes no state, but restarts the ``keep_firing`` period.

An alert that fires ``FLAPPING_MIN_FIRINGS`` times within ``FLAP_WINDOW_S`` is *flapping*. It keeps firing until its
condition has been clear for ``FLAP_RECOVERY_S``, so that it does not notify every time. A relapse in that period
fires it again, at most once per ``RELAPSE_INTERVAL_S``.

The cluster tolerates the outage of a node, so a node is already flapping at its second outage, and the first
notification of that alert waits while the outages are brief (``can_delay_notification``).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final, Literal

from monitoring.models import Rule

State = Literal["pending", "firing", "acknowledged", "resolved"]

FLAPPING_MIN_FIRINGS: Final = 3
FLAP_WINDOW_S: Final = 600.0
FLAP_RECOVERY_S: Final = 600.0
"""Time for which the condition of a flapping alert must stay clear before the alert resolves."""
RELAPSE_INTERVAL_S: Final = 300.0
FIRST_RELAPSE_S: Final = 15.0
"""The first recurrence of an alert that lasts this long notifies without waiting for ``RELAPSE_INTERVAL_S``."""
BRIEF_OUTAGE_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class AlertLifecycle:
    """The state of an alert and its Unix timestamps.

    ``started`` is when the condition became true, and ``clear_since`` is when it became false. For a
    flapping alert, ``relapsed`` is when the condition last returned, and ``refired`` when a relapse last fired.
    The writer also sets ``relapsed`` for a new cause and for a further loss of data.
    """

    state: State
    started: float
    fired: float | None = None
    clear_since: float | None = None
    flapping: bool = False
    relapsed: float | None = None
    refired: float | None = None

    @property
    def is_firing(self) -> bool:
        """True if the alert is firing or acknowledged."""
        return self.state in ("firing", "acknowledged")


def advance(
    lifecycle: AlertLifecycle | None,
    is_met: bool | None,
    now: float,
    rule: Rule,
    *,
    is_deleted: bool = False,
    previous_firings: Collection[float] = (),
) -> AlertLifecycle | None:
    """Return an alert's next state after its rule was evaluated at ``now``, or None if there is no alert.

    ``is_deleted`` means that the subject no longer exists, which resolves the alert immediately.
    ``previous_firings`` are the firing times of earlier alerts for the same rule and subject.
    """
    if lifecycle is not None and lifecycle.state == "resolved":
        raise ValueError("Cannot advance a resolved alert; start a new lifecycle instead")
    if is_met is False:
        return _advance_cleared(lifecycle, now, rule, is_deleted)
    if lifecycle is not None and (since := lifecycle.clear_since) is not None:
        is_relapse = lifecycle.flapping and now - since >= rule.keep_firing
        lifecycle = replace(lifecycle, clear_since=None, relapsed=now if is_relapse else lifecycle.relapsed)
    if is_met is None:
        return lifecycle
    if lifecycle is None:
        lifecycle = AlertLifecycle("pending", now)
    if lifecycle.is_firing:
        return replace(lifecycle, refired=now) if _is_relapse_due(lifecycle, now, rule) else lifecycle
    if lifecycle.started > now:
        lifecycle = replace(lifecycle, started=now)
    is_due = now - lifecycle.started >= rule.duration
    return fire(lifecycle, now, rule, previous_firings) if is_due else lifecycle


def fire(
    lifecycle: AlertLifecycle, now: float, rule: Rule, previous_firings: Collection[float]
) -> AlertLifecycle:
    """Return the state of a pending alert that fires at ``now``."""
    recent = sum(1 for at in previous_firings if now - FLAP_WINDOW_S <= at <= now)
    min_firings = FLAPPING_MIN_FIRINGS - 1 if is_tolerated(rule) else FLAPPING_MIN_FIRINGS
    return replace(lifecycle, state="firing", fired=now, flapping=recent + 1 >= min_firings)


def is_tolerated(rule: Rule) -> bool:
    """Return True if ``rule`` reports an outage that the cluster's redundancy hides from clients."""
    return rule.metric == "up"


def can_delay_notification(lifecycle: AlertLifecycle, now: float) -> bool:
    """Return True if the outages of a flapping alert began less than ``RELAPSE_INTERVAL_S`` ago, and are brief."""
    outage_s = 0.0 if lifecycle.clear_since else now - (lifecycle.relapsed or lifecycle.started)
    return outage_s < BRIEF_OUTAGE_S and 0 <= now - lifecycle.started < RELAPSE_INTERVAL_S


def relapse(lifecycle: AlertLifecycle, now: float) -> AlertLifecycle:
    """Schedule another firing of an alert whose condition has become worse, unless one is already scheduled."""
    is_scheduled = (lifecycle.relapsed or 0.0) > (lifecycle.refired or lifecycle.fired or now)
    return lifecycle if is_scheduled else replace(lifecycle, relapsed=now)


def _is_relapse_due(lifecycle: AlertLifecycle, now: float, rule: Rule) -> bool:
    last_fired = lifecycle.refired or lifecycle.fired or now
    if (
        lifecycle.relapsed is None
        or lifecycle.relapsed <= last_fired
        or now - lifecycle.relapsed < rule.duration
    ):
        return False
    is_first = lifecycle.refired is None and now - lifecycle.relapsed >= FIRST_RELAPSE_S
    return is_first or now - last_fired >= RELAPSE_INTERVAL_S


def _advance_cleared(
    lifecycle: AlertLifecycle | None, now: float, rule: Rule, is_deleted: bool
) -> AlertLifecycle | None:
    if lifecycle is None or lifecycle.state == "pending":
        return None
    since = min(lifecycle.clear_since, now) if lifecycle.clear_since is not None else now
    keep_firing_s = max(rule.keep_firing, FLAP_RECOVERY_S) if lifecycle.flapping else rule.keep_firing
    if is_deleted or now - since >= keep_firing_s:
        return replace(lifecycle, state="resolved", clear_since=since)
    return replace(lifecycle, clear_since=since)


def firing_time(lifecycle: AlertLifecycle, rule: Rule) -> float | None:
    """Return when a pending alert will fire if its condition stays true, or None if not pending."""
    return lifecycle.started + rule.duration if lifecycle.state == "pending" else None
