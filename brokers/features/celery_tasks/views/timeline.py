"""The timeline of a task's attempts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from brokers.features.celery_tasks.messages import Place
from brokers.features.celery_tasks.outcomes import Outcome
from brokers.features.celery_tasks.tasks import Attempt, Task
from brokers.features.celery_tasks.views.labels import StateLabel, label_state

MAX_ROWS: Final = 12
MIN_BAR_PERCENT: Final = 0.6


@dataclass(frozen=True, slots=True)
class Bar:
    """A time range, in percent of the whole timeline."""

    kind: Literal["waited", "ran"]
    start: str
    width: str


@dataclass(frozen=True, slots=True)
class AttemptRow:
    """One attempt. Durations are None if they are unknown."""

    number: int
    attempt: Attempt
    label: StateLabel
    place: Place
    """The stored message, which is the copy if the history no longer has the original."""
    published_at: float | None
    waited_s: float | None
    ran_s: float | None
    bars: list[Bar]
    omitted_count: int
    """The attempts between the previous row and this one."""

    @property
    def url_name(self) -> str:
        return "retained-message" if self.place == self.attempt.message.place else "dead-letter-message"

    @property
    def earlier_runs(self) -> list[Outcome]:
        return [run for run in self.attempt.runs if run is not self.attempt.outcome]


_Range = tuple[float, float]


def list_attempt_rows(task: Task, now: float) -> list[AttemptRow]:
    """Return the first attempt and the newest ones. ``now`` is a Unix time."""
    count = len(task.attempts)
    indexes = [0, *range(max(1, count - MAX_ROWS + 1), count)]
    ranges = {index: _measure(task.attempts[index], now) for index in indexes}
    times = [time for pair in ranges.values() for part in pair if part for time in part]
    whole = min(times, default=now), max(times, default=now)
    rows: list[AttemptRow] = []
    for index, (waited, ran) in ranges.items():
        attempt = task.attempts[index]
        copy = attempt.copy if attempt.copy and attempt.copy.is_original_gone else None
        row = AttemptRow(
            number=index + 1,
            attempt=attempt,
            label=label_state(attempt),
            place=copy.place if copy else attempt.message.place,
            published_at=_find_publish_time(attempt),
            waited_s=waited[1] - waited[0] if waited else None,
            ran_s=ran[1] - ran[0] if ran else None,
            bars=list(_draw(waited, ran, whole)),
            omitted_count=index - rows[-1].number if rows else 0,
        )
        rows.append(row)
    return rows


def _find_publish_time(attempt: Attempt) -> float | None:
    return None if attempt.copy and attempt.copy.is_original_gone else attempt.message.row["at"]


def _measure(attempt: Attempt, now: float) -> tuple[_Range | None, _Range | None]:
    """Return when the attempt waited, and when it ran."""
    ended_at = attempt.outcome.ended_at if attempt.outcome else None
    if attempt.state == "running":
        ended_at = now
    waited_until = attempt.started_at
    if attempt.state in ("scheduled", "waiting"):
        waited_until = now
    elif attempt.state in ("expired", "revoked"):
        waited_until = waited_until or ended_at
    return _to_range(_find_publish_time(attempt), waited_until), _to_range(attempt.started_at, ended_at)


def _to_range(start: float | None, end: float | None) -> _Range | None:
    # The broker, the worker and the console have different clocks.
    return None if start is None or end is None else (start, max(start, end))


def _draw(waited: _Range | None, ran: _Range | None, whole: _Range) -> Iterator[Bar]:
    scale = (100 - MIN_BAR_PERCENT) / max(whole[1] - whole[0], 0.001)
    parts: dict[Literal["waited", "ran"], _Range | None] = {"waited": waited, "ran": ran}
    for kind, part in parts.items():
        if part is not None:
            width = max(MIN_BAR_PERCENT, (part[1] - part[0]) * scale)
            yield Bar(kind, f"{(part[0] - whole[0]) * scale:.2f}", f"{width:.2f}")
