"""Downsamples stored metrics to coarser resolutions and deletes expired ones, in the background.

Each step is idempotent, and small enough not to block the database for long.
"""

from __future__ import annotations

import math
import threading
import time
from array import array
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from django.db import transaction
from django.db.models import Min, QuerySet

from brokers.features.retention.operations import retention_periods
from monitoring.models.series import Block, Collection, LatestValues, Series
from monitoring.timeseries import latest
from monitoring.timeseries.block import Grid, decode, encode
from monitoring.timeseries.buckets import downsample
from monitoring.timeseries.collector import lease
from monitoring.timeseries.collector.writer import upsert_blocks
from monitoring.timeseries.live import CLUSTER
from monitoring.timeseries.metric import TASK_KIND
from monitoring.timeseries.tiers import TIERS, Tier

MAX_WRITE_DELAY_S: Final = 20.0
"""All samples for a point in time are written within this delay."""
ROLLUP_BATCH_SIZE: Final = 100
"""The number of series that are downsampled in one transaction."""
DELETE_BATCH_SIZE: Final = 1000
BLOCK_LEAD_S: Final = 1
"""A stored block of metrics can start this long before its first changed value."""
BATCH_PAUSE_S: Final = 0.05
"""The pause between transactions, which lets other database writers proceed."""


class Downsampler:
    """Downsamples one cluster's metrics under the collector's lease until ``stop`` is set.

    The methods can raise ``lease.LeaseLost`` and Django database errors.
    """

    def __init__(self, cluster_id: int, lease_token: str, stop: threading.Event) -> None:
        self._cluster_id = cluster_id
        self._lease_token = lease_token
        self._stop = stop

    def roll_up(self, now: float) -> int:
        """Downsample all time ranges that are complete at ``now``. Return the number of blocks written."""
        count = 0
        complete_until = now - MAX_WRITE_DELAY_S
        self._rewind_progress(now)
        for fine, tier in pairwise(TIERS):
            collection = Collection.objects.get(cluster_id=self._cluster_id)
            start = self._next_block_start(fine, tier, collection.rolled_up_until.get(str(tier.step)))
            while start is not None and start + tier.length <= complete_until and not self._stop.is_set():
                count += self._roll_up_block(fine, tier, start)
                start = self._next_block_start(fine, tier, start + tier.length)
            rolled_until = Collection.objects.get(cluster_id=self._cluster_id).rolled_up_until.get(
                str(tier.step), 0
            )
            if (
                empty_until := min(tier.floor(complete_until), complete_until if start is None else start)
            ) > rolled_until:
                # There is no data to roll up before this time.
                rolled_until = int(empty_until)
                self._save_progress("rolled_up_until", tier, rolled_until)
            complete_until = min(complete_until, rolled_until)
        return count

    def _rewind_progress(self, now: float) -> None:
        """Undo the progress that a clock has made while it was ahead. New samples would be skipped otherwise."""
        collection = Collection.objects.get(cluster_id=self._cluster_id)
        for field in ("rolled_up_until", "deleted_until"):
            for tier in TIERS:
                if getattr(collection, field).get(str(tier.step), 0) > now:
                    self._save_progress(field, tier, tier.floor(now - MAX_WRITE_DELAY_S))

    def _select_samples(self, tier: Tier) -> QuerySet[Block]:
        """Return the blocks to downsample. The counts of tasks are in every tier already."""
        blocks = Block.objects.filter(tier=tier.step, series__cluster_id=self._cluster_id)
        return blocks.exclude(series__kind=TASK_KIND)

    def _next_block_start(self, fine: Tier, tier: Tier, rolled_until: int | None) -> int | None:
        """Return the start of the next time range, from ``rolled_until`` on, that has data to downsample."""
        blocks = self._select_samples(fine)
        if rolled_until is not None:
            blocks = blocks.filter(start__gte=rolled_until - BLOCK_LEAD_S)
        first = blocks.aggregate(first=Min("start"))["first"]
        return None if first is None else max(rolled_until or 0, tier.floor(first + BLOCK_LEAD_S))

    def _roll_up_block(self, fine: Tier, tier: Tier, start: int) -> int:
        end = start + tier.length
        rows = self._select_samples(fine).filter(
            start__gt=start - fine.length - 1,
            start__lt=end - BLOCK_LEAD_S,
            end__gt=start,
        )
        pks = list(rows.order_by("series_id").values_list("series_id", flat=True).distinct())
        # The cluster's own series is written every second, so a gap in it means that no collector was
        # running.
        cluster_series = set(
            Series.objects.filter(cluster_id=self._cluster_id, kind=CLUSTER.kind).values_list("pk", flat=True)
        )
        # These exist if the clock was set back. The finer blocks that they came from may have been deleted.
        stored = Block.objects.filter(tier=tier.step, start=start)
        own_rows = rows.filter(series_id__in=cluster_series).order_by("start")
        gaps = (
            _find_gaps(own_rows, tier, start) if stored.filter(series_id__in=cluster_series).exists() else []
        )
        for offset in range(0, len(pks), ROLLUP_BATCH_SIZE):
            if self._stop.is_set():
                return offset
            batch = pks[offset : offset + ROLLUP_BATCH_SIZE]
            encoded: dict[int, list[tuple[int, bytes | memoryview]]] = defaultdict(list)
            for pk, at, data in (
                rows.filter(series_id__in=batch).order_by("start").values_list("series_id", "start", "data")
            ):
                encoded[pk].append((at, data))
            new_blocks = []
            earlier = (
                dict(stored.filter(series_id__in=batch).values_list("series_id", "data")) if gaps else {}
            )
            for pk, fine_rows in encoded.items():
                # A whole batch takes tens of MB when decoded, and the process would retain a part of that peak.
                blocks = [decode(data, at, fine.step) for at, data in fine_rows]
                grid = downsample(
                    blocks, start, tier.length, tier.step, carry_forward=pk not in cluster_series
                )
                if pk in earlier:
                    _copy_slots(decode(earlier[pk], start, tier.step), grid, gaps)
                new_blocks.append(
                    Block(series_id=pk, tier=tier.step, start=start, end=end, data=encode(grid))
                )
            with transaction.atomic():
                lease.renew(self._cluster_id, self._lease_token)
                upsert_blocks(new_blocks)
            self._stop.wait(BATCH_PAUSE_S)
        self._save_progress("rolled_up_until", tier, end)
        return len(pks)

    def delete_expired(self, now: float) -> int:
        """Delete stored metrics that are past retention and already downsampled. Return the number of rows."""
        retention = retention_periods()
        count = 0
        rolled = Collection.objects.get(cluster_id=self._cluster_id).rolled_up_until
        for index, tier in enumerate(TIERS):
            until = int(now - retention[tier.retention_rule].total_seconds())
            if index + 1 < len(TIERS):
                until = min(until, rolled.get(str(TIERS[index + 1].step), 0))
            until = tier.floor(until)
            dropped_until = Collection.objects.get(cluster_id=self._cluster_id).deleted_until.get(
                str(tier.step), 0
            )
            if until <= dropped_until:
                continue
            # Save the progress first, so that new reads use a coarser tier.
            self._save_progress("deleted_until", tier, until)
            count += self._delete(tier, until)
        return count

    def _delete(self, tier: Tier, until: int) -> int:
        count = 0
        expired = Block.objects.filter(
            tier=tier.step, start__lt=until, end__lte=until, series__cluster_id=self._cluster_id
        )
        while not self._stop.is_set():
            pks = list(expired.order_by("start").values_list("pk", flat=True)[:DELETE_BATCH_SIZE])
            if not pks:
                break
            count += Block.objects.filter(pk__in=pks).delete()[0]
            self._stop.wait(BATCH_PAUSE_S)
        return count

    def delete_unused_series(self) -> int:
        """Delete series that have no stored values and whose queue or node is gone. Return their number."""
        existing = {
            (row.kind, name)
            for row in LatestValues.objects.filter(cluster_id=self._cluster_id)
            for name in latest.unpack_names(row.names)
        }
        empty = Series.objects.filter(cluster_id=self._cluster_id, blocks__isnull=True)
        cutoff = time.time() - 3600
        pks = [
            row.pk
            for row in empty
            if (row.kind, row.name) not in existing and row.created.timestamp() < cutoff
        ]
        for offset in range(0, len(pks), DELETE_BATCH_SIZE):
            Series.objects.filter(
                pk__in=pks[offset : offset + DELETE_BATCH_SIZE], blocks__isnull=True
            ).delete()
        return len(pks)

    def _save_progress(self, field: str, tier: Tier, until: int) -> None:
        with transaction.atomic():
            lease.renew(self._cluster_id, self._lease_token)
            row = Collection.objects.select_for_update().get(cluster_id=self._cluster_id)
            getattr(row, field)[str(tier.step)] = until
            row.save(update_fields=[field])


def _find_gaps(rows: Iterable[Block], tier: Tier, start: int) -> list[int]:
    """Return the slots of the block of ``tier`` at ``start`` for which the finer ``rows`` have no value."""
    blocks = [decode(row.data, row.start, row.tier) for row in rows]
    columns = downsample(blocks, start, tier.length, tier.step, carry_forward=False).means.values()
    return [slot for slot in range(tier.slots) if all(math.isnan(column[slot]) for column in columns)]


def _copy_slots(source: Grid, target: Grid, slots: Sequence[int]) -> None:
    for name, means in source.means.items():
        for values, columns in ((means, target.means), (source.worst.get(name, means), target.worst)):
            column = columns.setdefault(name, array("f", [math.nan]) * target.slots)
            for slot in slots:
                column[slot] = values[slot]
