"""Queries metrics history across all resolutions, and the latest values.

A value applies until it next changes. While the cluster was unreachable or no collector ran, the values of
its nodes and queues are unknown.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Collection as AbcCollection
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from brokers.domain.types import CONSOLE_VHOST
from monitoring import heartbeats
from monitoring.models.series import Block, Collection, LatestValues, Series
from monitoring.timeseries import latest as latest_codec
from monitoring.timeseries.block import Grid, decode
from monitoring.timeseries.buckets import Buckets, Points, choose_bucket_width_s, fill
from monitoring.timeseries.live import CLUSTER
from monitoring.timeseries.metric import TASK_KIND
from monitoring.timeseries.subject import Subject, subject_of_queue
from monitoring.timeseries.tiers import TIERS, Tier, tier_index_for

DEFAULT_MAX_POINTS: Final = 600
"""The default limit on points per series."""
SPARSE_KINDS: Final = ("node", "queue", "console")
"""Subject kinds that are written only on change. The cluster's own series is written every second."""


class LatestMetrics(NamedTuple):
    """The latest values: subject name -> metric -> value. ``at`` is their time, or 0 if there are none."""

    at: float
    values: dict[str, dict[str, float]]
    affected: Mapping[str, Mapping[str, str]] = {}
    """See ``brokers.domain.health.AffectedObjects``."""


class TierRange(NamedTuple):
    """The Unix time range, from ``low`` to ``high``, to read at one storage resolution."""

    tier: Tier
    low: int
    high: int


def latest(cluster_id: int, kind: str, metrics: Iterable[str] | None = None) -> LatestMetrics:
    """Return the latest values of all subjects of ``kind`` in a cluster.

    They are at most a second old while a collector runs; otherwise check ``at``. The values of console
    services are always current.
    """
    if kind == "console":
        now = time.time()
        return LatestMetrics(
            now, {name: {"heartbeat_age": age_s} for name, age_s in heartbeats.ages(now).items()}
        )
    row = LatestValues.objects.filter(cluster_id=cluster_id, kind=kind).first()
    if row is None:
        return LatestMetrics(0.0, {})
    metric_names = None if metrics is None else frozenset(metrics)
    return LatestMetrics(
        row.at,
        latest_codec.resolve_ages(latest_codec.unpack(row.names, row.data, metric_names), row.at),
        row.affected,
    )


def read(
    cluster_id: int,
    subject: Subject,
    metrics: Iterable[str],
    start: float,
    end: float,
    max_points: int = DEFAULT_MAX_POINTS,
) -> dict[str, Points]:
    """Return up to ``max_points`` points per metric between the Unix times ``start`` and ``end``.

    Timestamps are aligned to the bucket width, so the first one can precede ``start``.
    """
    metric_names = list(metrics)
    width = choose_bucket_width_s(end - start, max_points)
    bucket_range = _BucketRange(cluster_id, start, end, width)
    series = Series.objects.filter(cluster_id=cluster_id, kind=subject.kind, name=subject.name).first()
    current = latest(cluster_id, subject.kind, metric_names)
    segments = (
        bucket_range.segments([series.pk], metric_names).get(series.pk, []) if series is not None else []
    )
    first = max(segments[0][1], segments[0][0].start) if segments else bucket_range.end
    before = (
        _values_before(series, bucket_range.start, metric_names)
        if series is not None and first > bucket_range.start
        else {}
    )
    reachable = bucket_range.reachable_buckets() if subject.kind in SPARSE_KINDS else None
    result = {}
    for metric in metric_names:
        after = bucket_range.latest_sample(current, current.values.get(subject.name, {}).get(metric))
        buckets = Buckets(metric, bucket_range.start, width, bucket_range.count)
        fill(buckets, metric, segments, before.get(metric), after, carry_forward=subject.kind in SPARSE_KINDS)
        result[metric] = buckets.points(bucket_range.at, reachable)
    return result


def window(
    cluster_id: int,
    kind: str,
    metrics: Iterable[str],
    start: float,
    end: float,
    step: float,
    names: AbcCollection[str] | None = None,
) -> dict[str, dict[str, Points]]:
    """Return subject name -> metric -> points from ``start`` to ``end``, about every ``step`` seconds.

    This covers all subjects of ``kind``, or only ``names``. Subjects can share value lists, so do not modify
    them.
    """
    metric_names = list(metrics)
    width = choose_bucket_width_s(max(1.0, step), 1)
    bucket_range = _BucketRange(cluster_id, start, end, width)
    current = latest(cluster_id, kind, metric_names)
    rows = Series.objects.filter(cluster_id=cluster_id, kind=kind).values_list("pk", "name", "created")
    if names is not None and len(names) <= 500:
        rows = rows.filter(name__in=names)
    selected = {
        pk: (name, created.timestamp()) for pk, name, created in rows if names is None or name in names
    }
    reachable = bucket_range.reachable_buckets() if kind in SPARSE_KINDS else None
    carry_forward = kind in SPARSE_KINDS
    segments = bucket_range.segments(list(selected) if names is not None else None, metric_names, kind)
    idle = _IdlePointsCache(bucket_range, reachable)
    result: dict[str, dict[str, Points]] = {}
    for pk, (name, created) in selected.items():
        values = current.values.get(name, {})
        own_segments = segments.get(pk)
        if own_segments is None:
            if name in current.values and carry_forward and created <= bucket_range.start:
                result[name] = {
                    metric: idle.points(metric, values.get(metric), current.at) for metric in metric_names
                }
            continue
        result[name] = {}
        for metric in metric_names:
            buckets = Buckets(metric, bucket_range.start, width, bucket_range.count)
            fill(
                buckets,
                metric,
                own_segments,
                None,
                bucket_range.latest_sample(current, values.get(metric)),
                carry_forward=carry_forward,
            )
            result[name][metric] = buckets.points(bucket_range.at, reachable)
    return result


def subjects(cluster_id: int, kind: str, containing: str = "", limit: int | None = None) -> list[str]:
    """Return the sorted names of up to ``limit`` subjects of ``kind`` that have stored metrics."""
    rows = Series.objects.filter(cluster_id=cluster_id, kind=kind, name__icontains=containing).order_by(
        "name"
    )
    rows = rows.exclude(name__startswith=subject_of_queue(CONSOLE_VHOST, ""))
    rows = rows.exclude(kind=TASK_KIND)
    return list(rows.values_list("name", flat=True)[:limit])


def plan_tiers(collection: Collection | None, start: int, end: int, width: int) -> Iterator[TierRange]:
    """Yield the storage resolution (tier) to read for each part of a time range.

    The coarsest tier whose step is at most ``width`` is preferred. Other tiers fill in where its data has
    expired or is not rolled up yet.
    """
    rolled = collection.rolled_up_until if collection is not None else {}
    dropped = collection.deleted_until if collection is not None else {}
    until = [math.inf, *(rolled.get(str(tier.step), 0) for tier in TIERS[1:])]
    since = [*(dropped.get(str(tier.step), 0) for tier in TIERS[:-1]), 0]
    best = tier_index_for(width)
    at = start
    while at < end:
        if at >= until[best]:
            index = max(candidate for candidate in range(best) if at < until[candidate])
            high = min(end, until[index])
        else:
            index = next(candidate for candidate in range(best, len(TIERS)) if since[candidate] <= at)
            high = min(end, until[best], since[index - 1] if index > best else end)
        yield TierRange(TIERS[index], at, int(high))
        at = int(high)


class _BucketRange:
    """Divides a time range into buckets of ``width`` seconds and reads the blocks to fill them."""

    def __init__(self, cluster_id: int, start: float, end: float, width: int) -> None:
        self._cluster_id = cluster_id
        self.width = width
        self.start = int(start // width) * width
        self.count = max(1, math.ceil((end - self.start) / width))
        self.end = self.start + self.count * width
        self.at = [float(self.start + bucket * width) for bucket in range(self.count)]
        collection = Collection.objects.filter(cluster_id=cluster_id).first()
        self.plan = list(plan_tiers(collection, self.start, self.end, width))

    def segments(
        self, series: Sequence[int] | None, metrics: AbcCollection[str], kind: str = ""
    ) -> dict[int, list[tuple[Grid, int, int]]]:
        """Return each series' stored metric blocks in order, each with the time range in which it applies.

        If ``series`` is None, all series of ``kind`` are read.
        """
        metric_names = frozenset(metrics)
        result: dict[int, list[tuple[Grid, int, int]]] = defaultdict(list)
        for tier, low, high in self.plan:
            rows = Block.objects.filter(
                tier=tier.step, start__gt=low - tier.length - 1, start__lt=high, end__gt=low
            )
            if series is None:
                rows = rows.filter(series__cluster_id=self._cluster_id, series__kind=kind)
            else:
                rows = rows.filter(series_id__in=series)
            for pk, start, data in (
                rows.order_by("start").values_list("series_id", "start", "data").iterator()
            ):
                result[pk].append((decode(data, start, tier.step, metric_names), low, high))
        return result

    def reachable_buckets(self) -> list[bool]:
        """Return for each time bucket whether a collector was running and could reach the cluster."""
        cluster_series = Series.objects.filter(
            cluster_id=self._cluster_id, kind=CLUSTER.kind, name=CLUSTER.name
        ).first()
        segments = (
            self.segments([cluster_series.pk], ("reachable",)).get(cluster_series.pk, [])
            if cluster_series is not None
            else []
        )
        buckets = Buckets("reachable", self.start, self.width, self.count)
        current = latest(self._cluster_id, CLUSTER.kind, ("reachable",))
        fill(
            buckets,
            "reachable",
            segments,
            None,
            self.latest_sample(current, current.values.get(CLUSTER.name, {}).get("reachable")),
            carry_forward=False,
        )
        return buckets.as_flags()

    def latest_sample(self, current: LatestMetrics, value: float | None) -> tuple[float, float] | None:
        """Return the latest value and its time if that is within the range, otherwise None."""
        if value is None or not self.start <= current.at < self.end:
            return None
        return value, current.at


class _IdlePointsCache:
    """Caches flat time series for subjects that did not change. Equal values share one object."""

    def __init__(self, bucket_range: _BucketRange, reachable: Sequence[bool] | None) -> None:
        self._bucket_range = bucket_range
        self._reachable = reachable
        self._cache: dict[tuple[str, float], Points] = {}

    def points(self, metric: str, value: float | None, at: float) -> Points:
        key = metric, math.nan if value is None else value
        cached = self._cache.get(key)
        if cached is None:
            bucket_range = self._bucket_range
            buckets = Buckets(metric, bucket_range.start, bucket_range.width, bucket_range.count)
            if value is not None:
                buckets.add_constant(value, at, bucket_range.start, min(bucket_range.end, int(at) + 1))
            cached = self._cache[key] = buckets.points(bucket_range.at, self._reachable)
        return cached


def _values_before(series: Series, at: int, metrics: AbcCollection[str]) -> dict[str, tuple[float, float]]:
    """Return each metric's last stored (value, time) before the Unix time ``at``."""
    newest: tuple[int, int, int, bytes | memoryview] | None = None
    for tier in TIERS:
        row = (
            series.blocks.filter(tier=tier.step, start__lt=at, end__lte=at)
            .order_by("-start")
            .values_list("end", "start", "tier", "data")
            .first()
        )
        if row is not None and (newest is None or row[0] > newest[0]):
            newest = row
    if newest is None:
        return {}
    _, start, step, data = newest
    grid = decode(data, start, step, frozenset(metrics))
    # A metric that is missing from the block was unknown at its end.
    return {
        metric: (grid.means[metric][-1] if metric in grid.means else math.nan, grid.end - grid.step)
        for metric in metrics
    }
