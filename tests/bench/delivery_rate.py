"""Measure the accuracy of ``x-delivery-rate``: one consumer drains a backlog."""

from __future__ import annotations

from typing import Final

from tests.bench.load import NS_PER_S, MeasurementError
from tests.bench.results import Metrics
from tests.bench.workloads import Trial, Workload, connect_traffic, fill

RATES: Final = (0.5, 10.0, 1000.0, 20_000.0)
MAX_DEVIATION_PERCENT: Final = 5
CONSUMER: Final = Workload(size=100, publishers=0, prefetch=5000)


def measure(trial: Trial, rate: float) -> Metrics:
    """Return the messages per second after the first read of deliveries, and their deviation from ``rate``."""
    count = max(3, int(rate * trial.limits.seconds) + 1)
    with trial.temporary_queues(1, {"x-delivery-rate": rate}) as queues:
        fill(trial, queues[0], count, CONSUMER.size)
        with connect_traffic(trial, CONSUMER, queues, has_messages=True) as traffic:
            loop = traffic.loop
            if not loop.run_until(lambda: loop.delivered >= count, count / rate + trial.limits.response_s):
                raise MeasurementError(f"only {loop.delivered:,} of {count:,} messages were delivered")
    first_ns, first_batch = loop.deliveries[0]
    last_ns, _ = loop.deliveries[-1]
    if len(first_batch) == count:
        raise MeasurementError(f"all {count:,} messages were delivered at once")
    achieved = (count - len(first_batch)) * NS_PER_S / (last_ns - first_ns)
    return {"rate": achieved, "deviation_percent": abs(achieved / rate - 1) * 100}
