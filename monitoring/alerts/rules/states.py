"""The alert state machine: pending, firing, acknowledged and resolved.

An alert is pending as soon as its condition is met, and is discarded if the condition clears while it is
pending. It fires when the condition has been met for ``duration``. Users move it between firing and
acknowledged. It resolves when the condition has been clear for ``keep_firing``.

Times in the future were written before the clock was set back, and are replaced by the current time. An
unknown result changes no state, but restarts the ``keep_firing`` period.

An alert that fires ``FLAPPING_MIN_FIRINGS`` times within ``FLAP_WINDOW_S`` is *flapping*. It keeps firing until its
condition has been clear for ``FLAP_RECOVERY_S``, so that it notifies only once.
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


@dataclass(frozen=True, slots=True)
class AlertLifecycle:
    """The state of an alert and its Unix timestamps.

    ``started`` is when the condition became true, and ``clear_since`` is when it became false.
    """

    state: State
    started: float
    fired: float | None = None
    clear_since: float | None = None
    flapping: bool = False

    @property
    def is_firing(self) -> bool:
        """Whether the alert is firing or acknowledged."""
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
    if is_met is None:
        return replace(lifecycle, clear_since=None) if lifecycle is not None else None
    if not is_met:
        return _advance_cleared(lifecycle, now, rule, is_deleted)
    if lifecycle is None:
        lifecycle = AlertLifecycle("pending", now)
    if lifecycle.is_firing:
        return replace(lifecycle, clear_since=None)
    if lifecycle.started > now:
        lifecycle = replace(lifecycle, started=now)
    if now - lifecycle.started < rule.duration:
        return lifecycle
    recent = sum(1 for at in previous_firings if now - FLAP_WINDOW_S <= at <= now)
    return replace(lifecycle, state="firing", fired=now, flapping=recent + 1 >= FLAPPING_MIN_FIRINGS)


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
