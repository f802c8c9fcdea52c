"""The application suite as a part of the soak test."""

from __future__ import annotations

import time
from itertools import cycle
from typing import Any, Final

from pika.exceptions import AMQPError

from tests.applications import judge
from tests.applications.events import APPLICATION_EVENTS
from tests.applications.fleet import Fleet
from tests.applications.judge import Period, VoidRun

JOB_INTERVAL_S: Final = 2.0


class Applications:
    """Takes a fleet through the suite's events in turn. A problem is recorded, and the soak test continues."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._events = cycle(APPLICATION_EVENTS)
        self.problems: list[str] = []

    def run_next_event(self) -> dict[str, Any]:
        """Return the event's name, and the missing jobs and the problems so far."""
        fleet = self._fleet
        event = next(self._events)
        period = Period(time.time())
        try:
            if not self.problems:
                APPLICATION_EVENTS[event](fleet, period)
            fleet.dependency.release()
            fleet.settle()
        except (VoidRun, AMQPError) as error:
            fleet.dependency.release()
            self.problems = self.problems or [f"The event {event} failed, and was the last one: {error!r}"]
        self.problems += [f"{name} stalled in the event {event}." for name in sorted(period.stalled)]
        return {"event": event, "missing_jobs": sorted(fleet.abandoned_jobs), "problems": self.problems}

    def finish(self) -> dict[str, judge.Tally]:
        """Wait for the remaining jobs, and return the outcomes of the entire run by application."""
        try:
            outcome = self._fleet.finish()
        except (VoidRun, AMQPError) as error:
            self.problems.append(f"The applications did not finish: {error!r}")
            outcome = judge.evaluate(self._fleet.records(), self._fleet.names, Period())
        self.problems += judge.void_reasons(outcome)
        return dict(outcome.tallies)
