"""Sends the term of the current runner with the commands that publish or remove messages.

See docs/design/operations.md#runners.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec import structs

from brokers.adapters.control.calls import Call, queue_params
from brokers.domain.errors import NotFound, UpgradeRequired
from brokers.domain.runners import Runner, current_runner
from brokers.domain.types import QueueKey
from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.queue.intervals import IntervalSet


def identify(runner: Runner, source: Sequence[str]) -> api.Runner | None:
    """Return the runner's identity for the messages of the queue ``source``, or None outside an operation."""
    if not runner.operation:
        return None
    return api.Runner(ascii((runner.operation, *source)), runner.term, runner.started)


def call_fenced[Result](
    call: Call, command: api.Command[Result], node: str | None = None, **fencing: object
) -> Result:
    """Run ``command`` with the fields ``fencing``, or without them while the cluster has format 18."""
    try:
        return call(structs.replace(command, **fencing), node)
    except UpgradeRequired:
        return call(command, node)


def register(call: Call, source: QueueKey, destinations: Sequence[QueueKey], first: int) -> IntervalSet:
    """Implement ``Cluster.fence``."""
    stored = IntervalSet()
    if (runner := identify(current_runner(), source)) is None:
        return stored
    for queue in destinations:
        # Neither a deleted queue nor one of format 18 has a record.
        with suppress(NotFound, UpgradeRequired):
            for run in call(api.RegisterRunner(runner, first, **queue_params(queue))).stored:
                stored.add(*run)
    return stored
