"""Tracks the objects behind a cluster-wide alert, such as the shovels that are down.

Each object has the states of an alert (see ``states``), with the rule's ``duration`` and ``keep_firing``.
A shovel that restarts briefly, or fails again at once, therefore causes no further notification.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any

from monitoring.alerts.rules.states import AlertLifecycle, advance
from monitoring.models import Alert, Rule

Affected = dict[str, dict[str, Any]]
"""Maps an object's name to the fields of its ``AlertLifecycle``, and the last known ``reason`` for its failure."""


def track(alert: Alert, rule: Rule, failing: Mapping[str, str], now: float) -> tuple[Affected, bool]:
    """Track which objects covered by one alert, such as shovels, are failing.

    Returns the new value of ``alert.affected``, and whether a newly failing object needs a notification.
    """
    affected, has_new_failure = _advance_lifecycles(alert, rule, failing, now)
    for name, fields in affected.items():
        if reason := failing.get(name) or alert.affected.get(name, {}).get("reason"):
            fields["reason"] = reason
    return affected, has_new_failure


def _advance_lifecycles(
    alert: Alert, rule: Rule, failing: Collection[str], now: float
) -> tuple[Affected, bool]:
    lifecycles = {
        name: AlertLifecycle(**{key: value for key, value in fields.items() if key != "reason"})
        for name, fields in alert.affected.items()
    }
    if failing and not alert.notified and alert.state != Alert.State.ACKNOWLEDGED:
        # The alert's first notification is still to come, and will name all of them.
        started = {name: lifecycle.started for name, lifecycle in lifecycles.items()}
        return {name: asdict(AlertLifecycle("firing", started.get(name, now))) for name in failing}, False
    is_muted = alert.silenced or alert.cause_id is not None
    affected, has_new_failure = {}, False
    for name in {*lifecycles, *failing}:
        before = lifecycles.get(name)
        if before is not None and before.state == "resolved":
            if not failing:  # The text of the resolved alert will name it.
                affected[name] = asdict(before)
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
        affected[name] = asdict(after)
    for name in failing if has_new_failure else ():
        affected[name]["state"] = "firing"  # The notification names the pending objects too.
    return affected, has_new_failure


def names_of(affected: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the failing objects, newest first. If all have recovered, return the last ones that failed."""
    failing = [name for name, lifecycle in affected.items() if lifecycle["clear_since"] is None]
    return sorted(failing or affected, key=lambda name: (-affected[name]["started"], name))
