"""The effects of an operation, and the authority that each one needs (docs/design/operations.md#effects)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Literal, get_args

from brokers.domain.counts import UNKNOWN, Count

HarmlessAction = Literal[
    "read", "pause", "resume", "create", "change", "move", "republish", "reorder", "duplicate", "delay"
]
Action = Literal[HarmlessAction, "alter", "delete", "drop", "interrupt", "restore", "grant"]
ReplicatedKind = Literal[
    "message", "history", "queue", "exchange", "binding", "policy", "link", "vhost", "user", "permission", "session"
]  # fmt: skip
"""The objects that a standby site copies from its primary."""
Kind = Literal[
    ReplicatedKind, "connection", "leader", "replica", "node", "site", "backup", "schedule", "retention", "cluster"
]  # fmt: skip

ONE: Final = Count.exact(1)


class Authority(IntEnum):
    """The proof that a user must give in addition to their permissions. Each level includes the lower ones."""

    OPERATE = 0
    ADMIN_TOKEN = 1
    """An API token needs the admin scope and a recent re-authentication."""
    PASSWORD = 2
    """A browser session needs a recent authentication too."""
    TYPED_CONFIRMATION = 3
    """A dialog asks for the target's name and for a reason."""


@dataclass(frozen=True, slots=True)
class Effect:
    """One action that an operation takes on ``count`` objects of one kind."""

    action: Action
    kind: Kind
    vhost: str | None = None
    name: str | None = None
    """The object, or the queue or exchange that holds the messages. None stands for any, as in ``vhost``."""
    count: Count = ONE
    cause: str = ""
    """The setting or condition behind a side effect. An effect with a cause is a risk that the user must accept."""
    text: str = ""
    """For a side effect, a sentence that names the queue, the cause and the remedy.

    For another effect, the rule by which it applies, if that is not obvious.
    """
    digest: str = ""
    """Identifies the object's definition, if the acceptance of the risk must not apply to another one."""

    @property
    def authority(self) -> Authority:
        if self.count.is_zero or self.action in ("read", "pause", "resume"):
            return Authority.OPERATE
        if self.action == "alter" or (self.action, self.kind) == ("republish", "queue"):
            return Authority.PASSWORD
        if self.action not in get_args(HarmlessAction):
            return Authority.TYPED_CONFIRMATION
        if self.kind in ("vhost", "user", "permission", "link", "site", "retention"):
            return Authority.PASSWORD
        return Authority.ADMIN_TOKEN if self.kind == "schedule" else Authority.OPERATE


UNDECLARED: Final = (Effect("delete", "cluster", count=UNKNOWN),)
"""The effects that are assumed for a plan that declares none."""


def side_effect(
    action: Action, cause: str, text: str, queue: Sequence[str | None] = (None, None), count: Count = UNKNOWN
) -> Effect:
    """Return a possible effect on the messages of ``queue`` that is not the purpose of the operation."""
    return Effect(action, "message", queue[0], queue[1], count, cause, text)


def required_authority(effects: Sequence[Effect]) -> Authority:
    return max(effect.authority for effect in effects or UNDECLARED)


def merge_subjects(effects: Iterable[Effect]) -> list[Effect]:
    """Return one effect with the total count for each action, kind and cause."""
    counts = defaultdict(list)
    for effect in effects:
        counts[effect.action, effect.kind, effect.cause].append(effect.count)
    return [
        Effect(action, kind, count=Count.total(parts), cause=cause)
        for (action, kind, cause), parts in counts.items()
    ]
