"""Collects time series without waiting: the caller supplies the timestamps."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping

from brokers.domain.types import Node, Queue
from brokers.framework.db import leases
from brokers.models import Cluster
from monitoring.models import LatestValues
from monitoring.timeseries.collector import lease
from monitoring.timeseries.collector.downsampling import Downsampler
from monitoring.timeseries.collector.sampler import ClusterSample, Sampler
from monitoring.timeseries.collector.writer import SeriesWriter
from monitoring.timeseries.subject import Subject, subject_of_queue
from tests.console.fakes.cluster import node

NODES: Mapping[str, Node] = {f"node{number}": node(number) for number in (1, 2, 3)}


class ManualCollector:
    """A collector driven by the caller's clock. Call ``sample`` every second and ``write`` periodically."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.lease_token = leases.new_token()
        assert lease.acquire(cluster, self.lease_token)
        self.sampler = Sampler()
        self.writer = SeriesWriter(cluster.pk, self.lease_token)
        for kind, values in self.writer.read_latest().items():
            self.sampler.prime(kind, values)
        self._is_first_sample = True

    def sample(
        self, at: int, *queues: Queue, nodes: Mapping[str, Node] = NODES, lost: str | None = None
    ) -> None:
        """Record second ``at``. Pass all queues the first time, and only changed queues afterward."""
        by_subject = {Subject("queue", subject_of_queue(*queue.key)): queue for queue in queues}
        self.sampler.tick(
            at,
            ClusterSample(connection_error=lost)
            if lost
            else ClusterSample(nodes, by_subject, is_full=self._is_first_sample),
        )
        self._is_first_sample = lost is not None

    def write(self, at: int) -> int:
        """Write all samples up to second ``at`` and return the number of blocks."""
        known = {kind: at for kind, at in self.sampler.known_at.items() if kind in self.sampler.columns}
        latest_values = [
            LatestValues(
                kind=kind,
                at=known[kind],
                names=columns.pack_names() if columns.has_new_names else b"",
                data=columns.pack(),
            )
            for kind in self.sampler.stale
            if (columns := self.sampler.columns[kind])
        ]
        self.sampler.stale = set()
        blocks = self.sampler.take_blocks(at)
        self.writer.write(blocks, latest_values, known)
        return len(blocks)

    def run(self, start: int, end: int, change: Callable[[int], tuple[Queue, ...]], every: int = 1) -> None:
        """Sample every ``every`` seconds in ``[start, end)``. ``change`` returns the queues that changed."""
        for at in range(start, end, every):
            self.sample(at, *change(at))
            if at % 60 == 0:
                self.write(at)
        self.write(end - 1)

    def downsample(self, now: float) -> None:
        """Roll up and prune the data that is due at ``now``."""
        downsampler = Downsampler(self.cluster.pk, self.lease_token, threading.Event())
        downsampler.roll_up(now)
        downsampler.delete_expired(now)

    def stop(self) -> None:
        """Release the lease so that another collector can start."""
        lease.release(self.cluster.pk, self.lease_token)
