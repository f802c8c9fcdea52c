"""Retains a queue's recent message losses across a leader change, because only the old leader counted them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from brokers.domain.types import Queue
from monitoring.timeseries.subject import Subject

RETENTION_S: Final = 60.0


@dataclass(slots=True)
class _Loss:
    reported: Queue
    """The last report that had the loss."""
    latest: Queue
    expires_at: float = math.inf


class RetainedLosses:
    """Adds the losses that the previous leader of a queue reported to the reports of the new one."""

    def __init__(self) -> None:
        self._losses: dict[Subject, _Loss] = {}

    def apply(
        self, at: float, changed: Mapping[Subject, Queue], deleted: Iterable[Subject]
    ) -> dict[Subject, Queue]:
        """Return the ``changed`` queues with their retained losses, and the queues whose losses have expired."""
        for subject in deleted:
            self._losses.pop(subject, None)
        queues = dict(changed)
        for subject, queue in changed.items():
            if (
                queue.discarded and queue.group is not None
            ):  # The losses of RabbitMQ's queues are only estimates.
                self._losses[subject] = _Loss(queue, queue)
            elif (loss := self._losses.get(subject)) is not None:
                loss.latest = queue
                queues[subject] = replace(queue, discarded=loss.reported.losses)
                if queue.led:
                    is_same_leader = (queue.leader, queue.term) == (loss.reported.leader, loss.reported.term)
                    loss.expires_at = min(loss.expires_at, at if is_same_leader else at + RETENTION_S)
        for subject in [subject for subject, loss in self._losses.items() if at >= loss.expires_at]:
            queues[subject] = self._losses.pop(subject).latest
        return queues
