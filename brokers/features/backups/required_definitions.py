"""Selects the definitions of a backup that particular queues need."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from brokers.adapters.policy_matching import PolicyMatcher
from brokers.backup_storage.manifest import SavedQueue
from brokers.domain.definition_items import (
    Definitions,
    Item,
    extract_policies,
    items_of,
    queue_from_definition,
)
from brokers.domain.entries import EXPORTED_PAUSE_FIELD
from brokers.domain.types import DELETED_PREFIX, QueueKey
from brokers.features.backups.renaming import Renaming


def saved_arguments(saved: Definitions, queues: Iterable[SavedQueue]) -> dict[QueueKey, Mapping[str, Any]]:
    """Return the arguments of ``queues``. Only the definitions name the type of a queue declared without one."""
    declared = {(item.vhost, item.name): item.arguments for item in items_of(saved, "queues")}
    return {
        # The TTL and the limits of a deleted queue must not apply to its dead letters again.
        (queue.vhost, queue.name): {}
        if queue.name.startswith(DELETED_PREFIX)
        else {**declared.get((queue.vhost, queue.name), {}), **queue.arguments}
        for queue in queues
        if not queue.delayed
    }


def destinations(saved: Definitions, queues: Sequence[SavedQueue], renaming: Renaming) -> list[Item]:
    """Return the definitions, already renamed, that must exist before ``queues`` can receive their messages."""
    vhosts = {item.name: item.row for item in items_of(saved, "vhosts")}
    items = [
        Item("vhosts", vhosts.get(name, {"name": name})) for name in sorted({queue.vhost for queue in queues})
    ]
    delayed = {(queue.vhost, queue.name) for queue in queues if queue.delayed}
    items += [item for item in items_of(saved, "exchanges") if (item.vhost, item.name) in delayed]
    items += [item for item in items_of(saved, "bindings") if (item.vhost, item.source) in delayed]
    items = [renaming.item(item) for item in items]
    pauses = {
        (item.vhost, item.name): {EXPORTED_PAUSE_FIELD: item.row[EXPORTED_PAUSE_FIELD]}
        for item in items_of(saved, "queues")
        if EXPORTED_PAUSE_FIELD in item.row
    }
    for key, arguments in saved_arguments(saved, queues).items():
        vhost, name, *_ = renaming.target(key)
        row = {
            "vhost": vhost,
            "name": name,
            "durable": True,
            "arguments": renaming.arguments(key[0], arguments),
        }
        items.append(Item("queues", row | pauses.get(key, {})))
    return items


def dependencies(items: Sequence[Item], queues: set[Item]) -> list[Item]:
    """Return the definitions in ``items`` that restored ``queues`` need in order to work as before.

    These are the queues' bindings, the exchanges that they are bound to or dead-letter to, and the policies in
    effect for them.
    """
    bindings = [item for item in items if not queues.isdisjoint(item.ends)]
    exchanges: set[tuple[str, object]] = {(item.vhost, item.source) for item in bindings}
    all_policies = extract_policies(items)
    policies = set()
    for queue in map(queue_from_definition, queues):
        exchanges.add((queue.vhost, queue.arguments.get("x-dead-letter-exchange")))
        for is_operator in (False, True):
            if policy := PolicyMatcher().select(queue, all_policies, operator=is_operator):
                policies.add((queue.vhost, policy.name, is_operator))
                exchanges.add((queue.vhost, policy.definition.get("dead-letter-exchange")))
    return bindings + [
        item
        for item in items
        if ((defined := item.policy) and (defined.vhost, defined.name, defined.operator) in policies)
        or (item.section == "exchanges" and (item.vhost, item.name) in exchanges)
    ]
