"""Retains the actions of clients until the console collects them, within a quota for each owner.

An owner is a user in a virtual host. A connection is not one, because reconnecting would renew its quota. Each
kind of action has its own quota, so that an owner's queue churn does not hide its change of a policy either.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from brokers.embedded.engine.control.rows import ClientAction, OmittedActions

QUOTA_PERIOD_S: Final = 3600
OWNER_QUOTA: Final = 300
APPLICATION_QUOTA: Final = 100
"""The part of ``OWNER_QUOTA`` for one host and connection name, because applications often share a user."""
DESTRUCTIVE_QUOTA: Final = 1000
"""Replaces both quotas for actions that removed messages, and separately for deletions of long-lived queues."""
MAX_QUOTAS: Final = 4096
MAX_ROWS: Final = 8000
RETENTION_S: Final = 900.0


class _QuotaKey(NamedTuple):
    period: int
    vhost: str
    user: str
    act: str
    resource: str
    has_removed_messages: bool
    is_long_lived: bool


@dataclass(slots=True)
class _Usage:
    total: int = 0
    applications: Counter[int] = field(default_factory=Counter)
    """The listed actions by the hash of their application, which is smaller than its name."""
    summary: ClientAction | None = None


class ActionLog:
    """Lists each action that is within its quota, and counts the others in one summary for each quota."""

    def __init__(self) -> None:
        self._rows: deque[ClientAction] = deque()
        self._usage: dict[_QuotaKey, _Usage] = {}

    def append(self, row: ClientAction, *, is_long_lived: bool = False) -> bool:
        """Record an action, and return whether it is listed. ``is_long_lived`` describes a deleted queue."""
        if not self._charge(row, is_long_lived):
            return False
        while self._rows and abs(row.at - self._rows[0].at) > RETENTION_S:
            self._rows.popleft()
        self._rows.append(row)
        if len(self._rows) > MAX_ROWS:
            self._trim_largest_owners()
        return True

    def since(self, at: float) -> list[ClientAction]:
        """Return the actions, and the summaries that have grown, at or after the Unix time ``at``."""
        summaries = (usage.summary for usage in self._usage.values())
        return [
            *(row for row in self._rows if row.at >= at),
            *(row for row in summaries if row and row.omitted and row.omitted.last_at >= at),
        ]

    def _charge(self, row: ClientAction, is_long_lived: bool) -> bool:
        """Count ``row`` toward its quota and return True, or else add it to the summary."""
        usage = self._find_usage(row, is_long_lived)
        application = hash((row.peer.rpartition(":")[0], row.name))
        if row.messages or is_long_lived:
            has_room = usage.total < DESTRUCTIVE_QUOTA
        else:
            has_room = usage.total < OWNER_QUOTA and usage.applications[application] < APPLICATION_QUOTA
        if has_room:
            usage.total += 1
            usage.applications[application] += 1
            return True
        first = usage.summary or row
        earlier = first.omitted or OmittedActions(count=0, messages=0, last_at=row.at)
        omitted = OmittedActions(
            count=earlier.count + 1, messages=earlier.messages + (row.messages or 0), last_at=row.at
        )
        usage.summary = replace(first, omitted=omitted)
        return False

    def _find_usage(self, row: ClientAction, is_long_lived: bool) -> _Usage:
        period = int(row.at // QUOTA_PERIOD_S)
        key = _QuotaKey(period, row.vhost, row.user, row.act, row.resource, bool(row.messages), is_long_lived)
        if key not in self._usage:
            # The previous period remains, because the console may not have collected its final summaries.
            while self._usage:
                oldest = next(iter(self._usage))
                if len(self._usage) < MAX_QUOTAS and abs(period - oldest.period) <= 1:
                    break
                del self._usage[oldest]
            self._usage[key] = _Usage()
        return self._usage[key]

    def _trim_largest_owners(self) -> None:
        """Drop a quarter of the rows: the oldest ones of the owners that have the most."""
        newest_first = list(reversed(self._rows))
        counts: Counter[tuple[str, str]] = Counter()
        ranks = []
        for row in newest_first:
            counts[row.vhost, row.user] += 1
            ranks.append(counts[row.vhost, row.user])
        retained = sorted(range(len(ranks)), key=ranks.__getitem__)[: MAX_ROWS * 3 // 4]
        self._rows = deque(newest_first[index] for index in sorted(retained, reverse=True))
