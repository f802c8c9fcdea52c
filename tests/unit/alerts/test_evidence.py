"""The diagnosis and the grouping of alerts use the sample of a queue's messages."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from brokers.domain.types import Queue
from brokers.embedded.engine.control.rows import Consumer, Evidence, Percentiles
from monitoring.alerts.rules.grouping import GroupMember, find_causes
from monitoring.diagnosis.causes import Diagnosis, History, diagnose
from monitoring.timeseries.collector.error_queues import ErrorQueues
from monitoring.timeseries.subject import Subject

QUEUE = Queue("/", "work", group=1, leader="node1", messages=1, unacked=1, consumers=1, oldest_age=600)
WORKER = Consumer(
    "1", 1, "None4", "node1", "shop", "/", "work", "10.0.0.7:4000", outstanding=1, oldest_age=600
)
BUSY = replace(WORKER, oldest_age=0.1, processing_time=Percentiles(100, 0.1, 0.1, 0.1, 0.1))
HOLDER = (WORKER.peer, WORKER.tag)
BACKLOG = {"ready": 99, "messages": 100}
DELAY = {**BACKLOG, "consumers": 0, "unacked": 0, "dead_letter_exchange": ""}


@pytest.mark.parametrize(
    ("evidence", "fields", "consumer", "cause", "lag"),
    [
        (Evidence(overdue_s=0, holds_only_scheduled=True), {}, WORKER, "scheduled", 0),
        (Evidence(overdue_s=90, holder=HOLDER), {}, WORKER, "stuck_consumer", 90),
        (Evidence(overdue_s=90, holds_only_scheduled=True), BACKLOG, WORKER, "scheduled_prefetch", 90),
        (Evidence(overtaken_s=90, holder=HOLDER), {"ack_rate": 5}, BUSY, "stuck_message", 600),
        (Evidence(overtaken_s=90), {**BACKLOG, "ack_rate": 5}, BUSY, "starved", 600),
        (Evidence(arrivals=20, retried=10), BACKLOG, BUSY, "retrying", 600),
        (Evidence(arrivals=20, retried=1, max_retries=40), {"messages": 0}, BUSY, "retrying", 0),
        (Evidence(arrivals=20, retried=4, max_retries=2), {"messages": 0}, BUSY, "none", 0),
        (Evidence(expired_s=0), DELAY, None, "delayed", 0),
        (Evidence(expired_s=90), DELAY, None, "expiry_blocked", 90),
    ],
)
def test_cause_and_lag(
    evidence: Evidence, fields: dict[str, Any], consumer: Consumer | None, cause: str, lag: float
) -> None:
    queue = replace(QUEUE, evidence=evidence, **fields)
    diagnosis = diagnose(queue, [consumer] if consumer else [], History(deliver_rate=queue.ack_rate or 0), 0)
    assert diagnosis.cause == cause
    assert queue.lag == lag
    assert diagnosis.is_fault == (cause not in ("scheduled", "none", "delayed"))
    assert diagnosis.estimated_extra_consumers is None


def test_a_rejection_is_a_loss_unless_the_framework_has_copied_the_message() -> None:
    queue = replace(QUEUE, discarded={"rejected": 1}, evidence=Evidence("symfony"))
    assert not queue.losses
    assert replace(queue, evidence=Evidence("symfony", lacks_copies=True)).losses


def test_a_generated_tag_does_not_name_a_consumer() -> None:
    assert WORKER.label == "shop@10.0.0.7"
    assert replace(WORKER, tag="mailer").label == "mailer"


@pytest.mark.parametrize(
    ("name", "evidence", "counted", "expected"),
    [
        ("work_error", Evidence(), 0, {"work": 0.5}),
        ("graveyard", Evidence(arrivals=8, origins={"work": 8}), 0, {"work": 0.5}),
        ("errors", Evidence(), 0, {"errors": 0.5}),
        ("work.dlq", Evidence(), 1, {}),
        ("invoices", Evidence(), 0, {}),
    ],
)
def test_arrivals_are_failures_of_their_source(
    name: str, evidence: Evidence, counted: int, expected: dict[str, float]
) -> None:
    tracker = ErrorQueues()
    for at in range(0, 65, 5):
        queues = (
            replace(QUEUE, counts={"delivered": 2 * at, "dead_lettered": counted * at}),
            replace(QUEUE, name="busy", counts={"delivered": 1000 * at}),
            replace(QUEUE, name=name, consumers=0, counts={"published": 500 + at}, evidence=evidence),
        )
        tracker.apply(at, {Subject("queue", queue.name): queue for queue in queues}, ())
    assert {subject.name: failures.share for subject, failures in tracker.failures.items()} == expected
    assert {subject.name for subject in tracker.apply(300, {}, ())} == set(expected)
    assert not tracker.failures


def test_the_queues_of_one_stopped_application_share_an_alert() -> None:
    def stopped(key: int, application: str = "billing", left_at: float = 100) -> GroupMember:
        diagnosis = Diagnosis("no_consumers", 0, applications=(application,), consumers_left_at=left_at)
        return GroupMember(
            key, "queue", f"q{key}", "backlog", started=500 * key, vhost="/", diagnosis=diagnosis
        )

    others = [stopped(3, "mail"), stopped(4, left_at=900), replace(stopped(5), vhost="other")]
    assert find_causes([stopped(1), stopped(2), *others], 3000) == {2: 1}
    assert find_causes([replace(stopped(1), is_silenced=True), stopped(2)], 3000) == {}
    recovering = replace(stopped(1), diagnosis=Diagnosis("draining", 5))
    assert find_causes([recovering, replace(stopped(2), cause_key=1)], 3000) == {2: 1}
