"""The text of ``mqconsole cluster status``."""

from __future__ import annotations

from brokers.embedded.engine.control.protocol import to_builtins
from brokers.embedded.engine.control.rows import Queue, Replica
from brokers.management.cluster_status import QueueSummary, StatusReport
from tests.unit.snapshots import build_snapshot


def test_status_shows_why_a_running_cluster_does_not_serve() -> None:
    queue = QueueSummary("/", "jobs", leader=None, replicas=[], messages=None)
    report = StatusReport(nodes=[], queues=[queue], alarms={"node2": ("disk",)}, site_role="fenced")
    queue_line, alarm_line, site_line = report.format_lines()
    assert "unknown number of messages" in queue_line
    assert alarm_line.startswith("node2 has a disk alarm")
    assert "role: fenced" in site_line


def test_entries_in_flight_are_not_shown_as_lag() -> None:
    replicas = (
        Replica("node1", "leader"),
        Replica("node2", "follower", lag=4, lag_seconds=0.25),
        Replica("node3", "follower", lag=9, lag_seconds=3.0),
    )
    [line] = QueueSummary.from_queue(Queue("/", "jobs", leader="node1", replicas=replicas)).format_lines()
    assert line.endswith("node1 leader, node2 follower, node3 follower (lag 9)")


def test_json_has_only_the_keys_that_apply() -> None:
    report = StatusReport.from_snapshot(build_snapshot(), waiting=[])
    assert to_builtins(report) == {"nodes": [], "queues": [], "format": None}
