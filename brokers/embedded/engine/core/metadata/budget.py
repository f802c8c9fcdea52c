"""Divides a large removal into several log entries, because the application of one entry cannot be interrupted.

A command that has used up its budget leaves a consistent state, and its result is ``UNFINISHED``. Its submitter
repeats it. All replicas remove the same part, because snapshots retain the order of the bindings.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from math import inf
from typing import Final

from brokers.embedded.engine.core.metadata.topology import Binding, Exchange
from brokers.embedded.engine.core.metadata.topology_size import measure_resource

MAX_REMOVED_BYTES = 128 << 10
"""The size of the topology that one command removes: about 90 queues, 300 MQTT subscriptions or 900 bindings."""
UNFINISHED: Final = "unfinished"


class RemovalBudget:
    """Limits what one command removes to 1/``shares`` of its budget. The last removal may exceed it."""

    def __init__(self, budget_bytes: int | None, shares: int = 1) -> None:
        self.remaining_bytes = inf if budget_bytes is None else budget_bytes / shares

    def take(self, bindings: Iterable[Binding]) -> list[Binding]:
        """Charge and return as many of the first ``bindings`` as the budget allows."""
        taken = []
        for binding in bindings:
            if self.remaining_bytes <= 0:
                break
            self.remaining_bytes -= measure_resource(binding)
            taken.append(binding)
        return taken


class CascadeBudget(RemovalBudget):
    """Limits the auto-delete exchanges that one command removes, each of which can leave further ones unused."""

    def __init__(self) -> None:
        self.restart(None)

    def restart(self, budget_bytes: int | None) -> None:
        super().__init__(budget_bytes)
        self.postponed: list[Exchange] = []
        """The unused exchanges that did not fit. The metadata leader deletes them with later commands."""

    def admit(self, exchange: Exchange, incoming: Collection[Binding]) -> bool:
        """Charge the removal of an exchange and return True, or postpone it."""
        is_admitted = self.remaining_bytes > 0 and len(self.take(incoming)) == len(incoming)
        self.remaining_bytes -= measure_resource(exchange)
        if not is_admitted:
            self.postponed.append(exchange)
        return is_admitted
