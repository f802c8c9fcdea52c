"""The indirect ways in which operations remove messages and queues, shared by all plans that can cause them."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from hashlib import sha256
from operator import attrgetter
from typing import Final

from brokers import models
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.histories import HISTORY_STREAM_PREFIX
from brokers.adapters.interfaces.topology import Binding, ParameterKey, PolicyRow, QueueBehavior
from brokers.adapters.listing import ALL, all_rows
from brokers.adapters.policy_effect import Router, predict_losses
from brokers.domain.counts import UNKNOWN
from brokers.domain.definition_items import UPSTREAM_SET, Item, items_of, mask_value
from brokers.domain.effects import Action, Effect, side_effect
from brokers.domain.errors import ClusterError
from brokers.domain.types import Queue, QueueKey
from brokers.framework.operations.cluster_checks import format_names, format_queue_names, in_memory_queues
from brokers.framework.operations.conservation import (
    Transfer,
    overflow_risks,
    recount_length_limited_queues,
    storage_risks,
)
from brokers.framework.operations.destinations import (
    find_queues,
)
from brokers.framework.operations.inflows import Inflow, diversion_risks, find_inflows, with_inflows
from brokers.framework.operations.relocation import Relocation
from brokers.framework.operations.routing import reachable_queues
from brokers.text.naming import queue_name
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_noop

EXPIRY_NOTICE: Final = gettext_noop(
    "Messages with their own expiration, or with an earlier policy's TTL, can still expire."
)
"""For plans that slow deliveries down. A queue's settings do not show these deadlines."""
POLICY_LOSS_TEXTS: Final = {
    "message-ttl": gettext_noop("Messages in %(queues)s will expire if they wait longer than the new TTL."),
    "expires": gettext_noop(
        "%(queues)s will be deleted with all messages once unused, possibly immediately."
    ),
    "due-header": gettext_noop(
        "The scheduled messages of %(queues)s become ready at once, and can expire or exceed the length limit."
    ),
    "retention": gettext_noop("Older messages will be deleted from the history of %(queues)s."),
    "dead-letter-exchange": gettext_noop(
        "Dead letters of %(queues)s lose their current route, and can be dropped."
    ),
}


def policy_risks(
    cluster: Cluster,
    added: Sequence[PolicyRow],
    removed: PolicyRow | None = None,
    *,
    row: models.Cluster | None,
) -> Iterator[Effect]:
    """Yield the losses in existing queues if the policies ``added`` are set and ``removed`` is deleted.

    The messages that are on their way to a queue count as part of it. ``row`` is that of ``cluster``, or None if
    the caller is a running transfer, which checks its own destinations.
    """
    if not (changed := [*added, *filter(None, [removed])]):
        return
    topology = cluster.topology()
    matcher = topology.policy_matcher()
    before = topology.policies()
    key_of = attrgetter("vhost", "name", "operator")
    replaced = set(map(key_of, changed))
    after = [*(policy for policy in before if key_of(policy) not in replaced), *added]
    predict = partial(predict_losses, matcher, before=before, after=after, route=create_router(cluster))
    queues = cluster.snapshot().queues
    inflows: defaultdict[str, list[Inflow]] = defaultdict(list)
    if row is not None:
        for vhost in {policy.vhost for policy in changed} & {queue.vhost for queue in queues}:
            inflows[vhost] = find_inflows(row, cluster, vhost)
    # Counting takes a request per queue, so it is done only where the count can matter.
    affected = [
        queue
        for queue in queues
        if any(matcher.applies(policy, queue) is not False for policy in changed)
        and predict(queue.without_counts())
    ]
    losses = defaultdict(list)
    has_fixed_ttl = topology.has_fixed_ttl()
    for queue in cluster.recount_all(affected):
        predicted = predict(with_inflows(queue, inflows[queue.vhost]), has_fixed_ttl=has_fixed_ttl)
        for key, count in predicted.items():
            losses[key].append((queue, count))
    for policy in changed:
        exchanges = {
            name
            for inflow in inflows[policy.vhost]
            for name in inflow.exchanges
            if policy.applies_to(name, "exchanges")
        }
        yield from diversion_risks(inflows[policy.vhost], policy.vhost, exchanges)
    for key, entries in losses.items():
        text = POLICY_LOSS_TEXTS.get(key, "") or _(
            "With this %(key)s, messages in %(queues)s can be dropped or dead-lettered."
        )
        text %= {"key": key, "queues": format_queue_names([queue for queue, _count in entries])}
        for queue, count in entries:
            yield Effect("drop", "history" if key == "retention" else "message", *queue.key, count, key, text)
            if key == "expires":
                yield Effect("drop", "queue", *queue.key, cause=key, text=text)


def queue_deletions(queues: Iterable[Queue], action: Action = "delete") -> Iterator[Effect]:
    for queue in queues:
        yield Effect(action, "queue", *queue.key)
        count = queue.message_count
        yield Effect(action, "message", *queue.key, count if count.known_part or count.is_zero else UNKNOWN)


def auto_delete_effects(cluster: Cluster, vhosts: Iterable[str]) -> Iterator[Effect]:
    """Yield the possible loss of auto-delete exchanges, which end with their last binding."""
    for vhost in vhosts:
        if any(row.auto_delete for row in all_rows(cluster.topology().exchanges, replace(ALL, vhost=vhost))):
            yield Effect("drop", "exchange", vhost, count=UNKNOWN)


def disconnection_effects(queues: Iterable[Queue], *nodes: str) -> Iterator[Effect]:
    """Yield the loss of the temporary ``queues`` that can end with the connections to ``nodes``, or to any node."""
    for queue in queues:
        is_owned = queue.exclusive and (not nodes or queue.leader in nodes)
        is_consumed = queue.auto_delete and not queue.exclusive and queue.consumer_count.may_be_positive
        if (is_owned or is_consumed) and not queue.is_internal:
            yield from queue_deletions([queue], "drop")


def node_loss_effects(cluster: Cluster, *nodes: str) -> list[Effect]:
    """Return the loss of the queues that do not survive a stop of ``nodes``."""
    try:
        queues = cluster.snapshot().queues
    except ClusterError:  # A repair must work without a majority, but cannot know the queues then.
        return [Effect("drop", "queue", count=UNKNOWN), Effect("drop", "message", count=UNKNOWN)]
    lost = [queue for node in nodes for queue in in_memory_queues(queues, node) if not queue.is_internal]
    return list(dict.fromkeys((*queue_deletions(lost, "drop"), *disconnection_effects(queues, *nodes))))


def create_router(cluster: Cluster) -> Router:
    """Return ``reachable_queues`` with a cache for one plan, because many queues share a dead-letter exchange."""
    return cache(partial(reachable_queues, cluster))


def displacement_risks(
    cluster: Cluster,
    vhost: str,
    names: Iterable[str],
    messages: int | None = None,
    size: int | None = None,
    *,
    has_ttl: bool = False,
    route: Router | None = None,
    planned: Mapping[QueueKey, tuple[Queue, QueueBehavior]] = {},
    policies: Sequence[PolicyRow] = (),
) -> Iterator[Effect]:
    """Yield the risk that ``messages`` with ``size`` bytes push older ones out of the queues ``names``.

    This includes the queues to which they are dead-lettered without a consumer's decision. The queues ``planned``
    and the ``policies`` do not exist yet.
    """
    route = route or create_router(cluster)
    checked = set[str]()
    reached = set(names)
    while pending := sorted(reached - checked):
        checked |= reached
        targets = {name: planned[vhost, name] for name in pending if (vhost, name) in planned}
        if queues := find_queues(cluster, vhost, pending):
            behaviors = cluster.topology().behaviors(queues, policies)
            for queue in recount_length_limited_queues(cluster, queues, behaviors):
                targets[queue.name] = queue, behaviors[queue.key]
        for queue, behavior in targets.values():
            if queue.type == "stream" and queue.name.startswith(HISTORY_STREAM_PREFIX):
                continue
            risks = overflow_risks(Transfer(queue, behavior, messages, size))
            yield from risks
            if risks or has_ttl or can_dead_letter_unconsumed(behavior):
                settings = behavior.settings
                reached.update(route(vhost, settings.dead_letter_exchange, settings.dead_letter_key))


def can_dead_letter_unconsumed(behavior: QueueBehavior) -> bool:
    """Return whether a queue can dead-letter a message without a consumer, other than by ``drop-head``."""
    return behavior.settings.ttl is not None or behavior.settings.dead_letters_rejected_publishes


def forwarding_risks(
    cluster: Cluster, vhost: str, exchange: str, messages: int | None = None
) -> Iterator[Effect]:
    """Yield the risks of sending stored messages to ``exchange`` without keeping a copy."""
    if not (names := reachable_queues(cluster, vhost, exchange)):
        yield side_effect(
            "drop",
            "unroutable",
            _("No queue is bound to %s, so the messages are dropped.") % exchange,
            (vhost, None),
        )
    yield from displacement_risks(cluster, vhost, names, messages)


def binding_risks(cluster: Cluster, binding: Binding, inflows: Sequence[Inflow]) -> Iterator[Effect]:
    """Yield the risks that a new binding diverts stored messages, or that its traffic pushes a backlog out."""
    vhost = binding.vhost
    yield from diversion_risks(inflows, vhost, [binding.source])
    names = [binding.destination]
    if binding.kind != "queue":
        names = reachable_queues(cluster, vhost, binding.destination)
    full = {risk.name for risk in displacement_risks(cluster, vhost, names, 1, 1)}
    # The traffic has no limit, but only a backlog that no consumer drains waits for it.
    for risk in displacement_risks(cluster, vhost, names):
        queue = with_inflows(cluster.recount(cluster.queue(vhost, risk.name or "")), inflows)
        holds_backlog = queue.expects_consumers and queue.is_stalled and queue.message_count.may_be_positive
        if holds_backlog or risk.name in full:
            yield risk


def relocation_risks(cluster: Cluster, source: QueueKey, destinations: Sequence[Queue]) -> Iterator[Effect]:
    """Yield the ways in which ``destinations`` store messages less safely than ``source``, if it has any."""
    queue = cluster.find_queue(*source)
    if queue is None or queue.type == "stream" or not cluster.recount(queue).message_count.may_be_positive:
        return
    behaviors = cluster.topology().behaviors([queue, *destinations])
    relocation = Relocation(has_expiration=queue.evidence.expired_s is not None)
    changes = relocation.storage_changes(cluster, queue, destinations, behaviors)
    for destination in destinations:
        yield from storage_risks(destination, changes[destination.name])


def federation_risks(
    cluster: Cluster, policies: Sequence[PolicyRow] = (), parameters: Sequence[ParameterKey] = ()
) -> list[Effect]:
    """Return a risk of loss if a change deletes a link's backlog. See ``Topology.exchanges_losing_backlog``."""
    if policies and cluster.shovels().keeps_state:
        return list(_link_removal_risks(cluster, policies))
    if not (names := cluster.topology().exchanges_losing_backlog(policies, parameters)):
        return []
    text = _(
        "This change can restart the links of these federated exchanges: %s. RabbitMQ then deletes their queues at "
        "the upstreams (named federation: ...), including the messages. Stop the publishers there, and wait until "
        "those queues are empty."
    )
    return [side_effect("drop", "federation", text % format_names(names), (None, name)) for name in names]


def _link_removal_risks(cluster: Cluster, changed: Sequence[PolicyRow]) -> Iterator[Effect]:
    """Yield the risks in the embedded cluster, which deletes an upstream queue only with its link."""
    text = _(
        "If this change ends the federation of %s, the messages that wait at its upstream are deleted. Wait until "
        "the link has forwarded them."
    )
    health = cluster.health()
    read_policies = cache(cluster.topology().policies)
    for policy in changed if health and health.unreadable else ():  # An unknown backlog is not empty.
        if any(key.startswith("federation-upstream") for key in policy.definition):
            yield side_effect("drop", "federation", text % policy.name)
    for link in health.links if health else ():
        if link.type != "exchange" or link.backlog == 0:
            continue
        exchange = link.destination.resource
        matching = [
            policy
            for policy in (*changed, *read_policies(link.vhost))
            if policy.vhost == link.vhost and not policy.operator and policy.applies_to(exchange, "exchanges")
        ]
        if min(matching, key=attrgetter("precedence"), default=None) in changed:
            name = queue_name(link.vhost, exchange)
            yield side_effect("drop", "federation", text % name, (None, name))


def import_risks(cluster: Cluster, items: Iterable[Item], row: models.Cluster | None = None) -> list[Effect]:
    """Return the risks to existing queues and links of creating ``items``. See ``policy_risks`` for ``row``."""
    policies = []
    parameters = []
    for item in items:
        if policy := item.policy:
            policies.append(policy)
        elif item.section == "parameters":
            parameters.append((item.component, item.vhost, item.name))
    return [*policy_risks(cluster, policies, row=row), *federation_risks(cluster, policies, parameters)]


def access_risk(link: Item) -> Effect:
    """Return the risk of running a link with its ``implicit_access``. An approval covers only this definition."""
    text = _(
        "The %(link)s would have access beyond its virtual host: %(access)s. Any policymaker may have defined it. "
        "Review it, and delete it unless that access is intended."
    ) % {"link": link.label, "access": link.implicit_access}
    definition = json.dumps([link.label, mask_value(link.value)], sort_keys=True)
    digest = sha256(definition.encode()).hexdigest()
    return Effect("grant", "link", link.vhost, link.name, cause="import", text=text, digest=digest)


def vhost_deletion_risks(cluster: Cluster, vhost: str) -> list[Effect]:
    """Return the ``federation_risks`` of deleting the upstream sets of a virtual host together with it."""
    # The name of a set is irrelevant. Most clusters have no federated exchange, and need no export.
    risks = federation_risks(cluster, parameters=[(UPSTREAM_SET, vhost, "")])
    items = items_of(cluster.content().definitions()[1], "parameters") if risks else ()
    has_set = any((item.component, item.vhost) == (UPSTREAM_SET, vhost) for item in items)
    return risks if has_set else []
