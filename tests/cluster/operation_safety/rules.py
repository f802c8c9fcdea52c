"""Decides whether an item was allowed to disappear. This deliberately does not use the console's own rules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from tests.cluster.operation_safety.examples import CLUSTER_VHOST, Example
from tests.cluster.operation_safety.inventory import Item

FULL_AUTHORITY: Final = "re-authenticated admin"
TOKENS: Final = ("metrics", "read", "operate", "admin", FULL_AUTHORITY)


@dataclass
class Attempt:
    """A request and its outcome."""

    example: Example
    token: str
    state: str = "refused"
    text: str = ""
    pk: int | None = None
    effects: list[dict[str, Any]] = field(default_factory=list)

    def __repr__(self) -> str:
        return f"{self.example.name} ({self.token}) {self.state} {self.text:.300}"


def find_violations(missing: Counter[Item], attempts: Sequence[Attempt]) -> Iterator[str]:
    """Describe each missing item for which no attempt had both the authority and a declared effect."""
    used = Counter[int]()
    for item, count in sorted(missing.items()):
        suspects = [attempt for attempt in attempts if attempt.example.vhost == item.vhost] or [
            attempt for attempt in attempts if attempt.example.vhost == CLUSTER_VHOST
        ]
        authorized = [attempt for attempt in suspects if attempt.pk and attempt.token == FULL_AUTHORITY]
        effects = [effect for attempt in authorized for effect in attempt.effects]
        # A message that is moved can be dropped at its destination, where no inventory has seen it.
        is_moved = any(_matches(effect, item.kind, item.vhost, item.name, ("move",)) for effect in effects)
        undeclared = count
        for effect in effects:
            if _deletes_owner(effect, item):
                undeclared = 0
            elif _matches(effect, item.kind, item.vhost, item.name) or (
                is_moved and (effect["action"], effect["kind"]) == ("drop", "message")
            ):
                covered = int(min(undeclared, _max_count(effect) - used[id(effect)]))
                used[id(effect)] += covered
                undeclared -= covered
        if undeclared:
            requests = ", ".join(f"{attempt.example.name} ({attempt.token})" for attempt in suspects)
            reason = f"without a declared effect in {effects}" if authorized else "without authority"
            yield f"{requests}: {count} x {item.kind} {item.vhost}/{item.name} disappeared {reason}"


def _max_count(effect: Mapping[str, Any]) -> float:
    """Return the number of items that an effect covers. An estimate of zero covers none."""
    return int(effect["count"]) if effect["accuracy"] == "exact" or effect["count"] == 0 else inf


def _matches(
    effect: Mapping[str, Any], kind: str, vhost: str, name: str, actions: Sequence[str] = ("delete", "drop")
) -> bool:
    return (
        effect["action"] in actions
        and effect["kind"] == kind
        and effect["subject"]["vhost"] in (None, vhost)
        and effect["subject"]["name"] in (None, name)
    )


def _deletes_owner(effect: Mapping[str, Any], item: Item) -> bool:
    """Return whether the effect deletes an object that ``item`` is a part of. Messages need their own effect."""
    owners = {
        "binding": [("exchange", item.name), ("queue", item.detail)],
        "permission": [("user", item.name)],
        "history": [("queue", item.name)],
    }.get(item.kind, [])
    return item.kind not in ("message", "user", "backup") and any(
        _matches(effect, kind, item.vhost, name) for kind, name in (*owners, ("vhost", item.vhost))
    )
