"""A leader change does not hide a loss of messages, and the loss is not reported forever."""

from __future__ import annotations

from dataclasses import replace

from brokers.domain.types import Queue
from monitoring.timeseries.collector.losses import RETENTION_S, RetainedLosses
from monitoring.timeseries.subject import Subject

SUBJECT = Subject("queue", "work")
HEALTHY = Queue("/", "work", group=7, leader="node1", term=1)
LOSING = replace(HEALTHY, discarded={"rejected": 1})


def test_loss_is_retained_through_an_election_and_then_expires() -> None:
    losses = RetainedLosses()
    elected = replace(HEALTHY, leader="node2", term=2)
    for at, queue in ((0, LOSING), (1, replace(HEALTHY, leader=None)), (100, elected)):
        assert losses.apply(at, {SUBJECT: queue}, ())[SUBJECT].discarded == LOSING.discarded
    assert losses.apply(99 + RETENTION_S, {}, ()) == {}
    assert losses.apply(100 + RETENTION_S, {}, ()) == {SUBJECT: elected}


def test_leader_that_reported_a_loss_can_end_it() -> None:
    losses = RetainedLosses()
    losses.apply(0, {SUBJECT: LOSING}, ())
    assert losses.apply(1, {SUBJECT: HEALTHY}, ()) == {SUBJECT: HEALTHY}
