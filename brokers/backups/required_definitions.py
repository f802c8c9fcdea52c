"""Selects the definitions of a backup that particular queues need."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from brokers.adapters.definition_items import Definitions, Row, items_of, policies_in, policy_in
from brokers.adapters.entries import PAUSE_FIELD
from brokers.adapters.interfaces.content import definition_key
from brokers.adapters.policy_matching import PolicyMatcher
from brokers.adapters.types import Queue, QueueKey
from brokers.backups.manifest import SavedQueue
from brokers.backups.renaming import Renaming


def merge_definitions(*documents: Definitions) -> Definitions:
    """Return the items of all ``documents``. Of items with the same identity, the first one counts."""
    sections: dict[str, dict[tuple[str, ...], Row]] = {}
    for document in documents:
        for section, row in items_of(document):
            sections.setdefault(section, {}).setdefault(definition_key(section, row), row)
    return {section: list(rows.values()) for section, rows in sections.items()}


def saved_arguments(saved: Definitions, queues: Iterable[SavedQueue]) -> dict[QueueKey, Mapping[str, Any]]:
    """Return the arguments of ``queues``. Only the definitions name the type of a queue declared without one."""
    declared = {(row["vhost"], row["name"]): row.get("arguments") or {} for row in saved.get("queues", ())}
    return {
        (queue.vhost, queue.name): {**declared.get((queue.vhost, queue.name), {}), **queue.arguments}
        for queue in queues
        if not queue.delayed
    }


def queue_from_definition(row: Row) -> Queue:
    """Return an empty queue with the key, the type and the arguments of a definition."""
    arguments = row.get("arguments") or {}
    return Queue(row["vhost"], row["name"], type=arguments.get("x-queue-type", "quorum"), arguments=arguments)


def destinations(saved: Definitions, queues: Sequence[SavedQueue], renaming: Renaming) -> Definitions:
    """Return the items without which the messages of ``queues`` cannot be restored, under their new names."""
    delayed = {(queue.vhost, queue.name) for queue in queues if queue.delayed}
    vhosts = {row["name"]: row for row in saved.get("vhosts", ())}
    renamed = renaming.apply(
        {
            "vhosts": [
                vhosts.get(name, {"name": name}) for name in sorted({queue.vhost for queue in queues})
            ],
            "exchanges": [
                row for row in saved.get("exchanges", ()) if (row["vhost"], row["name"]) in delayed
            ],
            "bindings": [
                row for row in saved.get("bindings", ()) if (row["vhost"], row["source"]) in delayed
            ],
        }
    )
    pauses = {
        (row["vhost"], row["name"]): {PAUSE_FIELD: row[PAUSE_FIELD]}
        for row in saved.get("queues", ())
        if PAUSE_FIELD in row
    }
    rows = []
    for key, arguments in saved_arguments(saved, queues).items():
        vhost, name, *_ = renaming.target(key)
        rows.append(
            {
                "vhost": vhost,
                "name": name,
                "durable": True,
                "arguments": renaming.arguments(key[0], arguments),
                **pauses.get(key, {}),
            }
        )
    return {**renamed, "queues": rows}


def dependencies(definitions: Definitions, queue_rows: Sequence[Row]) -> Definitions:
    """Return the items of ``definitions`` that make these queues work as they did.

    These are the queues' bindings, the exchanges that they are bound to or dead-letter to, and the policies in
    effect for them.
    """
    keys = {(row["vhost"], row["name"]) for row in queue_rows}
    bindings = [
        row
        for row in definitions.get("bindings", ())
        if row["destination_type"] == "queue" and (row["vhost"], row["destination"]) in keys
    ]
    exchanges = {(row["vhost"], row["source"]) for row in bindings}
    all_policies = policies_in(definitions)
    policies = set()
    for queue in map(queue_from_definition, queue_rows):
        exchanges.add((queue.vhost, queue.arguments.get("x-dead-letter-exchange")))
        for is_operator in (False, True):
            if policy := PolicyMatcher().select(queue, all_policies, operator=is_operator):
                policies.add((queue.vhost, policy.name, is_operator))
                exchanges.add((queue.vhost, policy.definition.get("dead-letter-exchange")))
    required: dict[str, list[Row]] = {"bindings": bindings}
    for section, row in items_of(definitions):
        defined = policy_in(section, row)
        if (defined and (defined.vhost, defined.name, defined.operator) in policies) or (
            section == "exchanges" and (row["vhost"], row["name"]) in exchanges
        ):
            required.setdefault(section, []).append(row)
    return required
