"""Predicts which changes make RabbitMQ restart the links of a federated exchange.

A link that stops deletes its queue at the upstream, even if it starts again at once. Releases 3.10 and 4.2 stop it
after any change to the exchange's policy or operator policy. They identify upstreams and their sets only by name,
so a change in one virtual host also stops links in the others.
"""

from __future__ import annotations

from collections.abc import Sequence

from brokers.adapters.interfaces.topology import ParameterKey, PolicyRow
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import WITHOUT_STATS, Management
from brokers.adapters.rabbitmq.policy_resolution import match_pattern
from brokers.embedded.engine.core.metadata.parameters import UPSTREAM, UPSTREAM_SET
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _


def exchanges_losing_backlog(
    api: Management, policies: Sequence[PolicyRow], parameters: Sequence[ParameterKey]
) -> list[str]:
    """Implement ``Topology.exchanges_losing_backlog``."""
    upstreams = [(vhost, name) for component, vhost, name in parameters if component == UPSTREAM]
    has_set = any(component == UPSTREAM_SET for component, _vhost, _name in parameters)
    if not (policies or upstreams or has_set):
        return []
    federating = {
        (policy.vhost, policy.name): policy.to_row()
        for policy in api.get(list[responses.Policy], "policies")
        if any(key.startswith(UPSTREAM) for key in policy.definition)
    }
    namesake_vhosts = {
        row.vhost
        for row in (
            api.get(list[responses.Resource], "parameters", UPSTREAM) if federating and upstreams else ()
        )
        if any(row.name == name and row.vhost != vhost for vhost, name in upstreams)
    }
    names = []
    # For other users, RabbitMQ silently omits the virtual hosts in which they have no permissions.
    if (upstreams or has_set) and "administrator" not in api.user_tags():
        names.append(_("any that the console's user cannot see without the administrator tag"))
    for vhost in sorted({vhost for vhost, _name in federating}):
        is_restarted = has_set or vhost in namesake_vhosts
        changed = [policy for policy in policies if policy.vhost == vhost]
        if not (is_restarted or changed):
            continue
        for exchange in api.get(list[responses.Exchange], "exchanges", vhost, **WITHOUT_STATS):
            current = None if exchange.policy is None else federating.get((vhost, exchange.policy))
            if current and (
                is_restarted or any(_may_alter(policy, current, exchange.name) for policy in changed)
            ):
                names.append(queue_name(vhost, exchange.name))
    return names


def _may_alter(changed: PolicyRow, current: PolicyRow, exchange: str) -> bool:
    """Return whether setting or deleting ``changed`` can affect an exchange that has the policy ``current``."""
    if not changed.operator and changed.name == current.name:
        return True
    return (
        changed.apply_to in ("all", "exchanges")
        and (changed.operator or changed.priority >= current.priority)
        and match_pattern(changed.pattern, exchange) is not False
    )
