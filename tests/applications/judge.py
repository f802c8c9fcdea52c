"""Counts the outcomes in the applications' records, and compares them with RabbitMQ's. No I/O."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from tests.applications.catalog import APPLICATIONS
from tests.applications.records import PRODUCER, Kind, Record


class VoidRun(AssertionError):
    """An event did not take effect, or an application does not work. The run has not passed."""


@dataclass
class Period:
    """The time range of an event, and what the event did to each application."""

    started_at: float = 0.0
    ended_at: float = math.inf
    interrupted_jobs: int = 0
    """The running jobs whose worker or node the event stopped. Any broker must deliver them again."""
    disconnected_workers: int = 0
    """The workers whose node the event stopped."""
    has_outage: bool = False
    """True if a node was paused or stopped, so that a publish may time out or fail."""
    stalled: set[str] = field(default_factory=set)
    """The applications that finished no new job while the event lasted."""
    void_reason: str | None = None


@dataclass(frozen=True)
class Tally:
    """The outcomes of one application's jobs."""

    submitted: int = 0
    finished: int = 0
    unconfirmed: int = 0
    lost: tuple[str, ...] = ()
    repeated: tuple[str, ...] = ()
    """A job appears once for each repetition."""
    disconnections: tuple[str, ...] = ()


@dataclass(frozen=True)
class Outcome:
    period: Period
    tallies: Mapping[str, Tally]


def count_by_job(records: Iterable[Record]) -> dict[str, Counter[Kind]]:
    jobs: dict[str, Counter[Kind]] = defaultdict(Counter)
    for record in records:
        if record.job:
            jobs[record.job][record.kind] += 1
    return jobs


def is_owed(job: Counter[Kind]) -> bool:
    """Return whether the broker has accepted a job, and its end or its result is still missing."""
    # A job in an error queue that has never failed was dropped there by the broker.
    has_ended = job["finished"] or (job["parked"] and job["failed"])
    return bool(job["submitted"] and not has_ended) or job["called"] > job["answered"]


def evaluate(records: Sequence[Record], names: Iterable[str], period: Period) -> Outcome:
    """Count the jobs that first appear in ``period``, including their records after its end."""
    return Outcome(
        period,
        {
            name: _tally([record for record in records if record.application == name], period)
            for name in names
        },
    )


def _tally(records: Sequence[Record], period: Period) -> Tally:
    within = [record for record in records if period.started_at <= record.at < period.ended_at]
    earlier_ids = {record.job for record in records if record.at < period.started_at}
    ids = {record.job for record in within} - earlier_ids
    jobs = count_by_job(record for record in records if record.job in ids)
    # A start after a failure is a retry, which the application has requested.
    repetitions = Counter(
        {name: job["started"] - job["failed"] + job["parked"] - 1 for name, job in jobs.items()}
    )
    return Tally(
        submitted=sum(job["submitted"] for job in jobs.values()),
        finished=sum(job["finished"] > 0 for job in jobs.values()),
        unconfirmed=sum(job["unconfirmed"] for job in jobs.values()),
        lost=tuple(name for name, job in jobs.items() if is_owed(job)),
        repeated=tuple(repetitions.elements()),
        disconnections=tuple(
            f"{record.process}: {record.detail}"
            for record in within
            # A producer fails over, so it is a matter of chance how many of the stopped nodes it meets.
            if record.kind == "disconnected"
            and not (period.disconnected_workers and record.process == PRODUCER)
        ),
    )


def void_reasons(outcome: Outcome) -> list[str]:
    period = outcome.period
    if period.void_reason:
        return [period.void_reason]
    reasons = []
    for name, tally in outcome.tallies.items():
        if not (tally.submitted and tally.finished):
            reasons.append(f"{name} did no work")
        elif len(tally.disconnections) < period.disconnected_workers:
            reasons.append(f"{name} did not record that its nodes stopped")
        elif period.interrupted_jobs and not (tally.repeated or tally.lost):
            reasons.append(f"no job of {name} was interrupted")
    return reasons


def violations(outcome: Outcome, reference: Outcome | None = None) -> list[str]:
    """Return the reasons why an event has not passed.

    The limit for each application is the cost that the event has on any broker, or the count of ``reference`` if
    that is higher. A lost job and a stall are never acceptable.
    """
    period = outcome.period
    problems = [f"void: {reason}" for reason in void_reasons(outcome)]
    if reference is not None:
        problems += [f"void on RabbitMQ: {reason}" for reason in void_reasons(reference)]
    problems += [f"{name} stalled" for name in sorted(period.stalled)]
    for name, tally in outcome.tallies.items():
        other = Tally() if reference is None else reference.tallies[name]
        closed_connections = period.disconnected_workers * APPLICATIONS[name].connections
        for label, cases, limit in (
            ("lost", tally.lost, 0),
            ("repeated", tally.repeated, max(period.interrupted_jobs, len(other.repeated))),
            ("disconnected", tally.disconnections, max(closed_connections, len(other.disconnections))),
        ):
            if len(cases) > limit:
                problems.append(f"{name}: {len(cases)} {label}, limit {limit} ({', '.join(cases[:5])})")
        if not period.has_outage and tally.unconfirmed > other.unconfirmed:
            problems.append(f"{name}: {tally.unconfirmed} unconfirmed, limit {other.unconfirmed}")
    return problems
