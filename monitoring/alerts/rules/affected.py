"""Tracks the objects behind a cluster-wide alert, such as the shovels that are down.

Each object has the states of an alert (see ``states``), with the rule's ``duration`` and ``keep_firing``.
A shovel that restarts briefly, or fails again at once, therefore causes no further notification.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any

import msgspec

from monitoring.alerts.rules.states import AlertLifecycle, advance
from monitoring.models import Alert, Rule

Affected = dict[str, dict[str, Any]]
"""Maps an object's name to the fields of its ``AlertLifecycle``, and the last known ``reason`` for its failure."""


def track(alert: Alert, rule: Rule, failing: Mapping[str, str], now: float) -> tuple[Affected, bool]:
    """Track which objects covered by one alert, such as shovels, are failing.

    Returns the new value of ``alert.affected``, and whether a newly failing object needs a notification.
    """
    lifecycles, has_new_failure = _advance_lifecycles(alert, rule, failing, now)
    known_reasons = reasons_of(alert.affected)
    affected = {}
    for name, lifecycle in lifecycles.items():
        reason = failing.get(name) or known_reasons.get(name)
        affected[name] = asdict(lifecycle) | ({"reason": reason} if reason else {})
    return affected, has_new_failure


def _lifecycles_of(affected: Affected) -> dict[str, AlertLifecycle]:
    return msgspec.convert(affected, dict[str, AlertLifecycle])


def reasons_of(affected: Affected) -> dict[str, str]:
    """Return the last known reason for the failure of each object that has one."""
    return {name: fields["reason"] for name, fields in affected.items() if "reason" in fields}


def _advance_lifecycles(
    alert: Alert, rule: Rule, failing: Collection[str], now: float
) -> tuple[dict[str, AlertLifecycle], bool]:
    lifecycles = _lifecycles_of(alert.affected)
    if failing and not alert.notified and alert.state != Alert.State.ACKNOWLEDGED:
        # The alert's first notification is still to come, and will name all of them.
        started = {name: lifecycle.started for name, lifecycle in lifecycles.items()}
        return {name: AlertLifecycle("firing", started.get(name, now)) for name in failing}, False
    is_muted = alert.silenced or alert.cause_id is not None
    affected = {}
    has_new_failure = False
    for name in {*lifecycles, *failing}:
        before = lifecycles.get(name)
        if before is not None and before.state == "resolved":
            if not failing:  # The text of the resolved alert will name it.
                affected[name] = before
                continue
            before = None
        after = advance(before and replace(before, flapping=alert.flapping), name in failing, now, rule)
        if after is None:
            continue
        if after.is_firing and not (before and before.is_firing):
            if is_muted:  # The object is reported after the silence or the root cause alert has ended.
                after = AlertLifecycle("pending", after.started)
            else:
                has_new_failure = True
        affected[name] = after
    if has_new_failure:
        for name in failing:  # The notification names the pending objects too.
            affected[name] = replace(affected[name], state="firing")
    return affected, has_new_failure


def names_of(affected: Affected) -> list[str]:
    """Return the failing objects, newest first. If all have recovered, return the last ones that failed."""
    lifecycles = _lifecycles_of(affected)
    failing = [name for name, lifecycle in lifecycles.items() if lifecycle.clear_since is None]
    return sorted(failing or lifecycles, key=lambda name: (-lifecycles[name].started, name))
