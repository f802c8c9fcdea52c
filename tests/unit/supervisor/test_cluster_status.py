"""The text of ``mqconsole cluster status``."""

from __future__ import annotations

from brokers.management.commands.cluster import _format_status


def test_status_shows_why_a_running_cluster_does_not_serve() -> None:
    queue: dict[str, object] = {
        "vhost": "/",
        "name": "jobs",
        "leader": None,
        "replicas": [],
        "messages": None,
    }
    state = {"nodes": [], "queues": [queue], "alarms": {"node2": ["disk"]}, "site_role": "fenced"}
    queue_line, alarm_line, site_line = _format_status(state)
    assert "unknown number of messages" in queue_line
    assert alarm_line.startswith("node2 has a disk alarm")
    assert "role: fenced" in site_line
