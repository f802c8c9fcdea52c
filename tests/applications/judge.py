"""Counts the outcomes in the applications' records, and compares them with RabbitMQ's. No I/O."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from tests.applications.catalog import APPLICATIONS
from tests.applications.records import PRODUCER, Kind, Record

DRAIN_S: Final = 12.0
"""After a disconnection, a worker can still start the jobs in its prefetch buffer for this time.

Dramatiq is the slowest: its threads sleep for 5 s after each failed acknowledgment, and have two jobs each.
"""


class VoidRun(AssertionError):
    """An event did not take effect, or an application does not work. The run has not passed."""


@dataclass
class Outage:
    """The loss of machines during traffic. Times are Unix times."""

    workers: frozenset[str]
    """The workers of the lost machines. All other processes are survivors."""
    started_at: float
    ack_margin_s: float
    """A job that finished at least this long before the outage counts as acknowledged."""
    ended_at: float = math.inf
    """The time at which the machines were started or connected again."""
    observed_until: float | None = None
    """The end of the steady traffic, by which the machines have rejoined."""
    stall_target_s: float | None = None
    """None if there are no survivors."""
    must_disconnect: bool = True
    """False if the connections of the lost machines can outlast the outage."""

    @property
    def has_survivors(self) -> bool:
        return self.stall_target_s is not None


@dataclass(frozen=True)
class Stall:
    """A time range in which the surviving workers of an application finished no job."""

    duration_s: float
    offset_s: float
    """From the start of the outage to the start of the stall."""
    is_lower_bound: bool = False
    """True if the stall had not ended when the observation did."""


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
    outage: Outage | None = None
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
    avoidable: tuple[str, ...] = ()
    """The part of ``repeated`` that no outage explains."""
    longest_stall: Stall | None = None
    """None if it was not measured."""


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
    outage = period.outage
    interruptions = _count_interruptions(within, outage) if outage else Counter[str]()
    # A producer fails over, so it is a matter of chance how many of the stopped nodes it meets.
    can_producer_lose_node = period.disconnected_workers and not (outage and outage.has_survivors)
    return Tally(
        submitted=sum(job["submitted"] for job in jobs.values()),
        finished=sum(job["finished"] > 0 for job in jobs.values()),
        unconfirmed=sum(job["unconfirmed"] for job in jobs.values()),
        lost=tuple(name for name, job in jobs.items() if is_owed(job)),
        repeated=tuple(repetitions.elements()),
        disconnections=tuple(
            f"{record.process}: {record.detail}"
            for record in within
            if record.kind == "disconnected" and not (can_producer_lose_node and record.process == PRODUCER)
        ),
        avoidable=tuple((repetitions - interruptions).elements()),
        longest_stall=_find_longest_stall(within, outage) if outage else None,
    )


def _count_interruptions(records: Sequence[Record], outage: Outage) -> Counter[str]:
    """Count, by job, the runs whose acknowledgment the outage can have lost. Any broker may repeat them."""
    acknowledged_jobs = {
        record.job
        for record in records
        if record.kind == "finished" and record.at <= outage.started_at - outage.ack_margin_s
    }
    early_jobs = {record.job for record in records if record.at < outage.started_at + DRAIN_S}
    # A worker that was cut off notices it only after the outage.
    noticed_at: dict[str, float] = {}
    for record in records:
        if record.kind == "disconnected" and record.at >= outage.started_at:
            noticed_at.setdefault(record.process, record.at)

    def is_from_lost_connection(start: Record) -> bool:
        drained_at = noticed_at.get(start.process, outage.started_at) + DRAIN_S
        return start.at < outage.ended_at or (start.job in early_jobs and start.at < drained_at)

    starts = (record for record in records if record.kind == "started" and record.process in outage.workers)
    return Counter(
        start.job for start in starts if start.job not in acknowledged_jobs and is_from_lost_connection(start)
    )


def _find_longest_stall(records: Sequence[Record], outage: Outage) -> Stall | None:
    """Return the longest time between two finished jobs of the survivors, from the last one before the outage."""
    if not outage.has_survivors or outage.observed_until is None:
        return None
    # When a polling worker has returned, it can take all new jobs, which leaves none for the survivors.
    shared_jobs = {
        record.job
        for record in records
        if record.kind == "submitted"
        and record.at >= outage.ended_at
        and APPLICATIONS[record.application].is_polling
    }
    times = sorted(
        record.at
        for record in records
        if record.kind == "finished"
        and (record.process not in outage.workers or record.job in shared_jobs)
        and record.at < outage.observed_until
    )
    earlier = [at for at in times if at <= outage.started_at]
    if not earlier:  # The survivors were not working, so the outage is not the cause of any stall.
        return None
    gaps = pairwise([*times[len(earlier) - 1 :], outage.observed_until])
    start, end = max(gaps, key=lambda gap: gap[1] - gap[0])
    return Stall(end - start, start - outage.started_at, is_lower_bound=end == outage.observed_until)


def void_reasons(outcome: Outcome) -> list[str]:
    period = outcome.period
    if period.void_reason:
        return [period.void_reason]
    reasons = []
    for name, tally in outcome.tallies.items():
        if not (tally.submitted and tally.finished):
            reasons.append(f"{name} did no work")
        elif period.outage and not period.outage.must_disconnect:
            continue
        elif len(tally.disconnections) < period.disconnected_workers:
            reasons.append(f"{name} did not record that its nodes stopped")
        elif period.interrupted_jobs and not (tally.repeated or tally.lost):
            reasons.append(f"no job of {name} was interrupted")
    return reasons


def violations(outcome: Outcome, reference: Outcome | None = None) -> list[str]:
    """Return the reasons why an event has not passed.

    The limit for each application is the cost that the event has on any broker, or the count of ``reference`` if
    that is higher. A lost job and a stall are never acceptable. The result does not depend on the machine's speed:
    see ``missed_targets``.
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
            ("repeated", tally.avoidable, _limit_repetitions(period, other)),
            ("disconnected", tally.disconnections, max(closed_connections, len(other.disconnections))),
        ):
            if len(cases) > limit:
                problems.append(f"{name}: {len(cases)} {label}, limit {limit} ({', '.join(cases[:5])})")
        if not period.has_outage and tally.unconfirmed > other.unconfirmed:
            problems.append(f"{name}: {tally.unconfirmed} unconfirmed, limit {other.unconfirmed}")
    return problems


def _limit_repetitions(period: Period, reference: Tally) -> int:
    """Return the limit for ``Tally.avoidable``."""
    if period.outage is None:
        return max(period.interrupted_jobs, len(reference.repeated))
    # A graceful stop of all machines must keep the acknowledgments, even if RabbitMQ does not.
    return len(reference.avoidable) if period.outage.has_survivors else 0


def missed_targets(outcome: Outcome) -> list[str]:
    """Return the stalls that exceed the event's target, or are unknown. They depend on the machine's load."""
    outage = outcome.period.outage
    if outage is None or outage.stall_target_s is None:
        return []
    problems = []
    for name, tally in outcome.tallies.items():
        if (stall := tally.longest_stall) is None:
            problems.append(f"{name}: the longest stall is unknown")
        elif stall.duration_s > outage.stall_target_s:
            problems.append(
                f"{name}: no job finished for {stall.duration_s:.2f} s, target {outage.stall_target_s:g} s "
                f"(from {stall.offset_s:+.1f} s after the fault)"
            )
    return problems
