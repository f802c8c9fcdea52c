"""The risk to federation links, for every operation that writes a policy, an upstream or a set of upstreams."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from brokers.adapters.compat.policies import policy_of
from brokers.adapters.compat.rows import as_table
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import ParameterKey, PolicyRow
from brokers.domain.definition_items import OPERATOR_POLICY, UPSTREAM_SET, Item, items_of
from brokers.framework.operations.cluster_checks import format_names
from brokers.framework.operations.risks import Risk
from brokers.text.translatable import gettext as _


def federation_risks(
    cluster: Cluster, policies: Sequence[PolicyRow] = (), parameters: Sequence[ParameterKey] = ()
) -> tuple[Risk, ...]:
    """Return a risk of loss if a change deletes a link's backlog. See ``Topology.exchanges_losing_backlog``."""
    if not (names := cluster.topology().exchanges_losing_backlog(policies, parameters)):
        return ()
    text = _(
        "This change can restart the links of these federated exchanges: %s. RabbitMQ then deletes their queues at "
        "the upstreams (named federation: ...), including the messages. Stop the publishers there, and wait until "
        "those queues are empty."
    )
    return (Risk("loss", text % format_names(names)),)


def imported_federation_risks(cluster: Cluster, items: Iterable[Item]) -> tuple[Risk, ...]:
    """Return the ``federation_risks`` of creating ``items``."""
    policies, parameters = [], []
    for item in items:
        if item.section == "policies":
            policies.append(policy_of({"pattern": "", **item.row}))
        elif item.section == "parameters" and item["component"] == OPERATOR_POLICY:
            policies.append(policy_of({"pattern": "", **as_table(item["value"]), **item.row}, operator=True))
        elif item.section == "parameters":
            parameters.append((item["component"], item["vhost"], item["name"]))
    return federation_risks(cluster, policies, parameters)


def vhost_deletion_risks(cluster: Cluster, vhost: str) -> tuple[Risk, ...]:
    """Return the ``federation_risks`` of deleting the upstream sets of a virtual host together with it."""
    # The name of a set is irrelevant. Most clusters have no federated exchange, and need no export.
    risks = federation_risks(cluster, parameters=[(UPSTREAM_SET, vhost, "")])
    items = items_of(cluster.content().definitions()[1], "parameters") if risks else ()
    has_set = any((item["component"], item["vhost"]) == (UPSTREAM_SET, vhost) for item in items)
    return risks if has_set else ()
