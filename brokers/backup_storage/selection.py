"""Select the queues and delayed exchanges to back up."""

from __future__ import annotations

from brokers.domain.content import DELAYED, DelayedExchange
from brokers.domain.types import Queue

Selection = list[list[str]] | None
"""A list of [vhost, name] for queues and [vhost, name, "delayed"] for delayed exchanges.

None selects everything; an empty list selects only the definitions.
"""


def build_selection(queues: Selection, delayed: Selection) -> Selection:
    """Combine [vhost, name] lists of queues and delayed exchanges. Return None if both are None."""
    if queues is None and delayed is None:
        return None
    return [*(queues or ()), *([*key, DELAYED] for key in delayed or ())]


def describe_selection(selection: Selection) -> str:
    """Describe ``selection`` for use in an operation title."""
    if selection is None:
        return "the whole cluster"
    if not selection:
        return "the definitions"
    return "1 queue" if len(selection) == 1 else f"{len(selection):,} queues"


class BackupScope:
    """Decides which queues and delayed exchanges a backup of ``selection`` includes.

    The console's internal queues are excluded, so that its tasks do not run again after a restore. So are the
    task streams.
    """

    def __init__(self, selection: Selection) -> None:
        self._keys = None if selection is None else {tuple(key) for key in selection}

    def includes_queue(self, queue: Queue) -> bool:
        is_own = queue.is_internal or queue.is_task_stream
        return not is_own and (self._keys is None or queue.key in self._keys)

    def includes_delayed(self, exchange: DelayedExchange) -> bool:
        return self._keys is None or (exchange.vhost, exchange.name, DELAYED) in self._keys
