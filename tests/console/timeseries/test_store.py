"""The time series store: written once, rolled up without loss, and readable at any resolution."""

from __future__ import annotations

import random
import time
import weakref
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from brokers.domain.types import Queue
from brokers.models import Backup, BackupSchedule, Cluster
from monitoring.models import Block, Collection, Series
from monitoring.timeseries import backups, store
from monitoring.timeseries.block import Grid, decode
from monitoring.timeseries.collector import downsampling, lease
from monitoring.timeseries.collector.sampler import ClusterSample
from monitoring.timeseries.live import CLUSTER, compute_metrics
from monitoring.timeseries.subject import Subject
from monitoring.timeseries.tiers import TIERS
from tests.console.fakes.cluster import node, queue
from tests.console.series_factories import NODES, ManualCollector

pytestmark = pytest.mark.slow

HOUR_S = 3600
DAY_S = 86_400
START = int(time.time()) // DAY_S * DAY_S - 2 * DAY_S
ORDERS = Subject("queue", "orders")


def ready(name: str, messages: int, **fields: Any) -> Queue:
    return queue(name, ready=messages, messages=messages, **fields)


@pytest.fixture
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the pause between roll-up batches, because no other process uses the database."""
    monkeypatch.setattr(downsampling, "BATCH_PAUSE_S", 0.0)


def values_of(
    row: Cluster, subject: Subject, metric: str, start: float, end: float, max_points: int = 600
) -> Sequence:
    return store.read(row.pk, subject, [metric], start, end, max_points)[metric].values


def test_per_second_values_are_read_back_exactly(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.run(START, START + 150, lambda at: (ready("orders", at - START),))
    result = store.read(row.pk, ORDERS, ["ready", "has_leader"], START, START + 150)
    assert result["ready"].at == [float(START + second) for second in range(150)]
    assert result["ready"].values == [float(second) for second in range(150)]
    assert set(result["has_leader"].values) == {1.0}
    assert store.latest(row.pk, "queue").values["orders"]["ready"] == 149.0
    assert store.latest(row.pk, "queue", ["has_leader"]).values["orders"] == {"has_leader": 1.0}


def test_unchanged_values_are_readable_without_being_rewritten(row: Cluster) -> None:
    collector = ManualCollector(row)
    idle = [ready(f"idle-{number}", number) for number in range(50)]
    collector.run(START, START + 300, lambda at: (*idle, ready("orders", 7)) if at == START else ())
    first = Block.objects.filter(series__kind="queue").count()
    collector.run(START + 300, START + 900, lambda at: ())
    assert Block.objects.filter(series__kind="queue").count() == first == 51
    assert values_of(row, Subject("queue", "idle-49"), "ready", START + 600, START + 630) == [49.0] * 30
    window = store.window(row.pk, "queue", ["ready"], START + 600, START + 700, 10)
    assert window["idle-3"]["ready"].values == [3.0] * 10
    assert len(window) == 51


def test_values_are_unknown_during_outages_and_collector_gaps(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.run(START, START + 20, lambda at: (ready("idle", 5),) if at == START else ())
    for second in range(20, 30):
        collector.sample(START + second, lost="no node responded")
    collector.sample(START + 30, ready("idle", 5))
    collector.write(START + 30)
    collector.stop()
    restarted = ManualCollector(row)
    restarted.run(START + 40, START + 50, lambda at: (ready("idle", 5),) if at == START + 40 else ())
    result = values_of(row, Subject("queue", "idle"), "ready", START, START + 50)
    assert result == [5.0] * 20 + [None] * 10 + [5.0] + [None] * 9 + [5.0] * 10
    assert values_of(row, Subject("cluster", ""), "reachable", START + 19, START + 31) == [1.0] + [
        0.0
    ] * 10 + [1.0]


def test_message_age_grows_without_new_samples(row: Cluster) -> None:
    collector = ManualCollector(row)
    old = ready("orders", 1, oldest_age=30.0)
    collector.run(START, START + 200, lambda at: (old,) if at == START else ())
    assert Block.objects.filter(series__name="orders").count() == 1
    assert values_of(row, ORDERS, "oldest_age", START, START + 200)[::100] == [30.0, 130.0]
    assert store.latest(row.pk, "queue").values["orders"]["oldest_age"] == pytest.approx(229, abs=1)
    assert store.latest(row.pk, "cluster").values[""]["oldest_age"] == pytest.approx(229, abs=1)


@pytest.mark.usefixtures("no_pause")
@pytest.mark.parametrize("seed", [1, 2])
def test_roll_up_preserves_means_and_spikes(row: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    end = START + 3 * HOUR_S + 1200
    depths: dict[int, int] = {}
    depth = 100

    def change(at: int) -> tuple[Queue, ...]:
        nonlocal depth
        if rng.random() < 0.3:
            depth = rng.randrange(500)
        depths[at] = 10_000 if at == START + 4320 else depth
        return (ready("orders", depths[at]),)

    collector = ManualCollector(row)
    collector.run(START, end, change, every=5)
    per_second = [depths[at - at % 5] for at in range(START, end)]
    before = store.read(row.pk, ORDERS, ["ready"], START, START + 3 * HOUR_S, 400)["ready"]
    collector.downsample(end + 60)
    tiers = dict.fromkeys(tier.step for tier in TIERS)
    for step in tiers:
        tiers[step] = Block.objects.filter(tier=step, series__name="orders").count()
    assert tiers[10] == 13
    assert tiers[60] == 1
    assert tiers[600] == 0
    after = store.read(row.pk, ORDERS, ["ready"], START, START + 3 * HOUR_S, 400)["ready"]
    assert after.at == before.at
    assert after.values == pytest.approx(before.values, rel=1e-3)
    assert after.worst == before.worst
    assert max(value for value in after.worst if value is not None) == 10_000
    mean = sum(value for value in after.values if value is not None) / len(after.values)
    assert mean == pytest.approx(sum(per_second[: 3 * HOUR_S]) / (3 * HOUR_S), rel=2e-3)
    minutes = store.read(row.pk, ORDERS, ["ready"], START, START + 3 * HOUR_S, 180)["ready"]
    # Expired blocks are deleted, but their data remains at a coarser resolution.
    collector.downsample(end + 2 * DAY_S)
    assert not Block.objects.filter(tier=1, end__lte=START + HOUR_S).exists()
    later = store.read(row.pk, ORDERS, ["ready"], START, START + 3 * HOUR_S, 180)["ready"]
    assert later.values == pytest.approx(minutes.values, rel=1e-3)
    assert later.worst == minutes.worst
    count = Block.objects.count()
    collector.downsample(end + 2 * DAY_S)
    assert Block.objects.count() == count


@pytest.mark.usefixtures("no_pause")
def test_coarsest_resolution_remains_after_300_days(row: Cluster) -> None:
    collector = ManualCollector(row)
    for at in range(START, START + 2 * HOUR_S, 5):
        collector.sample(at, ready("orders", 40))
    collector.write(at)
    collector.downsample(START + 300 * DAY_S)
    assert set(Block.objects.values_list("tier", flat=True)) == {600}
    result = values_of(row, ORDERS, "ready", START, START + 2 * HOUR_S)
    assert set(result[:-60]) <= {40.0, None}
    assert 40.0 in result


def test_only_the_lease_holder_writes(row: Cluster) -> None:
    first = ManualCollector(row)
    first.sample(START, ready("orders", 1))
    first.write(START)
    assert not lease.acquire(row, "somebody else")
    first.stop()
    second = ManualCollector(row)
    first.sample(START + 1, ready("orders", 2))
    with pytest.raises(lease.LeaseLost, match="Another process"):
        first.write(START + 1)
    second.sample(START + 1, ready("orders", 3))
    second.write(START + 1)
    assert store.latest(row.pk, "queue").values["orders"]["ready"] == 3.0


def test_queue_has_values_only_while_it_exists(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.run(START, START + 10, lambda at: (ready("old", 1),) if at == START else ())
    collector.sample(START + 10, ready("orders", 4))
    collector.sampler.tick(START + 15, _removal_of("orders"))
    collector.run(START + 16, START + 20, lambda at: ())
    result = values_of(row, ORDERS, "ready", START, START + 20)
    assert result == [None] * 10 + [4.0] * 5 + [None] * 5
    assert "orders" not in store.latest(row.pk, "queue").values
    assert store.subjects(row.pk, "queue", "ord") == ["orders"]


def test_only_long_lived_exclusive_queues_get_a_series(row: Cluster) -> None:
    collector = ManualCollector(row)
    short, long = (
        ready(name, 1, exclusive=True, durable=False, type="classic") for name in ("short", "long")
    )
    collector.run(START, START + 30, lambda at: (short, long) if at == START else ())
    collector.sampler.tick(START + 30, _removal_of("short"))
    assert not Series.objects.filter(kind="queue").exists()
    assert "long" in store.latest(row.pk, "queue").values
    collector.run(START + 31, START + 90, lambda at: ())
    assert list(Series.objects.filter(kind="queue").values_list("name", flat=True)) == ["long"]


def test_cluster_metrics_aggregate_queue_metrics(row: Cluster) -> None:
    rng = random.Random(5)
    queues = {name: ready(name, 1) for name in "abcdef"}
    collector = ManualCollector(row)
    for at in range(START, START + 40):
        name = rng.choice("abcdef")
        queues[name] = ready(
            name,
            rng.randrange(100),
            type=rng.choice(("quorum", "classic")),
            leader=rng.choice(("node1", None)),
            oldest_age=rng.choice((None, 3.0)),
            deliver_rate=rng.random(),
            redeliver_rate=rng.random() / 2,
        )
        collector.sample(at, *(queues.values() if at == START else (queues[name],)))
    collector.write(at)
    live = compute_metrics(tuple(NODES.values()), queues.values())[CLUSTER]
    del live["queues_at_risk"]  # supplied with each poll, not summed from the queues' metrics
    del live["queues_without_statistics"]  # likewise
    del live["oldest_age"], live["lag"]  # ages keep growing for queues that were not sampled
    assert live.items() <= store.latest(row.pk, "cluster").values[""].items()


def test_elections_are_a_rate(row: Cluster) -> None:
    collector = ManualCollector(row)
    for second in range(100):
        nodes = {**NODES, "node1": node(1, elections=3 if second < 5 else 9)}
        collector.sample(START + second, nodes=nodes)
    collector.write(START + 99)
    result = values_of(row, Subject("node", "node1"), "elections", START, START + 100)
    assert result[4] == 0.0
    assert result[10] == pytest.approx(0.1, rel=1e-3)
    assert result[99] == 0.0


def test_backup_metrics(row: Cluster) -> None:
    now = float(START)

    def seconds_ago(seconds: float) -> datetime:
        return datetime.fromtimestamp(now - seconds, UTC)

    assert backups.backup_metrics(row, now) == {"backups_failed": 0}
    Backup.objects.create(
        cluster=row, name="a", created=seconds_ago(900), completed=seconds_ago(800), verified=seconds_ago(700)
    )
    Backup.objects.create(cluster=row, name="b", created=seconds_ago(300), completed=seconds_ago(200))
    BackupSchedule.objects.create(cluster=row, created=seconds_ago(300), due=seconds_ago(50))
    assert backups.backup_metrics(row, now) == {
        "backup_age": 200,
        "backup_unverified": 700,
        "backup_overdue": 50,
        "backups_damaged": 0,
        "backups_failed": 0,
    }


def test_unwritten_blocks_are_written_later(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.sample(START, ready("orders", 1))
    for second in range(1, 130):
        collector.sample(START + second, ready("orders", second))
    taken = collector.sampler.take_blocks(START + 129)
    collector.sampler.requeue_blocks(taken)
    collector.write(START + 129)
    assert values_of(row, ORDERS, "ready", START + 1, START + 130) == [
        float(second) for second in range(1, 130)
    ]


def _removal_of(name: str) -> ClusterSample:
    return ClusterSample(NODES, {}, [Subject("queue", name)])


def test_all_queues_are_read_with_few_queries(row: Cluster, django_assert_max_num_queries: object) -> None:
    collector = ManualCollector(row)
    collector.run(START, START + 60, lambda at: tuple(replace(ready(f"q{n}", at % 7 + n)) for n in range(20)))
    with django_assert_max_num_queries(12):  # type: ignore[operator]  # pytest-django's fixture
        store.window(row.pk, "queue", ["ready", "depth"], START, START + 60, 10)


def test_history_resumes_after_a_clock_was_ahead(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.downsample(START + 2 * DAY_S)
    collector.downsample(START)
    collector.run(START, START + 1200, lambda at: (queue("q", ready=at % 7),), every=2)
    collector.downsample(START + 2000)
    for width in (1, 10):
        (part,) = store.plan_tiers(Collection.objects.get(), START, START + 1200, width)
        assert part.tier.step == width
        assert Block.objects.filter(tier=width).exists()


@pytest.mark.usefixtures("no_pause")
def test_a_clock_that_was_ahead_does_not_erase_downsampled_values(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.run(START, START + 60, lambda at: (ready("orders", 5),))
    collector.downsample(START + 2 * DAY_S)
    collector.downsample(START + 120)
    collector.run(START + 120, START + 180, lambda at: (ready("orders", 9),))
    collector.downsample(START + 2000)
    block = Block.objects.get(series__name="orders", tier=10, start=START)
    values = decode(block.data, START, 10).means["ready"]
    assert values[1] == 5
    assert values[14] == 9


@pytest.mark.parametrize("jump_s", [-20, -DAY_S, DAY_S])
def test_a_clock_jump_ends_the_block_in_progress(row: Cluster, jump_s: int) -> None:
    collector = ManualCollector(row)
    collector.run(START + 30, START + 40, lambda at: (ready("orders", at - START),))
    block = Block.objects.filter(series__name="orders", start=START + 29).values_list("end", "data")
    before = block.get()
    at = START + 40 + jump_s
    collector.write(at)
    assert block.get() == before
    collector.run(at, at + 2, lambda at: (ready("orders", 1),))
    assert block.get() == before


@pytest.mark.usefixtures("no_pause")
def test_roll_up_decodes_one_series_at_a_time(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    collector = ManualCollector(row)
    queue_count = 20
    collector.run(START, START + 2, lambda at: tuple(ready(f"q{n}", at - START) for n in range(queue_count)))
    columns: list[weakref.ref[Any]] = []
    retained_counts = []

    def decode_and_count(*arguments: Any) -> Grid:
        grid = decode(*arguments)
        columns.append(weakref.ref(next(iter(grid.means.values()))))
        retained_counts.append(sum(column() is not None for column in columns))
        return grid

    monkeypatch.setattr(downsampling, "decode", decode_and_count)
    collector.downsample(START + HOUR_S)
    assert len(columns) >= queue_count
    assert max(retained_counts) <= 2


def test_heartbeats_are_stored_as_ages(row: Cluster) -> None:
    collector = ManualCollector(row)
    collector.sampler.set_heartbeat_ages({"notifications": 120.0, "redis": 0.0}, START)
    for second in range(10):
        collector.sample(START + second)
    collector.write(START + 10)
    for service, expected in (("notifications", [120, 121, 122]), ("redis", [0, 0, 0])):
        points = store.read(row.pk, Subject("console", service), ["heartbeat_age"], START, START + 3)
        assert points["heartbeat_age"].values == expected
