"""Consoles on several machines share a database, but only one Celery beat and one collector are active."""

from __future__ import annotations

from typing import Any

import pytest
from celery.beat import SchedulingError
from django.utils import timezone
from django_celery_beat.schedulers import DatabaseScheduler

from brokers.framework.db import leases
from brokers.models import Cluster
from monitoring import beat
from monitoring.models.alerts import Heartbeat
from monitoring.timeseries.collector import lease
from mqconsole.celery import app
from tests.console.fakes.cluster import FakeCluster, node
from tests.console.series_factories import ManualCollector
from tests.console.timeseries.test_store import START
from tests.virtual_clock import VirtualClock


@pytest.mark.django_db(transaction=True)
def test_one_beat_sends_until_its_lease_expires_or_sending_fails(
    monkeypatch: pytest.MonkeyPatch, virtual_clock: VirtualClock
) -> None:
    def fail_to_send(*args: Any) -> None:
        raise SchedulingError

    sending: list[beat.Scheduler] = []
    monkeypatch.setattr(DatabaseScheduler, "tick", lambda self: sending.append(self))
    monkeypatch.setattr(DatabaseScheduler, "apply_async", fail_to_send)
    first, second = (beat.Scheduler(app, lazy=True) for _ in range(2))

    def senders(*beats: beat.Scheduler) -> list[beat.Scheduler]:
        sending.clear()
        for scheduler in beats:
            scheduler._finalize.cancel()  # otherwise it would write to the database after the tests end
            virtual_clock.advance(beat.HEARTBEAT_INTERVAL_S)
            scheduler.tick()
        return sending

    assert senders(first, second, first) == [first, first]
    Heartbeat.objects.update(leased_until=timezone.now() - beat.LEASE_DURATION)
    assert senders(second, first) == [second]
    with pytest.raises(SchedulingError):
        second.apply_async(None)
    assert senders(first, second) == [first]


def test_collector_that_sees_a_quorum_takes_over(row: Cluster, fake: FakeCluster) -> None:
    first = ManualCollector(row)
    second = leases.new_token()
    first.sample(START)
    first.write(START)
    assert not lease.acquire(row, second)

    down = node(2, state="down"), node(3, state="down")
    first.sample(START + 1, nodes={member.name: member for member in (node(1), *down)})
    first.write(START + 1)
    fake.put(*down)
    assert not lease.acquire(row, second), "the nodes are down for every console"
    fake.put(node(2), node(3))
    assert lease.acquire(row, second)
