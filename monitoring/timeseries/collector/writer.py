"""Writes a cluster's metrics history and latest values in one transaction that also renews the lease."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

from django.db import transaction

from monitoring import heartbeats
from monitoring.models.series import Block, LatestValues, Series
from monitoring.timeseries import latest
from monitoring.timeseries.block import Grid, encode
from monitoring.timeseries.collector import lease
from monitoring.timeseries.subject import Subject

BATCH_SIZE = 500
"""Rows per SQL statement."""


class SeriesWriter:
    """Writes one cluster's metrics under the collector's lease."""

    def __init__(self, cluster_id: int, lease_token: str) -> None:
        self._cluster_id = cluster_id
        self._lease_token = lease_token
        self._series: dict[Subject, int] = {}

    def read_latest(self) -> dict[str, dict[str, dict[str, float]]]:
        """Return the stored latest values by subject kind and name, from any collector."""
        rows = LatestValues.objects.filter(cluster_id=self._cluster_id)
        return {row.kind: latest.unpack(row.names, row.data) for row in rows}

    def write(
        self,
        blocks: Sequence[tuple[Subject, Grid]],
        latest_rows: Iterable[LatestValues],
        known_at: dict[str, float],
    ) -> None:
        """Write ``blocks`` and ``latest_rows``, and update the timestamps of the unchanged rows.

        Raises ``lease.LeaseLost`` or a Django database error, in which case nothing is written.
        """
        packed = [(subject, grid, encode(grid)) for subject, grid in blocks]
        with transaction.atomic():
            lease.renew(self._cluster_id, self._lease_token)
            self._write_latest(latest_rows, known_at)
            if packed:
                series = self._get_or_create_series({subject: grid.start for subject, grid, _ in packed})
                upsert_blocks(
                    Block(
                        series_id=series[subject], tier=grid.step, start=grid.start, end=grid.end, data=data
                    )
                    for subject, grid, data in packed
                )
                heartbeats.record(heartbeats.COLLECTOR)

    def clear_cache(self) -> None:
        """Clear the cached series IDs, whose rows may no longer exist."""
        self._series.clear()

    def _write_latest(self, latest_rows: Iterable[LatestValues], known_at: dict[str, float]) -> None:
        rows = list(latest_rows)
        unchanged = dict(known_at)
        for row in rows:
            row.cluster_id = self._cluster_id
            unchanged.pop(row.kind, None)
        for has_names in (False, True):
            LatestValues.objects.bulk_create(
                [row for row in rows if bool(row.names) == has_names],
                update_conflicts=True,
                unique_fields=["cluster", "kind"],
                update_fields=["at", "data", "affected", *(["names"] if has_names else [])],
            )
        for at in set(unchanged.values()):
            kinds = [kind for kind in unchanged if unchanged[kind] == at]
            LatestValues.objects.filter(cluster_id=self._cluster_id, kind__in=kinds).update(at=at)

    def _get_or_create_series(self, subjects: Mapping[Subject, int]) -> dict[Subject, int]:
        # Forget the other subjects: with queue churn they would accumulate, and their rows expire.
        self._series = {subject: pk for subject, pk in self._series.items() if subject in subjects}
        missing = [subject for subject in subjects if subject not in self._series]
        for offset in range(0, len(missing), BATCH_SIZE):
            batch = missing[offset : offset + BATCH_SIZE]
            Series.objects.bulk_create(
                [
                    Series(
                        cluster_id=self._cluster_id,
                        kind=new_subject.kind,
                        name=new_subject.name,
                        created=datetime.fromtimestamp(subjects[new_subject], UTC),
                    )
                    for new_subject in batch
                ],
                ignore_conflicts=True,
            )
            names = {subject.name for subject in batch}
            rows = Series.objects.filter(cluster_id=self._cluster_id, name__in=names)
            self._series |= {Subject(row.kind, row.name): row.pk for row in rows}
        return self._series


def upsert_blocks(blocks: Iterable[Block]) -> None:
    """Insert ``blocks``, replacing any with the same series, tier and start."""
    Block.objects.bulk_create(
        blocks,
        batch_size=BATCH_SIZE,
        update_conflicts=True,
        unique_fields=["series", "tier", "start"],
        update_fields=["end", "data"],
    )
