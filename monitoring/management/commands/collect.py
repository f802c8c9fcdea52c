"""``mqconsole collect``: store the metrics of all clusters and run the demo's clients until a signal stops it."""

from __future__ import annotations

import threading
from typing import Any

from django.core.management.base import BaseCommand

from brokers.features.backups.archive.runner import follow_archives
from brokers.features.celery_tasks.follower import follow_task_events
from brokers.features.demo import traffic
from brokers.management.common import run_until_signal
from monitoring.timeseries.collector import runner


class Command(BaseCommand):
    """Collect the metrics of all clusters until SIGTERM or SIGINT. If several collectors run, one is active
    for each cluster and the others are on standby.
    """

    help = __doc__
    requires_system_checks = ()

    def handle(self, *args: Any, **options: Any) -> None:
        run_until_signal(collect)


def collect(stop: threading.Event) -> None:
    """Run the collector until ``stop`` is set."""
    # Every deployment runs a collector, so the demo's clients and the archive's status need no other service.
    with traffic.run_demo_applications(), follow_archives(), follow_task_events():
        runner.run(stop)
