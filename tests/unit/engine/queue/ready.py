"""Test helpers that inspect and purge a dispatcher's ready messages."""

from __future__ import annotations

from brokers.embedded.engine.core.queue.delivery import Dispatcher
from brokers.embedded.engine.core.queue.entries import Run
from brokers.embedded.engine.core.queue.intervals import to_runs


def ready(dispatcher: Dispatcher) -> list[int]:
    """Return the positions of the messages that are ready for delivery."""
    state = dispatcher.state
    unavailable = {*dispatcher.held, *dispatcher.parked, *dispatcher.settling, *state.dying}
    unsettled = (position for run in state.settled.gaps(0, state.next_position) for position in range(*run))
    return [position for position in unsettled if position not in unavailable]


def purge(dispatcher: Dispatcher) -> list[Run]:
    """Drop every ready message and return the dropped position ranges."""
    end = dispatcher.state.next_position
    dropped = iter(lambda: dispatcher.drop_next(end), None)
    return to_runs(sorted(position for run in dropped for position in range(*run)))
