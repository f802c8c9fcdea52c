"""``python -m tests.bench.alerts``: measure the time from a fault to its notification, in check periods.

Runs three real nodes and the console's services process, whose Celery broker is the same
cluster. Rules and check period are the defaults. The fault's position within
the check period varies across trials to include the worst case. Notifications go to a webhook. Prints each
trial, and the median and maximum per fault type. Asserts nothing.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

import django

from tests.cluster.harness import Cluster
from tests.cluster.services import Services
from tests.notification_receivers import Webhook

WAIT_TIMEOUT_S: Final = 120.0
"""Time allowed for a notification to arrive or an alert to resolve."""


class Trials:
    """Repeatedly injects a fault into one stack and recovers from it."""

    def __init__(self, cluster: Cluster, hook: Webhook, count: int) -> None:
        self._cluster = cluster
        self._hook = hook
        self._count = count
        self.faults: dict[str, Callable[[str], tuple[str, str]]] = {
            "killed": self._kill,
            "frozen": self._freeze,
            "stopped": self._stop,
            "hung": self._freeze_all,
        }

    def run(self, kind: str) -> list[float]:
        """Return the seconds from fault to notification for each trial."""
        names = self._cluster.names
        return [
            self._run_trial(self.faults[kind], names[number % len(names)], (number + 0.5) / self._count)
            for number in range(self._count)
        ]

    def _run_trial(self, fault: Callable[[str], tuple[str, str]], node: str, phase: float) -> float:
        """Run one trial. ``phase`` is the fraction of the check period that has passed at the fault."""
        self._wait_for_phase(phase)
        before = len(self._hook.requests)
        started = time.monotonic()
        expected_alert = fault(node)

        def notification_latency() -> float | None:
            for request in self._hook.requests[before:]:
                for notification in request.json["notifications"]:
                    if (
                        notification["alert"]["rule"]["slug"],
                        notification["alert"]["subject"]["name"],
                    ) == expected_alert:
                        return request.at - started
            return None

        seconds = self._cluster.wait_for(
            notification_latency, f"a notification for {expected_alert} arrives", WAIT_TIMEOUT_S
        )
        self._recover()
        return seconds

    def _wait_for_phase(self, phase: float) -> None:
        """Wait until the rules are evaluated and no alert is active, then until ``phase`` of the period."""
        from monitoring import heartbeats
        from monitoring.alerts.schedule import check_period_s
        from monitoring.models import Alert

        since = time.time()
        self._cluster.wait_for(
            lambda: (
                (last := heartbeats.last_time(heartbeats.CHECKS)) is not None
                and last.timestamp() > since
                and not Alert.objects.filter(resolved=None, subject_kind__in=("node", "cluster")).exists()
            ),
            "the rules are evaluated and no alert is active",
            WAIT_TIMEOUT_S,
        )
        # An alert that fires three times within minutes counts as flapping and is notified only once.
        Alert.objects.filter(resolved__isnull=False).delete()
        last = heartbeats.last_time(heartbeats.CHECKS)
        assert last is not None
        time.sleep(max(0.0, last.timestamp() + phase * check_period_s() - time.time()))

    def _kill(self, node: str) -> tuple[str, str]:
        self._cluster.kill(node)
        return "node-down", node

    def _freeze(self, node: str) -> tuple[str, str]:
        self._cluster.pause(node)
        return "node-down", node

    def _stop(self, _node: str) -> tuple[str, str]:
        for name in self._cluster.names:
            self._cluster.kill(name)
        return "cluster-unreachable", ""

    def _freeze_all(self, _node: str) -> tuple[str, str]:
        for name in self._cluster.names:
            self._cluster.pause(name)
        return "cluster-unreachable", ""

    def _recover(self) -> None:
        for name in self._cluster.running():
            self._cluster.resume(name)
        for name in self._cluster.names:
            if name not in self._cluster.running():
                self._cluster.start_node(name)
        self._cluster.wait_until_complete()


def prepare(programs: Services, hook: Webhook) -> None:
    """Set up a console that routes all alerts to the webhook, and start its processes."""
    os.environ |= programs.env
    django.setup()
    from django.core.management import call_command

    from monitoring.models import Channel, Route, Rule

    call_command("migrate", verbosity=0)
    settings = {"url": hook.url, "secret": "a secret of the two of us"}
    Route.objects.create(
        channel=Channel.objects.create(name="hook", kind="webhook", settings=settings), min_severity="info"
    )
    # The keep-firing duration is irrelevant here.
    Rule.objects.update(keep_firing=0)
    programs.start("services")


def main() -> None:
    """Run the trials one after another."""
    kinds = ("killed", "frozen", "stopped", "hung")
    parser = argparse.ArgumentParser(prog="python -m tests.bench.alerts", description=__doc__)
    parser.add_argument("--trials", type=int, default=10, help="trials per fault type (default: 10)")
    parser.add_argument(
        "--kinds",
        nargs="+",
        choices=kinds,
        default=kinds,
        help="killed or frozen: one node; stopped or hung: all nodes",
    )
    options = parser.parse_args()
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "home"
        hook = stack.enter_context(Webhook())
        cluster = stack.enter_context(Cluster(home)).start()
        programs = Services(
            home,
            MQ_AMQP_PORT=str(cluster.config.nodes[0].amqp),
            MQ_OUTGOING_ALLOWED="127.0.0.0/8",
            MQ_NOTIFICATIONS_A_MINUTE="1000",
        )
        stack.callback(programs.close)
        prepare(programs, hook)
        from monitoring.alerts.schedule import check_period_s

        trials = Trials(cluster, hook, options.trials)
        print(f"check period {check_period_s():g} s, initial load average {os.getloadavg()[0]:.1f}")
        print(f"{'':10}{'median':>8}{'max':>9}  trials, in check periods")
        for kind in options.kinds:
            latencies = [seconds / check_period_s() for seconds in trials.run(kind)]
            formatted = " ".join(f"{latency:.2f}" for latency in latencies)
            print(f"{kind:10}{median(latencies):8.2f}{max(latencies):9.2f}  {formatted}", flush=True)


if __name__ == "__main__":
    main()
