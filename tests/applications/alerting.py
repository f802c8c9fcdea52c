"""Run the applications beside a console with the default rules, check its notifications, and record its input."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.embedded.engine.control import api
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.applications.catalog import APPLICATIONS
from tests.applications.fleet import Fleet
from tests.applications.incidents import INCIDENTS, Incident, is_about, permit
from tests.applications.recordings import DURATIONS_S, SAMPLE_INTERVAL_S, WARM_UP_S, Recording
from tests.cluster.stack import Stack
from tests.notification_receivers import Webhook

JOB_INTERVAL_S: Final = 2.0
"""A low rate leaves CPU time for all incidents at once, and gives the rules few messages to judge by."""
DEADLINE_S: Final = 300
RECOVERY_TIMEOUT_S: Final = 600
HEALTHY_S: Final = DURATIONS_S["healthy"]
ADD_WEBHOOK: Final = """
from monitoring.models import Channel, Route
channel = Channel.objects.create(name="hook", kind="webhook", settings={{"url": {url!r}, "secret": "x" * 32}})
Route.objects.create(channel=channel, min_severity="info")
"""


def create_fleet(stack: Stack, vhost: str, *names: str) -> Fleet:
    stack.cluster.control.send(api.SetVhost(name=vhost))
    permit(stack, vhost)
    url = f"amqp://guest:guest@127.0.0.1:{stack.ports[0]}/{vhost}"
    return Fleet([url], stack.home.with_name(vhost), names, JOB_INTERVAL_S)


@contextmanager
def record(stack: Stack, recording: Recording, seconds: int) -> Iterator[None]:
    """Record the cluster until ``seconds`` after the block's start, which follows the warm-up."""
    cluster = EmbeddedCluster(stack.home)
    origin = time.monotonic() + WARM_UP_S

    def sample() -> None:
        for at_s in range(-WARM_UP_S, seconds + 1, SAMPLE_INTERVAL_S):
            time.sleep(max(0.0, origin + at_s - time.monotonic()))
            recording.add(at_s, cluster)

    with ThreadPoolExecutor(1) as pool:
        sampling = pool.submit(sample)
        time.sleep(WARM_UP_S)
        yield
        sampling.result()


def run_incident(stack: Stack, hook: Webhook, incident: Incident, fleet: Fleet) -> list[str]:
    time.sleep(incident.delay_s)
    started = time.monotonic()
    with incident.fault(fleet, stack):
        time.sleep(started + DEADLINE_S - incident.delay_s - time.monotonic())

    def list_firing() -> list[tuple[float, dict[str, Any]]]:
        received = ((r.at - started, item) for r in list(hook.requests) for item in r.json["notifications"])
        return [
            (at_s, item)
            for at_s, item in received
            if item["event"] == "firing" and is_about(incident.id, item)
        ]

    def list_unresolved() -> set[int]:
        time.sleep(2)
        resolved = {item["alert"]["id"] for item in hook.notifications if item["event"] == "resolved"}
        return {item["alert"]["id"] for _, item in list_firing()} - resolved

    for at_s, item in list_firing():
        print(
            f"{incident.id}: {at_s:.0f} s: {item['text']}\n", end="", flush=True
        )  # One write for each line.
    problems = ["not resolved"] if fleet.wait(list_unresolved, RECOVERY_TIMEOUT_S) else []
    firing = list_firing()
    if [item["alert"]["rule"]["slug"] for _, item in firing] != [incident.rule] or firing[0][0] > DEADLINE_S:
        problems.append(f"notified {[(round(at_s), item['text']) for at_s, item in firing]}")
    elif not re.search(
        f"(?s){incident.cause}.*{incident.action}", f"{item['text']} {item['alert']['action']}"
    ):
        problems.append(f"wrong cause or advice: {item['text']} {item['alert']['action']}")
    return [f"{incident.id}: {problem}" for problem in problems]


def run_incidents(stack: Stack, hook: Webhook, recording: Recording) -> list[str]:
    with ExitStack() as cleanup:
        fleets = [cleanup.enter_context(create_fleet(stack, item.id, item.application)) for item in INCIDENTS]
        # A worker ends with the thread that has started it, so the threads must outlive all incidents.
        with ThreadPoolExecutor(len(fleets)) as pool, record(stack, recording, DURATIONS_S["incidents"]):
            results = list(pool.map(partial(run_incident, stack, hook), INCIDENTS, fleets))
        others = (item for item in hook.notifications if not any(is_about(i.id, item) for i in INCIDENTS))
        return [
            *(problem for problems in results for problem in problems),
            *(item["text"] for item in others),
        ]


def run_healthy(stack: Stack, hook: Webhook, recording: Recording) -> list[str]:
    """Run all applications with retries and delays, through a deployment, a burst and a quiet period."""
    with create_fleet(stack, "healthy", *APPLICATIONS) as fleet:
        with record(stack, recording, HEALTHY_S):
            for name in fleet.names:
                fleet.submit(name, delay_s=HEALTHY_S - 300)
            time.sleep(HEALTHY_S / 5)
            fleet.move_workers(fleet.urls)
            time.sleep(HEALTHY_S / 5)
            for name in fleet.names * 100:
                fleet.submit(name)
            with fleet.traffic():
                time.sleep(HEALTHY_S / 4)
        return [item["text"] for item in hook.notifications]


RUNS: Final[Mapping[str, Callable[[Stack, Webhook, Recording], list[str]]]] = {
    "incidents": run_incidents,
    "healthy": run_healthy,
}


def run(name: str, folder: Path, recording: Recording) -> list[str]:
    """Return the problems of one of ``RUNS``."""
    settings = {"MQ_NODES": "1", "MQ_OUTGOING_ALLOWED": "127.0.0.0/8", "MQ_NOTIFICATIONS_A_MINUTE": "1000"}
    with Webhook() as hook, closing(Stack(folder / "home", **settings)) as stack:
        command = [sys.executable, "manage.py", "shell", "-v0", "--command", ADD_WEBHOOK.format(url=hook.url)]
        subprocess.run(command, cwd=PROJECT_ROOT, env={**os.environ, "MQ_HOME": str(stack.home)}, check=True)
        return RUNS[name](stack, hook, recording)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.applications.alerting", description=__doc__)
    parser.add_argument("run", choices=RUNS)
    name = parser.parse_args().run
    recording = Recording()
    with tempfile.TemporaryDirectory(prefix="alerting-") as folder:
        try:
            problems = run(name, Path(folder), recording)
        finally:
            recording.save(name)
    print(*problems, f"{len(problems)} problems", sep="\n")
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
