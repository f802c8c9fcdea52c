"""Leadership moves off a slow disk only to a clearly faster one, with exponential backoff."""

from __future__ import annotations

from random import Random

import pytest

from brokers.embedded.engine.core.metadata.placement import (
    MAX_EXCLUSION_S,
    MIN_EXCLUSION_S,
    SAMPLE_COUNT,
    SlowDiskDetector,
)

NODES = (1, 2, 3)


def report_latencies(disks: dict[int, SlowDiskDetector], waits: dict[int, float]) -> None:
    """Have each node sample its disk latency and report it to all nodes."""
    for node, wait in waits.items():
        disks[node].record_sample(node, wait)
        for other in disks.values():
            other.record_peer(node, disks[node].local_latency)


def test_no_disk_is_flagged_when_all_are_slow() -> None:
    random = Random(1)
    disks = {node: SlowDiskDetector() for node in NODES}
    for sample in range(10_000):
        report_latencies(disks, {node: random.uniform(0, 4) for node in NODES})
        assert not any(detector.slow_nodes(NODES, sample / 2) for detector in disks.values())


def test_hung_disk_is_detected_within_seconds() -> None:
    disks = {node: SlowDiskDetector() for node in NODES}
    for sample in range(SAMPLE_COUNT):
        report_latencies(disks, {1: sample / 2, 2: 0.01, 3: 0.02})
    assert all(detector.slow_nodes(NODES, 100.0) == {1} for detector in disks.values())


def test_single_slow_write_does_not_flag_disk() -> None:
    disks = {node: SlowDiskDetector() for node in NODES}
    for sample in range(100):
        report_latencies(disks, {1: 3.0 if sample % SAMPLE_COUNT == 0 else 0.0, 2: 0.0, 3: 0.0})
        assert not disks[1].slow_nodes(NODES, sample / 2)


@pytest.mark.slow
def test_backoff_doubles_when_disk_is_flagged_again() -> None:
    disks = {node: SlowDiskDetector() for node in NODES}
    detections = 0
    was_slow = False
    for sample in range(round(2 * 24 * MAX_EXCLUSION_S)):
        if not sample % SAMPLE_COUNT:
            report_latencies(
                disks, dict.fromkeys(NODES, 0.0) | {1: 5.0} if sample else dict.fromkeys(NODES, 0.0)
            )
        is_slow = bool(disks[1].slow_nodes(NODES, sample / 2))
        if is_slow and not was_slow:
            detections += 1
        was_slow = is_slow
    assert detections <= 24 + 6, "too many detections in one day with a slow disk"
    assert MIN_EXCLUSION_S * 2**6 > MAX_EXCLUSION_S
